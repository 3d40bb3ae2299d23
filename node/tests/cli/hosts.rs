//! Tests what `rule explain` says about the rules of single hosts.

use std::time::Instant;

use cybermesh_effects::policies::compiled;
use cybermesh_effects::system_items::set_policy;
use cybermesh_fixtures::events::{anomaly, signed};
use cybermesh_harness::cli;
use cybermesh_model::rows::Mode;
use cybermesh_proto::consensus::ItemKind;
use cybermesh_proto::message::pb::event::v1::Event;

use crate::api::test_node::{Node, serve_grpc};
use crate::cli::queries::directory;

const POLICY: &str = r#"
policy:
  name: hosts
  version: 1.0.0
  tenant: acme
  rules: [{name: any, condition: '"sshd" in producer.groups', count: 1, action: block, for: 1h}]
"#;

/// The first host blocks one address, and all hosts another. A restricted event counts only on its
/// host, so neither gets a rule for the tenant.
async fn explain_among(count: usize) {
    let mut node = Node::new();
    node.govern(vec![set_policy(&compiled(POLICY), 0, Mode::Enabled)]);
    let paths: Vec<_> = (0..count)
        .map(|number| format!("acme/edge/{number:04}"))
        .collect();
    let hosts = node.enrol_hosts(&paths);
    for (seq, hosts) in [(1, &hosts[..1]), (2, &hosts[..])] {
        for block in hosts.chunks(256) {
            let findings = block.iter().map(|host| {
                let event = Event {
                    clearance: 1,
                    ..anomaly(&host.key, seq)
                };
                ItemKind::Event.item(signed(&event, &host.key)).unwrap()
            });
            node.decide(findings.collect());
        }
    }

    let (endpoint, _stop) = serve_grpc(node.engine.clone()).await;
    let directory = directory(&endpoint.grpc, node.chain_id());
    let last = &paths[count - 1];
    for (arguments, expected) in [
        (
            "203.0.113.1".into(),
            format!("is blocked on 1 of {count} hosts"),
        ),
        (
            "203.0.113.2".into(),
            format!("is blocked on {count} of {count} hosts"),
        ),
        (
            format!("203.0.113.1 --scope {last}"),
            "is not blocked".into(),
        ),
        (format!("203.0.113.2 --scope {last}"), "is blocked".into()),
    ] {
        let begin = Instant::now();
        let printed = cli(&directory, format!("rule explain {arguments}"))
            .ok()
            .stdout;
        println!("{arguments}: {:?}", begin.elapsed());
        assert!(
            printed.contains(&format!(" {expected} (as of")),
            "{printed}"
        );
    }

    // Each event claims the device `sensor-12`, but only the enrolled path says who has signed it.
    for (arguments, expected) in [
        (
            format!("event list --producer {last}"),
            format!("key {last}"),
        ),
        (
            "rule explain 203.0.113.1".into(),
            format!("key {}", paths[0]),
        ),
        ("gateway list --limit 1".into(), "acme/edge/".into()),
    ] {
        let printed = cli(&directory, arguments).ok().stdout;
        assert!(printed.contains(&expected), "{printed}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn explanation_counts_the_hosts_beyond_those_that_the_state_names() {
    explain_among(40).await;
}

#[cfg(feature = "gate")]
#[tokio::test(flavor = "multi_thread")]
async fn explanation_fits_into_a_proof_with_4096_hosts() {
    explain_among(4096).await;
}
