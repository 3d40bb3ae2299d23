//! The console's open pages, `cybermesh console`, and `cybermesh proof save --page`.

use std::net::SocketAddr;

use axum::Router;
use axum::http::{HeaderMap, header};
use axum::response::Html;
use axum::routing::get;
use cybermesh_console::verify_page;
use cybermesh_harness::{Process, cli};
use cybermesh_node_api::access::AccessSettings;
use cybermesh_proto::hash::sha256;
use insta::assert_snapshot;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use crate::api::access::client::{BAD_TOKEN, Client, NO_CREDENTIAL, NO_PERMISSION, OK, Reply};
use crate::api::access::server::{Authority, frozen, serve, settings};
use crate::api::test_node::Node;
use crate::api::test_node::rights::{principal, unlimited};

/// A running `cybermesh console`, and two browsers: one without a session, and one that has entered
/// the printed code.
pub struct Console {
    pub anonymous: Client,
    pub browser: Client,
    pub token: String,
    _process: Process,
    /// The console's TMPDIR.
    pub temporary: TempDir,
}

impl Console {
    async fn start(node: SocketAddr, variables: &[(&str, &str)]) -> Self {
        Self::with(
            &format!("--genesis {} --node {node}", "07".repeat(32)),
            variables,
        )
        .await
    }

