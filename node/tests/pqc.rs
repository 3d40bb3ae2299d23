//! A gateway and a forwarder with `pqc.enabled = "require"`, between real nodes and peers that note each handshake.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, sync_channel};

use cybermesh_service::time::{now_ms, utc_from_ms};
use cybermesh_service::tls::{KeyExchange, PqcMode, TlsSettings, provider};
use cybermesh_support::{TIMEOUT, Wait, reserve_ports, until};
use rustls::crypto::SupportedKxGroup;
use rustls::crypto::aws_lc_rs::kx_group::{X25519, X25519MLKEM768};
use rustls::{ClientConfig, ClientConnection, NamedGroup, ServerConnection, StreamOwned};
use serde_json::Value;
use tempfile::TempDir;
use tokio::process::{Child, Command};

use crate::common::run;

const REQUIRE: &str = "pqc.enabled = 'require'";
const GATEWAY: &str = "network = 'cybermesh'\ntenant = 'acme'";
const SOURCE: &str = "[[source]]\nnumber = 1\npreset = 'sshd'";
const TOKEN: &str = "0123456789abcdef";
const COLLECTOR: &str = "OTEL_EXPORTER_OTLP_ENDPOINT";
const FORWARD: &str = "forward --config service.toml --data data";
const HYBRID: Option<NamedGroup> = Some(NamedGroup::X25519MLKEM768);

/// The folder of a cluster with TLS. All servers present the certificate of the first node.
struct Site(TempDir);

/// A TLS server, and the group of its first handshake. `None` means that the two sides have no group in common.
struct Peer {
    address: SocketAddr,
    groups: Receiver<Option<NamedGroup>>,
}

impl Site {
    fn new() -> Self {
        let site = Self(TempDir::new().unwrap());
        let hosts = " --host 127.0.0.1".repeat(4);
        let init = format!("cluster init --dir net --open-keys --port {}{hosts}", reserve_ports());
        assert!(run(site.0.path(), &Vec::from_iter(init.split(' ')), &[]).status.success());
        site
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join("net").join(name)
    }

    fn configure(&self, settings: &str) {
        fs::write(self.path("service.toml"), format!("{REQUIRE}\n{settings}")).unwrap();
    }

    /// Runs a command to its end, and returns its error.
    fn error_of(&self, line: &str, variables: &[(&str, &str)]) -> Option<String> {
        let output =
            run(&self.path(""), &Vec::from_iter(line.split(' ').chain(["--output", "json"])), variables);
        (!output.status.success()).then(|| String::from_utf8(output.stderr).unwrap())
    }

    fn spawn(&self, log: &str, line: &str, variables: &[(&str, &str)]) -> Child {
        let mut command = Command::new(env!("CARGO_BIN_EXE_cybermesh"));
        command.args(line.split(' ')).current_dir(self.path("")).envs(variables.iter().copied());
        command.stdout(Stdio::null()).stderr(File::create(self.path(log)).unwrap());
        command.kill_on_drop(true).spawn().unwrap()
    }

    fn logged(&self, log: &str, event: &str) -> Value {
        let wait = Wait::begin();
        loop {
            let text = fs::read_to_string(self.path(log)).unwrap();
            let mut lines = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
            if let Some(line) = lines.find(|line| line["event"] == event) {
                return line;
            }
            wait.pause(format_args!("{event}: {text}"));
        }
    }

    fn peer(&self, mode: PqcMode) -> Peer {
        let files = TlsSettings::in_directory(&self.path("node-1/tls"));
        let config =
            Arc::new(files.server(&[], false, KeyExchange { mode, ..KeyExchange::default() }).unwrap());
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let (sender, groups) = sync_channel(1);

        std::thread::spawn(move || {
            let (mut tcp, _) = listener.accept().unwrap();
            let mut first = [0];
            tcp.peek(&mut first).unwrap();
            // A client of PostgreSQL first asks for TLS.
            if first == [0] {
                tcp.read_exact(&mut [0; 8]).unwrap();
                tcp.write_all(b"S").unwrap();
            }

            let mut tls = ServerConnection::new(config).unwrap();
            let ended = tls.complete_io(&mut tcp);
            let group = tls.negotiated_key_exchange_group().map(SupportedKxGroup::name);
            assert!(group.is_some() || format!("{ended:?}").contains("NoKxGroupsInCommon"), "{ended:?}");
            sender.send(group).unwrap();
        });
        Peer { address, groups }
    }

