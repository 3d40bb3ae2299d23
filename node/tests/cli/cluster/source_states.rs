//! The list of detectors and the metrics show each source, until its owner or an operator forgets it.

use cybermesh_harness::Dev;
use cybermesh_keys::Signer as _;
use cybermesh_proto::message::pb::event::v1::SourceReport;
use cybermesh_proto::message::source_event;
use cybermesh_service::time::now_ms;
use insta::assert_snapshot;
use serde_json::json;

use super::security_metrics::until_all;

const KEY: &str = "producers/edge-1.key";

fn report(dev: &Dev, name: &str, unread_age_ms: u64) {
    let chain = dev.endpoints.genesis.0.as_bytes().to_vec();
    let report = SourceReport {
        chain,
        read: 207,
        unread_age_ms,
        ..SourceReport::default()
    };

    let mut producer = dev.producer(KEY);
    let event = source_event(
        "cybermesh",
        "acme",
        producer.keys.key_list().kid(),
        name,
        now_ms(),
        &report,
    );
    std::fs::write(dev.path("report.bin"), producer.sign(event).unwrap()).unwrap();
    assert_eq!(
        dev.cli("event send report.bin").json()["outcome"],
        "agent.applied"
    );
}

fn until_sources(dev: &Dev, expected: &[(&str, &str)]) {
    dev.cli("gateway list").until_json(|list| {
        let detectors = list["detectors"].as_array().into_iter().flatten();
        let sources = detectors.flat_map(|detector| detector["sources"].as_array().unwrap());
        let found = sources.map(|source| json!([source["name"], source["state"], source["read"]]));
        found.eq(expected
            .iter()
            .map(|(name, state)| json!([name, state, 207])))
    });
}

#[test]
fn each_source_shows_its_state_until_it_is_forgotten() {
    let dev = Dev::start_with("--bus none");
    // A deadline keeps the period of its report, so only the third source falls silent.
    dev.govern("gov set agent_ack_quiet_ms=600000");
    report(&dev, "web/sshd", 0);
    report(&dev, "web/suricata", 3_600_000);
    dev.govern("gov set agent_ack_min_ms=100 agent_ack_quiet_ms=1000");
    report(&dev, "web/zeek", 0);
    let all = [
        ("web/sshd", "healthy"),
        ("web/suricata", "behind"),
        ("web/zeek", "unreachable"),
    ];
    until_sources(&dev, &all);
    until_all(
        &dev,
        &[("sources_silent", 1.0), (r#"sources{state="behind"}"#, 1.0)],
        f64::eq,
    );

    assert_snapshot!(dev.cli("gateway forget web/zeke").run().masked(), @"
    --- stderr
    error: acme has no source web/zeke
      do  `cybermesh gateway list` names all sources
    --- exit code 5
    ");
    dev.cli("gateway forget web/zeek").ok();
    dev.cli(format!("gateway forget web/suricata --key {KEY}"))
        .ok();
    until_sources(&dev, &all[..1]);
    until_all(&dev, &[("sources_silent", 0.0)], f64::eq);
}
