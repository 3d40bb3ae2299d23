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
    let status = site.cli("status").exits(3);
    assert!(
        status
            .stdout
            .contains("this directory belongs to another cluster"),
        "{status:?}"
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
    let id = unknown.stderr.split("event show ").nth(1).unwrap();
    let lookup = site.cli(format!("event show {}", &id[..64])).run();
    let later = ["rule lift 203.0.113.1 --reason during", "rule suspend"]
        .map(|line| site.cli(format!("{line} --within 1")).run());
    let mut waiting = site.cli("rule deny 203.0.113.3 --reason during").spawn();
    waiting.until_logged("warning: still waiting for the outcome of ");
    let doctor = site.dev.cli("node doctor --home node-4").run();
    signal_last_two(Signal::CONT);

    assert_eq!(unknown.code, Some(9), "{unknown:?}");
    assert!(
        unknown.stderr.contains("error: the outcome is unknown")
            && unknown.stderr.contains("event show")
    );
    assert!(dated.is_ok() && dated.stderr.contains("the chain may have stopped"));
    assert!(
        lookup.stderr.contains("the chain may have stopped"),
        "{lookup:?}"
    );
    assert!(
        doctor.stdout.contains("does not answer") && !doctor.stdout.contains("not running"),
        "{doctor:?}"
    );

    // Each command does take effect, so calling it failed would have been wrong.
    assert!(waiting.wait().success());
    for output in later.iter().chain([&unknown]) {
        assert_eq!(output.code, Some(9), "{output:?}");
        let id = output.stderr.split("event show ").nth(1).unwrap();
        let shown = site
            .cli(format!("event show {}", &id[..64]))
            .until(|output| output.code != Some(5));
        assert!(
            shown.is_ok() && !shown.stdout.contains("event.seq_taken"),
            "{shown:?}"
        );
    }
}