    /// Connects as a client that knows only one group.
    fn connect(&self, address: &str, group: &'static dyn SupportedKxGroup) -> Option<impl Read + Write> {
        let roots = TlsSettings::in_directory(&self.path("client")).read().unwrap().authority;
        let config = ClientConfig::builder_with_provider(provider(vec![group]));
        let config = config.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
        let name = "127.0.0.1".try_into().unwrap();
        let mut tls = ClientConnection::new(Arc::new(config.with_no_client_auth()), name).unwrap();
        let mut tcp = TcpStream::connect(address).unwrap();
        tls.complete_io(&mut tcp).ok()?;
        Some(StreamOwned::new(tls, tcp))
    }
}

fn request(mut socket: impl Read + Write, line: &str, token: &str, body: &str) -> String {
    let headers = format!(
        "Authorization: Bearer {token}\r\nContent-Type: text/plain\r\nContent-Length: {}",
        body.len()
    );
    socket.write_all(format!("{line} HTTP/1.0\r\n{headers}\r\n\r\n{body}").as_bytes()).unwrap();
    let mut response = Vec::new();
    drop(socket.read_to_end(&mut response));
    String::from_utf8(response).unwrap()
}

#[tokio::test]
async fn every_hop_gets_the_hybrid_group_or_no_connection() {
    let site = Site::new();
    let _nodes =
        [1, 2, 3, 4].map(|n| site.spawn(&format!("{n}.log"), &format!("start --home node-{n}"), &[]));
    until("the cluster decides", || site.error_of("status", &[]).is_none());
    let register = "key register sensor.key.pub --tenant acme --owner sensor --type * \
                    --key administrators/admin-1.key --key administrators/admin-2.key";
    for line in ["key create sensor.key --role producer --open-keys", register] {
        assert_eq!(site.error_of(line, &[]), None);
    }

    listener_refuses_classical_clients_and_counts_wrong_tokens(&site);
    forwarder_negotiates(&site, PqcMode::On, HYBRID);
    forwarder_negotiates(&site, PqcMode::Off, None);
}

fn listener_refuses_classical_clients_and_counts_wrong_tokens(site: &Site) {
    fs::write(site.path("token"), TOKEN).unwrap();
    site.configure(&format!(
        "{GATEWAY}\nlisten = '127.0.0.1:0'
        tls = {{ certificate = 'node-1/tls/tls.crt', key = 'node-1/tls/tls.key' }}
        {SOURCE}\nhttp = '/'\ntoken_file = 'token'"
    ));
    let collector = site.peer(PqcMode::Off);
    let url = format!("https://{}", collector.address);
    let variables = [(COLLECTOR, url.as_str()), ("OTEL_TRACES_SAMPLER", "always_on")];
    let line = "gateway --config service.toml --key sensor.key --metrics 127.0.0.1:0";
    let _gateway = site.spawn("gateway.log", line, &variables);
    let [address, metrics] = ["gateway_listening", "gateway_metrics"]
        .map(|event| site.logged("gateway.log", event)["address"].as_str().unwrap().to_owned());

    let record = format!("{} web sshd[7]: Invalid user ann from 203.0.113.5 port 22", utc_from_ms(now_ms()));
    let post = |token| request(site.connect(&address, X25519MLKEM768).unwrap(), "POST /", token, &record);
    let answer = (0..20).map(|_| post(TOKEN)).find(|answer| !answer.starts_with("HTTP/1.0 503")).unwrap();
    assert!(answer.contains("event.applied"), "{answer}");
    assert!(site.connect(&address, X25519).is_none());
    assert_eq!(collector.groups.recv_timeout(TIMEOUT), Ok(None));

    assert!(post("guessed").starts_with("HTTP/1.0 401"));
    assert!(!site.logged("gateway.log", "gateway_denied").to_string().contains("guessed"));
    let counts = request(TcpStream::connect(metrics).unwrap(), "GET /metrics", "", "");
    assert!(counts.contains("\ncybermesh_gateway_denied_total 1\n"), "{counts}");
}

