//! Starts the Redis and HTTP sources, which hand their events to the nodes without a broker.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use cybermesh_client::submitter::Submitter;
use cybermesh_client::{Counter, KeySigner};
use cybermesh_proto::Kid;
use cybermesh_service::Failure;
use cybermesh_service::credentials::Access;
use cybermesh_service::listen::ApiSettings;
use cybermesh_service::standalone::StandaloneServer;
use cybermesh_service::tls::TlsSettings;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};

use super::CONFIG_REMEDY;
use super::http_source::HttpSources;
use super::redis_source::RedisSource;
use crate::{Settings, Transport};

/// Runs the sources until `stop` completes or one source fails. Relative paths begin at `folder`.
pub(super) async fn run(
    settings: &Settings,
    signer: &Arc<KeySigner>,
    (folder, key_file): (&Path, &Path),
    stop: impl Future<Output = ()>,
) -> Result<(), Failure> {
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
                let path = match counter {
                    Some(path) => folder.join(path),
                    None => Counter::default_path(key_file, source.stream),
                };
                let counter = open_counter(&path, signer.kid(), source.stream)?;
                tasks.push(http.add_path(shared, submitter, counter).boxed_local());
            }
        }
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
    tasks.push(served.boxed_local());
    tasks.next().await.unwrap_or(Ok(()))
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
