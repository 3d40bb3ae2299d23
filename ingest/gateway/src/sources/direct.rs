//! Starts the sources that need no broker: logs, Redis streams, HTTP paths and sockets.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use cybermesh_client::Counter;
use cybermesh_client::submitter::{Submitter, first_recent_state};
use cybermesh_proto::Kid;
use cybermesh_service::credentials::Access;
use cybermesh_service::listen::ApiSettings;
use cybermesh_service::standalone::StandaloneServer;
use cybermesh_service::tls::TlsSettings;
use cybermesh_service::{Exit, Failure};
use futures::future::try_join_all;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};

use super::http::queue::submit_batches;
use super::http::{Credential, HttpSources};
use super::log::Input;
use super::redis::{Reading, RedisSource};
use super::socket::StreamSigner;
use super::{log, socket};
use crate::chain::Nodes;
use crate::dead_letters::DeadLetters;
use crate::delivery::{Delivery, Running, spawn};
use crate::encryption::Encryptor;
use crate::keys::{Keys, Start};
use crate::{ServerTls, Settings, Transport};

const LISTEN_REMEDY: &str =
    "choose a free port on 127.0.0.1, or set `listen` and `tls` in the file of --config";

/// Runs the sources until `stop` completes or one source fails.
pub(crate) async fn run(
    settings: &Settings,
    keys: &Keys,
    start: &Start<'_>,
    stop: impl Future<Output = ()>,
) -> Result<(), Failure> {
    let folder = start.folder;
    let stop = stop.shared();
    let server = bind(settings, folder)?;
    let mut http = HttpSources::new(settings.tls.is_some());
    let mut sources = FuturesUnordered::from_iter(start_sources(settings, keys, start, &mut http)?);

    // The servers end by themselves after `stop`, once they have answered their requests and removed their sockets.
    let mut servers = Vec::new();
    for (source, counter) in settings.sockets.iter().zip(socket_counters(settings, keys, start).await?) {
        let defaults = [("network", settings.network.clone()), ("tenant", settings.tenant.clone())];
        let key = Arc::clone(keys.of(&source.key)?);
        let encryptor = keys.encryptor(&key, &source.path.to_string_lossy(), source.encrypt_for.as_deref());
        let stream = StreamSigner { key, encryptor, source: source.clone(), defaults, counter };
        servers.push(socket::serve(stream, folder.join(&source.path), stop.clone()).boxed_local());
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
    tokio::select! {
        Some(ended) = sources.next() => ended,
        served = try_join_all(servers) => served.map(drop),
    }
}

/// Starts all sources but the sockets.
fn start_sources(
    settings: &Settings,
    keys: &Keys,
    start: &Start<'_>,
    http: &mut HttpSources,
) -> Result<Vec<Running>, Failure> {
    let folder = start.folder;
    let mut tasks = Vec::new();
    for source in &settings.direct {
        let key = keys.of(&source.key)?;
        let encryptor = keys.encryptor(key, &source.name, source.mapping.reader());
        let state = source.state_file(folder, start.key_file);
        match &source.transport {
            Transport::File { begin, .. } => {
                let path = folder.join(&source.name);
                let file =
                    Input::File(std::path::absolute(&path).map_err(|error| Failure::file(&path, &error))?);
                let delivery = delivery(settings, start, encryptor, source.stream)?;
                tasks.push(log::start(delivery, source, file, *begin, &state)?);
            }
            Transport::Journal { matches, begin, .. } => {
                let journal = Input::Journal(matches.clone());
                let delivery = delivery(settings, start, encryptor, source.stream)?;
                tasks.push(log::start(delivery, source, journal, *begin, &state)?);
            }
            Transport::Redis { url, begin, consumer_group } => {
                let reading = Reading {
                    group: settings.group.clone(),
                    consumer_group: consumer_group.clone(),
                    begin: *begin,
                };
                let delivery = delivery(settings, start, encryptor.clone(), source.stream)?;
                let reader =
                    RedisSource::new(&source.mapping.fingerprint(), encryptor, reading, source.stream);
                let url = url.0.clone();
                let access = redis_access(settings, folder);
                tasks.push(spawn("redis_source", move || reader.run(delivery, url, access))?);
            }
            Transport::Http { counter, token_file, watcher } => {
                let credential = match token_file.as_ref().map(|file| folder.join(file)) {
                    file if *watcher => {
                        let beside_key =
                            || key.file.with_added_extension(format!("{}.crowdsec.yaml", source.stream));
                        Credential::watcher(&file.unwrap_or_else(beside_key), &url(settings, &source.name))?
                    }
                    Some(file) => Credential::token(&file)?,
                    None => Credential::None,
                };
                let requests = http.add_path(&source.name, credential);
                let path = key.counter_path(counter.as_deref(), folder, source.stream);
                let counter = open_counter(&path, key.signer.kid(), source.stream)?;
                let submitter = Submitter::new(Arc::clone(&key.signer), &source.name, source.stream);
                let shared = Arc::new(source.clone());
                tasks.push(submit_batches(shared, submitter, encryptor, counter, requests).boxed_local());
            }
        }
    }
    Ok(tasks)
}

/// Returns the delivery for one stream of the encryptor's source.
fn delivery(
    settings: &Settings,
    start: &Start<'_>,
    encryptor: Encryptor,
    stream: u32,
) -> Result<Delivery, Failure> {
    let dead_letters = DeadLetters::of(settings, start.folder, start.key_file, &encryptor.source)?;
    Ok(Delivery::new(dead_letters, Nodes::of_stream(encryptor, stream)))
}

/// Opens the counter of each socket. The gateway never learns whether the events of a socket reach the chain, so a
/// new file begins at the number that the operator or a recent decision shows to be unused.
async fn socket_counters(
    settings: &Settings,
    keys: &Keys,
    start: &Start<'_>,
) -> Result<Vec<Counter>, Failure> {
    let mut sockets = Vec::new();
    for source in &settings.sockets {
        let key = keys.of(&source.key)?;
        sockets.push((
            &key.signer,
            &source.stream,
            key.counter_path(source.counter.as_deref(), start.folder, source.stream),
        ));
    }
    let missing = sockets.iter().filter(|(.., path)| !path.exists()).count();
    // A start script that kept the option, or one number for two streams, would reuse numbers after the loss of a file.
    if start.first_seq.is_some() && missing != 1 {
        let what = format!("--first-seq begins one counter file, but {missing} are missing");
        return Err(Failure::usage(what, "leave --first-seq out, or add the sockets one at a time"));
    }
    let mut counters = Vec::new();
    for (signer, stream, path) in sockets {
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
                    state.stream.top.saturating_add(1)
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
    let server = match &settings.tls {
        None => StandaloneServer::bind(&ApiSettings { listen, tls: None }),
        Some(ServerTls { certificate, key, client_ca }) => {
            let certificate = folder.join(certificate);
            let key = folder.join(key);
            match client_ca.as_ref().map(|file| folder.join(file)) {
                Some(authority) => StandaloneServer::bind(&ApiSettings {
                    listen,
                    tls: Some(TlsSettings { certificate, key, authority }),
                }),
                None => StandaloneServer::bind_for_tokens(listen, &certificate, &key),
            }
        }
    };
    let what = format!("the gateway cannot listen on {listen}");
    server.map(Some).map_err(|refusal| Failure::refused(what, refusal).with_remedy(LISTEN_REMEDY))
}

/// Returns the URL below which a source has its routes.
fn url(settings: &Settings, path: &str) -> String {
    let scheme = if settings.tls.is_some() { "https" } else { "http" };
    let address = settings.listen.map(|listen| listen.to_string()).unwrap_or_default();
    format!("{scheme}://{address}{}/", path.trim_end_matches('/'))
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
