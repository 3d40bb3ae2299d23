//! Starts the sources that need no broker: logs, Redis streams, HTTP paths and sockets.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use cybermesh_producer::Counter;
use cybermesh_producer::submitter::{Submitter, recent_state};
use cybermesh_proto::Kid;
use cybermesh_service::Failure;
use cybermesh_service::credentials::Access;
use cybermesh_service::listen::ApiSettings;
use cybermesh_service::standalone::StandaloneServer;
use cybermesh_service::tls::TlsSettings;
use futures::future::try_join_all;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};

use super::http::queue::submit_batches;
use super::http::{Credential, HttpSources};
use super::log::Input;
use super::redis::{Reading, RedisSource};
use super::socket::StreamSigner;
use super::{log, socket};
use crate::delivery::{Running, spawn};
use crate::keys::{Gateway, Key, Start};
use crate::{DirectSource, ServerTls, Settings, SocketSource, Transport};

const LISTEN_REMEDY: &str =
    "choose a free port on 127.0.0.1, or set `listen` and `tls` in the file of --config";

/// Runs the sources until `stop` completes or one source fails.
pub(crate) async fn run(
    gateway: &Gateway<'_>,
    start: &Start<'_>,
    stop: impl Future<Output = ()>,
) -> Result<(), Failure> {
    let settings = gateway.settings;
    let directory = start.directory;
    let stop = stop.shared();
    let server = bind(settings, directory)?;
    let mut http = HttpSources::new(settings.tls.is_some(), gateway.http_metrics.clone());
    let mut sources = FuturesUnordered::from_iter(start_sources(gateway, start, &mut http)?);

    // The servers end by themselves after `stop`, once they have answered their requests and
    // removed their sockets.
    let mut servers = Vec::new();
    for (source, counter) in settings
        .sockets
        .iter()
        .zip(socket_counters(gateway, start).await?)
    {
        let (network, tenant) = (settings.network.clone(), settings.tenant.clone());
        let key = Arc::clone(gateway.key(&source.key)?);
        let encryptor = gateway.encryptor(
            &key,
            &source.path.to_string_lossy(),
            source.encrypt_for.as_deref(),
        );
        let stream = StreamSigner {
            key,
            encryptor,
            source: source.clone(),
            network,
            tenant,
            counter,
        };
        servers
            .push(socket::serve(stream, directory.join(&source.path), stop.clone()).boxed_local());
    }

    let served = async move {
        match server {
            Some(mut server) => {
                if settings.tls.is_none() && http.all_have_tokens() {
                    server.evict_strangers();
                }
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
    gateway: &Gateway,
    start: &Start,
    http: &mut HttpSources,
) -> Result<Vec<Running>, Failure> {
    let mut tasks = Vec::new();
    for source in &gateway.settings.direct {
        tasks.push(start_source(gateway, start.directory, source, http)?);
    }
    Ok(tasks)
}

/// Starts one source. An HTTP source adds its path to `http`, which the caller serves later.
fn start_source(
    gateway: &Gateway,
    directory: &Path,
    source: &DirectSource,
    http: &mut HttpSources,
) -> Result<Running, Failure> {
    let settings = gateway.settings;
    let key = gateway.key(&source.key)?;
    let encryptor = gateway.encryptor(key, &source.name, source.mapping.reader());
    let state_file = match &source.state {
        Some(path) => directory.join(path),
        None => beside_key(key, source.stream, "state"),
    };

    match &source.transport {
        Transport::File => {
            let path = directory.join(&source.name);
            let path = std::path::absolute(&path).map_err(|error| Failure::file(&path, &error))?;
            let delivery = gateway.delivery(&source.name, source.stream)?;
            log::start(delivery, source, Input::File(path), &state_file)
        }
        Transport::Journal(matches) => {
            let delivery = gateway.delivery(&source.name, source.stream)?;
            log::start(
                delivery,
                source,
                Input::Journal(matches.clone()),
                &state_file,
            )
        }
        Transport::Redis {
            url,
            consumer_group,
        } => {
            let group = settings.group.clone();
            let reading = Reading {
                group,
                consumer_group: consumer_group.clone(),
                begin: source.begin,
            };
            let delivery = gateway.delivery(&source.name, source.stream)?;
            let reader = RedisSource::new(&source.mapping, encryptor, reading, source.stream);
            let url = url.0.clone();
            let access = redis_access(settings, directory);
            spawn("redis_source", move || reader.run(delivery, url, access))
        }
        Transport::Http {
            counter,
            token_file,
        } => {
            let credential = match token_file {
                Some(file) => Credential::token(&directory.join(file))?,
                None => Credential::None,
            };
            let tally = Arc::clone(source.mapping.tally());
            let requests = http.add_path(&source.name, credential, tally);
            let path = key.counter_path(counter.as_deref(), directory, source.stream);
            let counter = open_counter(&path, key.signer.kid(), source.stream)?;
            let submitter = Submitter::new(Arc::clone(&key.signer), &source.name, source.stream);
            let shared = Arc::new(source.clone());
            Ok(submit_batches(shared, submitter, encryptor, counter, requests).boxed_local())
        }
    }
}

/// Returns the default path of a stream's file: `KEY_FILE.STREAM.EXTENSION`.
fn beside_key(key: &Key, stream: u32, extension: &str) -> PathBuf {
    key.file
        .with_added_extension(format!("{stream}.{extension}"))
}

/// Opens the counter of each socket. The gateway never learns whether the events of a socket reach
/// the chain, so a new file begins at the number that the operator or a recent decision shows to be
/// unused.
async fn socket_counters(
    gateway: &Gateway<'_>,
    start: &Start<'_>,
) -> Result<Vec<Counter>, Failure> {
    let sockets = &gateway.settings.sockets;
    let mut paths = Vec::new();
    for SocketSource {
        key,
        counter,
        stream,
        ..
    } in sockets
    {
        paths.push(
            gateway
                .key(key)?
                .counter_path(counter.as_deref(), start.directory, *stream),
        );
    }

    let missing = paths.iter().filter(|path| !path.exists()).count();
    // A start script that kept the option, or one number for two streams, would reuse numbers after
    // the loss of a file.
    if start.first_seq.is_some() && missing != 1 {
        let what = format!("--first-seq begins one counter file, but {missing} are missing");
        return Err(Failure::usage(
            what,
            "leave --first-seq out, or add the sockets one at a time",
        ));
    }

    let mut counters = Vec::new();
    for (SocketSource { key, stream, .. }, path) in sockets.iter().zip(paths) {
        let signer = &gateway.key(key)?.signer;
        if !path.exists() {
            let remedy = format!(
                "{} is missing: name a node that is up to date, or pass --first-seq",
                path.display()
            );
            let first_seq = match start.first_seq {
                Some(first_seq) => first_seq,
                None => {
                    let state = recent_state(signer, *stream).await;
                    let state =
                        state.map_err(|error| Failure::unhealthy(error.to_string(), remedy))?;
                    state.stream.top.saturating_add(1)
                }
            };
            Counter::create(&path, signer.kid(), *stream, first_seq)?;
        }
        counters.push(Counter::open(&path, signer.kid(), *stream)?);
    }
    Ok(counters)
}

fn bind(settings: &Settings, directory: &Path) -> Result<Option<StandaloneServer>, Failure> {
    let Some(listen) = settings.listen else {
        return Ok(None);
    };
    let server = match &settings.tls {
        None => StandaloneServer::bind(&ApiSettings { listen, tls: None }),
        Some(ServerTls {
            certificate,
            key,
            client_ca: None,
        }) => StandaloneServer::bind_for_tokens(
            listen,
            &directory.join(certificate),
            &directory.join(key),
        ),
        Some(ServerTls {
            certificate,
            key,
            client_ca: Some(authority),
        }) => {
            let [certificate, key, authority] =
                [certificate, key, authority].map(|file| directory.join(file));
            let tls = Some(TlsSettings {
                certificate,
                key,
                authority,
            });
            StandaloneServer::bind(&ApiSettings { listen, tls })
        }
    };

    let what = format!("the gateway cannot listen on {listen}");
    server
        .map(Some)
        .map_err(|refusal| Failure::failed_check(what, refusal).with_remedy(LISTEN_REMEDY))
}

fn redis_access(settings: &Settings, directory: &Path) -> Access {
    let resolve = |path: &Option<PathBuf>| path.as_ref().map(|path| directory.join(path));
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
    let remedy =
        "give each HTTP source a `number` and a writable `counter` file of its own, in one process";
    if !path.exists() {
        Counter::create(path, kid, stream, 1).map_err(|failure| failure.with_remedy(remedy))?;
    }
    Counter::open(path, kid, stream).map_err(|failure| failure.with_remedy(remedy))
}