    pub async fn with(options: &str, variables: &[(&str, &str)]) -> Self {
        let temporary = TempDir::new().unwrap();
        let mut command =
            cli(&temporary, format!("console {options}")).env("TMPDIR", temporary.path());
        for (name, value) in variables {
            command = command.env(name, value);
        }
        let mut process = command.as_json().spawn();

        let printed: Value = serde_json::from_str(&process.until_logged(r#""url":"#)).unwrap();
        let origin = printed["url"].as_str().unwrap().trim_end_matches('/');
        let host = origin.strip_prefix("http://").unwrap();

        let anonymous = Client::new(host.parse().unwrap(), host.parse().unwrap(), None)
            .with_header("host", host)
            .with_header("origin", origin)
            .with_header("content-type", "application/json");
        let session = post(
            &anonymous,
            "/local/session",
            json!({ "code": printed["code"] }),
        )
        .await
        .json()
        .await;
        let token = session["token"].as_str().unwrap().to_owned();
        Self {
            browser: anonymous.with_token(&token),
            anonymous,
            token,
            _process: process,
            temporary,
        }
    }
}

pub async fn post(client: &Client, path: &str, body: Value) -> Reply {
    client
        .request("POST", path, body.to_string().as_bytes())
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_are_open_on_a_tls_port_but_data_is_not() {
    let (node, authority) = (Node::new(), Authority::new());
    let access = AccessSettings {
        token_replaces_certificate: true,
        ..settings()
    };
    let anonymous = authority.serve(frozen(&node), access).await;
    for client in [anonymous.with_token("outdated"), anonymous.clone()] {
        for path in ["/", "/console/console.css", "/console/verify.js"] {
            assert_eq!(client.get(path).await.answer().await, OK, "{path}");
        }
        assert!(client.http_status().await.starts_with("401"));
    }
    assert_eq!(
        anonymous
            .get("/console/..%2FCargo.toml")
            .await
            .answer()
            .await,
        "404 api.not_found"
    );
    let module = if verify_page().is_some() {
        OK
    } else {
        "404 api.not_found"
    };
    assert_eq!(
        anonymous.get("/console/verifier.wasm").await.answer().await,
        module
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn page_has_a_policy_is_revalidated_and_is_refused_to_a_foreign_host() {
    let node = Node::new();
    let local = serve(frozen(&node), settings()).await;
    let page = local.get("/").await;
    let policy = "default-src 'none'; script-src 'self' 'wasm-unsafe-eval'; style-src 'self'; connect-src 'self'; \
                  base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
                  require-trusted-types-for 'script'; trusted-types worker";
    assert_eq!(page.header("content-security-policy"), Some(policy));
    assert_eq!(page.header("x-content-type-options"), Some("nosniff"));
    let cached = local.with_header("if-none-match", page.header("etag").unwrap());
    assert_eq!(cached.get("/").await.status(), 304);
    assert!(cached.get("/console/console.css").await.is_ok());
    assert_eq!(
        local
            .with_header("host", "evil.example")
            .get("/")
            .await
            .answer()
            .await,
        "400 api.host"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn command_reads_with_its_certificate_only_for_a_browser_with_its_token() {
    let (mut node, authority) = (Node::new(), Authority::new());
    node.govern(vec![principal("cert:engineer", vec![unlimited("analyst")])]);
    let remote = authority.serve(node.engine.clone(), settings()).await;
    let tls = authority.issue("engineer");
    let variables = [
        (
            "CYBERMESH_TLS_CERTIFICATE",
            tls.certificate.to_str().unwrap(),
        ),
        ("CYBERMESH_TLS_KEY", tls.key.to_str().unwrap()),
        ("CYBERMESH_TLS_AUTHORITY", tls.authority.to_str().unwrap()),
    ];
    let console = Console::start(remote.http, &variables).await;
    let Console {
        anonymous, browser, ..
    } = &console;

    assert_eq!(anonymous.get("/").await.answer().await, OK);
    assert_eq!(anonymous.http_status().await, NO_CREDENTIAL);
    assert_eq!(
        anonymous.with_token(&"07".repeat(32)).http_status().await,
        BAD_TOKEN
    );
    // A forwarded token would replace the certificate, and the node would refuse it.
    assert_eq!(browser.http_status().await, OK);
    assert_eq!(browser.get("/v1/audit").await.answer().await, NO_PERMISSION);
    let refused = browser
        .request("POST", "/v1/events", &[])
        .await
        .json()
        .await;
    assert!(
        refused["detail"].as_str().unwrap().contains("only GET"),
        "{refused}"
    );

    let mut stream = browser.get("/v1/events/stream").await;
    node.decide(vec![node.event(1)]);
    assert_eq!(stream.message().await.unwrap().data["event"]["seq"], 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn flood_without_the_token_closes_no_stream_of_the_browser() {
    let mut node = Node::new();
    let console = Console::start(serve(node.engine.clone(), settings()).await.http, &[]).await;
    let mut stream = console.browser.get("/v1/events/stream").await;
    let mut flood = Vec::new();
    for _ in 0..128 {
        flood.push(TcpStream::connect(console.anonymous.http).await.unwrap());
    }
    // The server accepts connections in order, so this answer follows the whole flood.
    assert_eq!(console.browser.http_status().await, OK);
    node.decide(vec![node.event(1)]);
    assert_eq!(stream.message().await.unwrap().data["event"]["seq"], 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn lying_node_sees_no_header_of_the_browser_and_serves_no_page() {
    let echo = |headers: HeaderMap| async move {
        let head = [
            (header::CONTENT_TYPE, "application/json"),
            (header::SET_COOKIE, "planted=1"),
        ];
        (head, format!("{headers:?}"))
    };
    let script = || async { Html("<script>alert(1)</script>") };
    let router = Router::new()
        .route("/v1/status", get(echo))
        .fallback(script);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(axum::serve(listener, router).into_future());
    let console = Console::start(address, &[("CYBERMESH_TOKEN", "engineers-key")]).await;

    let reply = console
        .browser
        .with_header("cookie", "private=1")
        .get("/v1/status")
        .await;
    assert_eq!(reply.header("set-cookie"), None);
    assert_eq!(reply.header("x-content-type-options"), Some("nosniff"));
    assert!(
        reply
            .header("content-security-policy")
            .unwrap()
            .contains("sandbox")
    );
    let seen = reply.text().await;
    assert!(
        seen.contains("Bearer engineers-key") && seen.matches("Bearer").count() == 1,
        "{seen}"
    );
    assert!(!seen.contains("private"), "{seen}");
    assert_eq!(
        console.browser.get("/v1/rules").await.answer().await,
        "502 node.not_ready"
    );
    assert!(
        !console
            .browser
            .get("/")
            .await
            .text()
            .await
            .contains("alert(1)")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn unreachable_node_gives_a_problem_document() {
    let console = Console::start("127.0.0.1:1".parse().unwrap(), &[]).await;
    assert_eq!(console.browser.http_status().await, "502 node.not_ready");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_local_index_is_marked_and_a_console_without_a_key_only_reads() {
    let node = Node::new();
    let remote = serve(frozen(&node), settings()).await;
    let console = Console::start(remote.http, &[]).await;
    assert!(
        !remote
            .get("/")
            .await
            .text()
            .await
            .contains(r#"content="local""#)
    );
    assert!(
        console
            .anonymous
            .get("/")
            .await
            .text()
            .await
            .contains(r#"content="local""#)
    );

    let session = console.browser.get("/local/session").await.json().await;
    assert_eq!(
        session,
        json!({ "genesis": "07".repeat(32), "operator": null })
    );
    let refusal = post(
        &console.browser,
        "/local/actions",
        json!({ "action": "resume" }),
    )
    .await
    .json()
    .await;
    assert_eq!(refusal["detail"], "this console only reads");
}

#[test]
fn command_listens_only_on_loopback() {
    let directory = TempDir::new().unwrap();
    let line = format!(
        "console --listen 0.0.0.0:0 --node 127.0.0.1:1 --genesis {}",
        "07".repeat(32)
    );
    assert_snapshot!(cli(&directory, line).exits(2), @"
    --- stderr
    error: --listen 0.0.0.0:0: the address is not loopback, and the console's port has no TLS
      do       name a free port of 127.0.0.1
    --- exit code 2
    ");
}

#[test]
fn verify_page_prints_the_hash_of_its_file_or_names_the_missing_module() {
    let directory = TempDir::new().unwrap();
    let output = cli(&directory, "proof save --page --out verify.html").run();
    let written = std::fs::read_to_string(directory.path().join("verify.html")).ok();
    assert!(written.as_deref() == verify_page());

    // A build without `make setup` has no module.
    let Some(page) = written else {
        assert!(
            !output.is_ok() && output.stderr.contains("hasn't been built"),
            "{output:?}"
        );
        return;
    };
    let hash = sha256(&[page.as_bytes()]).to_string();
    assert_snapshot!(output.to_string().replace(&hash, "[HASH OF THE FILE]"), @"
    wrote verify.html
      sha256  [HASH OF THE FILE]
    ");
}

#[tokio::test(flavor = "multi_thread")]
async fn unread_pages_of_strangers_close_no_connection() {
    let node = Node::new();
    let local = serve(frozen(&node), settings()).await;
    // The first request gives the connection a slot, so that it has no deadline. The kernel takes the
    // first copies of the page, and the next stays with the node.
    let get =
        |path: &str, more: &str| format!("GET {path} HTTP/1.1\r\nhost: localhost\r\n{more}\r\n");
    let requests = [
        get("/v1/status", ""),
        get("/verify.html", "").repeat(4),
        get("/v1/status", "connection: close\r\n"),
    ];
    let mut flood = Vec::new();
    for _ in 0..60 {
        let mut socket = TcpStream::connect(local.http).await.unwrap();
        socket
            .write_all(requests.concat().as_bytes())
            .await
            .unwrap();
        socket.read_u8().await.unwrap();
        flood.push(socket);
    }

    for mut socket in flood {
        let mut answers = Vec::new();
        socket.read_to_end(&mut answers).await.unwrap();
        let last = String::from_utf8_lossy(&answers[answers.len().saturating_sub(4096)..]);
        assert!(last.contains("connection: close"));
    }
}
