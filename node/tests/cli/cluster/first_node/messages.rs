//! Checks what a command costs and says when failover isn't needed, or can't help.

use std::sync::atomic::Ordering;

use cybermesh_client::Endpoints;
use cybermesh_harness::{Signal, until};
use cybermesh_proto::{ChainId, Digest};
use rustix::process::{Pid, kill_process};

use super::proxy::Proxy;
use super::{Fault, Site};

#[test]
fn read_costs_one_node_and_a_common_failure_is_reported_once() {
    let mut site = Site::start(None);
    site.set(Fault::None);
    healthy_read_reaches_only_the_first_node(&site);

    site.dev
        .govern("auth register grafana --role viewer --tenant acme");
    let refused = site
        .cli("rule suspend --token-file grafana/client.token")
        .exits(4);
    assert_eq!(
        refused.stderr.matches("authz.deny").count(),
        1,
        "{refused:?}"
    );

    let other = Endpoints::new(ChainId(Digest::ZERO), site.dev.endpoints.nodes.clone());
    other.write(&site.dev.path("client")).unwrap();
    let foreign = site.cli("rule list").exits(6);
    assert!(
        foreign
            .stderr
            .starts_with("error: this directory belongs to another cluster"),
        "{foreign:?}"
    );
}

fn healthy_read_reaches_only_the_first_node(site: &Site) {
    let nodes = site.dev.endpoints.nodes.iter();
    let proxies: Vec<_> = nodes
        .map(|node| site.runtime.block_on(Proxy::start(node)))
        .collect();
    let listed = proxies.iter().map(|proxy| proxy.endpoint.clone()).collect();
    Endpoints::new(site.dev.endpoints.genesis, listed)
        .write(&site.dev.path("client"))
        .unwrap();

    // On a busy machine, even a healthy node may need more than its second.
    until("a read needs only the first node", || {
        let output = site.cli("rule list").ok();
        let calls: Vec<_> = proxies
            .iter()
            .map(|proxy| proxy.calls.swap(0, Ordering::Relaxed))
            .collect();
        calls == [2, 0, 0, 0] && output.stderr.is_empty()
    });
}

#[test]
fn stopped_chain_gives_dated_answers_and_unknown_outcomes() {
    let mut site = Site::start(None);
    site.set(Fault::None);
    site.cli("rule deny 203.0.113.1 --reason before").ok();
    let signal_last_two = |signal| {
        for node in &site.dev.endpoints.nodes[2..] {
            let pid = Pid::from_raw(node.pid.unwrap().cast_signed()).unwrap();
            kill_process(pid, signal).unwrap();
        }
    };

    signal_last_two(Signal::STOP);
    let unknown = site
        .cli("rule deny 203.0.113.2 --reason during --within 1")
        .run();
    let dated = site.cli("rule explain 203.0.113.1").until(|output| {
        output
            .stdout
            .starts_with("ip 203.0.113.1 is blocked (as of ")
    });
    signal_last_two(Signal::CONT);

    assert_eq!(unknown.code, Some(9), "{unknown:?}");
    assert!(
        unknown.stderr.contains("error: the outcome is unknown")
            && unknown.stderr.contains("event show")
    );
    assert!(dated.is_ok() && dated.stderr.contains("the chain may have stopped"));
    // The command does take effect, so calling it failed would have been wrong.
    site.cli("rule explain 203.0.113.2")
        .until(|output| output.stdout.contains("is blocked"));
}
