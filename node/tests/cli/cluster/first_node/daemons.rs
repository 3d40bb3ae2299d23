//! Runs each daemon with the faulty node as its first.

use std::fs;
use std::sync::{Arc, Mutex};

use axum::Router;
use cybermesh_agent::{SecretKey, Ticket};
use cybermesh_harness::{Process, until};
use serde_json::json;
use tokio::net::TcpListener;

use super::{Fault, Site};
use crate::api::access::console::{Console, post};
use crate::cli::cluster::finding;

/// The commands that run until they are stopped, or that need one which does.
pub const COVERED: [&str; 6] = [
    "agent",
    "bridge",
    "console",
    "forward",
    "forward resend",
    "gateway",
];

/// Checks the premise that the daemon has tried the faulty node, and that its log says so.
fn expect_skipped(site: &Site, daemon: &mut Process, event: &str) {
    if site.fault != Fault::None {
        daemon.until_record(&json!({ "event": event, "node": "node-1" }));
    }
}

/// Enrols an agent, which must enforce and acknowledge a rule that the first node may lack.
pub fn agent(site: &Site) {
    let secret = "07".repeat(32);
    fs::create_dir(site.dev.path("host")).unwrap();
    fs::write(site.dev.path("host/agent.key"), &secret).unwrap();

    // The key chooses the agent's first node.
    let ticket = fs::read_to_string(site.dev.path("agent.ticket")).unwrap();
    let mut ticket: Ticket = ticket.parse().unwrap();
    let first = site.first_node();
    (ticket.info.nodes[0].grpc, ticket.info.nodes[0].http) = (first.grpc, first.http.unwrap());
    let kid = SecretKey::from_hex(&secret).unwrap().kid();
    ticket
        .info
        .nodes
        .rotate_right(usize::from(kid.0.as_bytes()[0]) % 4);
    fs::write(site.dev.path("host.ticket"), ticket.to_string()).unwrap();

    site.cli("rule deny 203.0.113.50 --reason agent").ok();
    let line = "agent --home host --join host.ticket --name host --file host.txt --format plain";
    let mut agent = site.cli(line).spawn();
    site.cli("rule explain --coverage 203.0.113.50 --scope acme/host")
        .until_json(|answer| answer["agents"][0]["coverage"]["state"] == "enforcing");
    assert!(
        fs::read_to_string(site.dev.path("host.txt"))
            .unwrap()
            .contains("203.0.113.50")
    );
    expect_skipped(site, &mut agent, "agent_left_node");
}

/// Follows four logs. Their streams begin at four different nodes.
pub fn gateway(site: &Site) {
    let mut settings = "network = 'cybermesh'\ntenant = 'acme'\n".to_owned();
    for number in 0..4 {
        fs::write(site.dev.path(&format!("auth-{number}.log")), "").unwrap();
        settings += &format!(
            "[[source]]\nfile = 'auth-{number}.log'\npreset = 'sshd'\nbegin = 'oldest'\nnumber = 1{number}\n"
        );
    }
    fs::write(site.dev.path("gateway.toml"), settings).unwrap();
    let mut gateway = site
        .cli("gateway --config gateway.toml --key producers/edge-1.key")
        .spawn();
    gateway.until_logged("gateway_started");

    for number in 0..4 {
        let log = site.dev.path(&format!("auth-{number}.log"));
        fs::write(log, super::failed_login(&format!("198.51.100.6{number}"))).unwrap();
    }
    site.cli("event list --producer edge-1 --type Login.Fail.v1")
        .until(|output| output.stdout.starts_with("4 events"));
    expect_skipped(site, &mut gateway, "node_failed");
}

/// Runs four sinks, which begin at four different nodes.
pub fn forwarder(site: &Site) {
    let bodies = Arc::new(Mutex::new(Vec::new()));
    let received = Arc::clone(&bodies);
    let receive = async move |uri: axum::http::Uri, body: String| {
        received.lock().unwrap().push((uri.path().to_owned(), body));
    };
    let listener = site
        .runtime
        .block_on(TcpListener::bind("127.0.0.1:0"))
        .unwrap();
    let address = listener.local_addr().unwrap();
    site.runtime
        .spawn(axum::serve(listener, Router::new().fallback(receive)).into_future());

    let sink = |name| {
        format!("[[sink]]\nname = '{name}'\nhttp = 'http://{address}/{name}'\nbegin = 'oldest'\n")
    };
    let names = ["a", "b", "c", "d"];
    fs::write(site.dev.path("forward.toml"), names.map(sink).concat()).unwrap();
    let mut forwarder = site
        .cli("forward --config forward.toml --data forwarder")
        .spawn();

    let rule = site.cli("rule deny 203.0.113.70 --reason forwarded").json();
    let copies = |name: &str| {
        let bodies = bodies.lock().unwrap();
        let of_sink = bodies.iter().filter(|(path, _)| path[1..] == *name);
        of_sink
            .filter(|(_, body)| body.contains("203.0.113.70"))
            .count()
    };
    until("each sink has the rule", || {
        names.iter().all(|name| copies(name) > 0)
    });
    expect_skipped(site, &mut forwarder, "node_failed");

    let line = format!(
        "forward resend a {}-0 --config forward.toml",
        rule["height"]
    );
    assert!(
        site.cli(line)
            .ok()
            .stdout
            .starts_with("records delivered: 1")
    );
}

/// Starts the only bridge, which must pass an event in, and its dead letter out.
pub fn bridge(site: &Site) -> Process {
    let mut bridge = site.cli("bridge --node node-1 --embedded").spawn();
    let mut producer = site.dev.producer("producers/edge-2.key");
    site.produce(producer.sign(finding("198.51.100.80", 1_800_000)).unwrap());
    site.cli("dlq list")
        .until(|output| output.stdout.contains("event.dated_ahead"));
    expect_skipped(site, &mut bridge, "node_failed");
    bridge
}

/// Reads through the console, and lifts a rule with it. tests/console checks the pages themselves.
pub fn console(site: &Site) {
    site.cli("rule deny 203.0.113.90 --reason console").ok();
    let home = site.dev.path("client");
    site.runtime.block_on(async {
        let options = format!("--key {}", site.dev.path("operator.key").display());
        let console = Console::with(&options, &[("CYBERMESH_HOME", home.to_str().unwrap())]).await;
        let rules = console.browser.get("/v1/rules").await.json().await;
        assert!(rules["rules"].is_array(), "{rules}");

        let lift = json!({ "action": "lift", "kind": "ip", "value": "203.0.113.90" });
        let action = post(&console.browser, "/local/actions", lift)
            .await
            .json()
            .await;
        let path = format!("/local/actions/{}/confirm", action["id"].as_str().unwrap());
        post(&console.browser, &path, json!({ "reason": "mistake" })).await;
        tokio::task::block_in_place(|| {
            site.cli("rule explain 203.0.113.90")
                .until(|output| output.stdout.contains("is not blocked"))
        });
    });
}