fn forwarder_negotiates(site: &Site, offered: PqcMode, expected: Option<NamedGroup>) {
    fs::write(site.path("kafka"), "security.protocol=SSL\nssl.ca.location=client/ca.crt").unwrap();
    for (sink, options) in [
        ("http = 'https://PEER'\nca = 'client/ca.crt'", ""),
        ("redis = 'rediss://PEER'\nto = 'S'\nca = 'client/ca.crt'", ""),
        ("postgres = 'postgresql://user@PEER/db'\nca = 'client/ca.crt'", ""),
        ("kafka = 'PEER'\nto = 'S'\nkafka_settings = 'kafka'", ""),
        ("http = 'https://127.0.0.1:1'", " --node PEER"),
    ] {
        let peer = site.peer(offered);
        let [sink, options] = [sink, options].map(|text| text.replace("PEER", &peer.address.to_string()));
        site.configure(&format!("[[sink]]\nname = 'to-{}'\n{sink}", peer.address.port()));
        if let Some(error) = site.error_of("forward check --config service.toml", &[]) {
            assert!(error.contains("Kafka needs OpenSSL 3.5"), "{error}");
            continue;
        }

        let _forwarder = site.spawn("forward.log", &format!("{FORWARD}{options}"), &[]);
        assert_eq!(peer.groups.recv_timeout(TIMEOUT), Ok(expected), "{sink}{options}");
    }
}

#[test]
fn hop_that_cannot_demand_the_hybrid_group_is_refused_at_the_start() {
    let site = Site::new();
    let assert_refused = |line: &str, variables: &[(&str, &str)], words: &str| {
        let error = site.error_of(line, variables).unwrap();
        assert!(error.contains(&format!("pqc.enabled is `require`, but {words}")), "{error}");
    };

    for (sink, words) in [
        ("http = 'http://127.0.0.1:1'", "the URL has no TLS"),
        ("redis = 'redis://127.0.0.1:1'\nto = 'S'", "Redis has no TLS"),
        ("postgres = 'postgresql://user@127.0.0.1:1/db?sslmode=prefer'", "PostgreSQL has no TLS"),
        ("kafka = '127.0.0.1:1'\nto = 'S'", "Kafka has no TLS"),
        ("eventbridge = 'eu-west-1'\nto = 'S'", "the AWS library cannot"),
    ] {
        site.configure(&format!("[[sink]]\nname = 'a'\n{sink}"));
        assert_refused("forward check --config service.toml", &[], words);
    }
    for (top, place, words) in [
        ("listen = '127.0.0.1:0'", "http = '/'", "`listen` has no TLS"),
        ("redis = 'redis://127.0.0.1:1'", "redis = 'S'", "Redis has no TLS"),
        ("", "topic = 'S'", "Kafka has no TLS"),
    ] {
        site.configure(&format!("{GATEWAY}\n{top}\n{SOURCE}\n{place}"));
        assert_refused("gateway --config service.toml --broker 127.0.0.1:1", &[], words);
    }

    site.configure("[[sink]]\nname = 'a'\nhttp = 'https://127.0.0.1:1'");
    assert_refused(FORWARD, &[(COLLECTOR, "http://127.0.0.1:1")], "the collector has no TLS");
    fs::remove_file(site.path("endpoints.json")).unwrap();
    let line = format!("{FORWARD} --node 127.0.0.1:1 --genesis {}", "1".repeat(64));
    assert_refused(&line, &[], "the connection to the nodes has no TLS");
}
