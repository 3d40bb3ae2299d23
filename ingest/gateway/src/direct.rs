//! Starts the sources that need no broker: Redis streams, HTTP paths and sockets.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use cybermesh_client::submitter::{Submitter, first_recent_state};
use cybermesh_client::{Counter, KeySigner};
use cybermesh_proto::Kid;
use cybermesh_service::credentials::Access;
use cybermesh_service::listen::ApiSettings;
use cybermesh_service::standalone::StandaloneServer;
use cybermesh_service::tls::TlsSettings;
use cybermesh_service::{Exit, Failure};
use futures::future::try_join_all;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _, TryFutureExt as _};

use super::CONFIG_REMEDY;
use super::http_source::HttpSources;
use super::redis_source::RedisSource;
use super::socket_source::{self, StreamSigner};
use crate::{Settings, SocketSource, Transport};

/// The facts of one start that the configuration file does not contain.
pub struct Start<'a> {
    /// The folder at which the relative paths of the settings begin.
    pub folder: &'a Path,
    /// The key file, beside which the counter files lie by default.
    pub key_file: &'a Path,
    /// The first sequence number of a socket that has no counter file.
    pub first_seq: Option<u64>,
}

impl Start<'_> {
    fn counter_path(&self, configured: Option<&Path>, stream: u32) -> PathBuf {
        configured.map_or_else(|| Counter::default_path(self.key_file, stream), |path| self.folder.join(path))
    }
}

/// Runs the sources until `stop` completes or one source fails.
pub(super) async fn run(
    settings: &Settings,
    signer: &Arc<KeySigner>,
    start: &Start<'_>,
    stop: impl Future<Output = ()>,
) -> Result<(), Failure> {
    let (folder, stop) = (start.folder, stop.shared());
    let server = bind(settings, folder)?;
    let mut http = HttpSources::new(settings.tls.is_some());
    let mut tasks = FuturesUnordered::new();
    for source in &settings.direct {
        let submitter = Submitter::new(Arc::clone(signer), &source.name, source.stream);
        let shared = Arc::new(source.clone());
        match &source.transport {
            Transport::Redis { url, begin } => {
                let reader = RedisSource::new(shared, submitter, &settings.group, *begin);
                tasks.push(reader.run(&url.0, redis_access(settings, folder)).boxed_local());
            }
            Transport::Http { counter } => {
                let path = start.counter_path(counter.as_deref(), source.stream);
                let counter = open_counter(&path, signer.kid(), source.stream)?;
                tasks.push(http.add_path(shared, submitter, counter).boxed_local());
            }
        }
    }
    // The servers end by themselves after `stop`, once they have answered their requests and removed their sockets.
    let mut servers = Vec::new();
    for (source, counter) in settings.sockets.iter().zip(socket_counters(settings, signer, start).await?) {
        let defaults = [("network", settings.network.clone()), ("tenant", settings.tenant.clone())];
        let stream = StreamSigner { signer: Arc::clone(signer), source: source.clone(), defaults, counter };
        servers.push(socket_source::serve(stream, folder.join(&source.path), stop.clone()).boxed_local());
    }
    let served = async move {
        match server {
            Some(server) => {
                tracing::info!(event = "gateway_listening", address = %server.address);
                server.serve(http.router(), stop).await;
            }
            None => stop.await,
        }
        Ok::<(), Failure>(())
    };
    servers.push(served.boxed_local());
    tasks.push(try_join_all(servers).map_ok(drop).boxed_local());
    tasks.next().await.unwrap_or(Ok(()))
}

/// Opens the counter of each socket. The gateway never learns whether the events of a socket reach the chain, so a
/// new file begins at the number that the operator or a recent decision shows to be unused.
async fn socket_counters(
    settings: &Settings,
    signer: &KeySigner,
    start: &Start<'_>,
) -> Result<Vec<Counter>, Failure> {
    let paths =
        settings.sockets.iter().map(|source| start.counter_path(source.counter.as_deref(), source.stream));
    let missing = paths.clone().filter(|path| !path.exists()).count();
    // A start script that kept the option, or one number for two streams, would reuse numbers after the loss of a file.
    if start.first_seq.is_some() && missing != 1 {
        let what = format!("--first-seq begins one counter file, but {missing} are missing");
        return Err(Failure::usage(what, "leave --first-seq out, or add the sockets one at a time"));
    }
    let mut counters = Vec::new();
    for (SocketSource { stream, .. }, path) in settings.sockets.iter().zip(paths) {
        if !path.exists() {
            let first_seq = match start.first_seq {
                Some(first_seq) => first_seq,
                None => {
                    let state = first_recent_state(signer, *stream).await.map_err(|what| {
                        let remedy = format!(
                            "{} is missing: name a node that is up to date, or pass --first-seq",
                            path.display()
                        );
                        Failure { exit: Exit::Unhealthy, ..Failure::usage(what, remedy) }
                    })?;
                    state.stream.top.saturating_add(1).max(state.stream.low)
                }
            };
            Counter::create(&path, signer.kid(), *stream, first_seq)?;
        }
        counters.push(Counter::open(&path, signer.kid(), *stream)?);
    }
    Ok(counters)
}

fn bind(settings: &Settings, folder: &Path) -> Result<Option<StandaloneServer>, Failure> {
    let Some(listen) = settings.listen else { return Ok(None) };
    let tls = settings.tls.as_ref().map(|tls| TlsSettings {
        certificate: folder.join(&tls.certificate),
        key: folder.join(&tls.key),
        authority: folder.join(&tls.client_ca),
    });
    let what = match &tls {
        Some(tls) => format!(
            "the gateway cannot listen on {listen} with tls.certificate {}, tls.key {} and tls.client_ca {}",
            tls.certificate.display(),
            tls.key.display(),
            tls.authority.display()
        ),
        None => format!("the gateway cannot listen on {listen}"),
    };
    let server = StandaloneServer::bind(&ApiSettings { listen, tls });
    server.map(Some).map_err(|refusal| Failure::refused(what, refusal).with_remedy(CONFIG_REMEDY))
}

fn redis_access(settings: &Settings, folder: &Path) -> Access {
    let resolve = |path: &Option<PathBuf>| path.as_ref().map(|path| folder.join(path));
    let files = &settings.redis_access;
    Access {
        ca: resolve(&files.ca),
        certificate: resolve(&files.certificate),
        key: resolve(&files.key),
        password_file: resolve(&files.password_file),
    }
}

/// A new file begins at 1, because each batch skips the numbers that the chain has seen.
fn open_counter(path: &Path, kid: Kid, stream: u32) -> Result<Counter, Failure> {
    let remedy = "give each HTTP source a `number` and a writable `counter` file of its own, in one process";
    if !path.exists() {
        Counter::create(path, kid, stream, 1).map_err(|failure| failure.with_remedy(remedy))?;
    }
    Counter::open(path, kid, stream).map_err(|failure| failure.with_remedy(remedy))
}
