//! The admin port: what machines of the operator ask a node, over plain HTTP.
//!
//! | path | answer |
//! |---|---|
//! | `/metrics` | every metric of the process, in the text format of Prometheus |
//! | `/livez` | 200 as long as the process answers; also when it has halted, for then it is up to say why |
//! | `/startupz` | 200 once the stores are open and the node takes part in what it can; before that, nobody answers |
//! | `/readyz` | 200 when the node takes part, else 503; either way JSON with the reason, where it stands, and which peers are not linked and why |
//!
//! **Bounds**: [`LINKS_MAX`] links at once, each for a minute. One more, and the oldest goes: a supervisor's question takes milliseconds,
//! and nobody keeps him out by holding links.
//!
//! **Refuses**, on loopback, requests for any host name but `localhost`: a web page could point its own name there. There is no other
//! access control. The port listens on loopback unless the configuration says otherwise, and answers hold no secret and no event.

mod answers;

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use axum::middleware::from_fn_with_state;
use cybermesh_engine::Status;
use cybermesh_proto::Code;
use hyper::server::conn::http1::Builder;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use prometheus::Registry;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval, timeout};

use crate::api::PeerList;
use crate::api::http::check_host_header;
use crate::api::limiter::ConnectionLimiter;
use crate::audit::Refusals;
use crate::setup::SetupError;

/// 32 links: two scrapers, a supervisor and people; each link costs some kilobytes.
pub const LINKS_MAX: usize = 32;
/// 60 s: several scrapes over one link.
const LINK: Duration = Duration::from_secs(60);
/// 100 ms between attempts to accept after a failed one.
const PAUSE: Duration = Duration::from_millis(100);

/// Takes the address.
pub async fn bind(listen: SocketAddr) -> Result<TcpListener, SetupError> {
    let taken = |error: io::Error| {
        let what = format!("admin.listen: {listen} cannot be taken");
        SetupError::new(Code::ConfigField, what, error.to_string())
    };
    TcpListener::bind(listen).await.map_err(taken)
}

/// Answers until `stop` is done.
pub async fn serve(
    listener: TcpListener,
    registry: Registry,
    status: watch::Receiver<Status>,
    peers: PeerList,
    refusals: Refusals,
    stop: impl Future<Output = ()> + Send + 'static,
) {
    let mut router = answers::router(registry, status, peers);
    if listener.local_addr().is_ok_and(|address| address.ip().is_loopback()) {
        router = router.layer(from_fn_with_state(("admin.listen", refusals), check_host_header));
    }
    let service = TowerToHyperService::new(router);
    let answering = async {
        let (mut links, mut pause) = (ConnectionLimiter::new(LINKS_MAX), interval(PAUSE));
        pause.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let Ok((link, from)) = listener.accept().await else {
                pause.tick().await;
                continue;
            };
            let served = Builder::new().serve_connection(TokioIo::new(link), service.clone());
            // However it ends: who asks has his answer, or asks again.
            links.spawn(from.ip(), async move { drop(timeout(LINK, served).await) });
        }
    };
    tokio::select! {
        () = answering => {}
        () = stop => {}
    }
}
