//! The program is linked with the guard against a broker's unknown error codes (ADR 0022).
#![cfg(target_os = "linux")]

#[path = "../../ingest/tests/proxy/mod.rs"]
mod proxy;

use std::process::Command;

use cybermesh_ingest::kafka::{EmbeddedBroker, TopicSpec};

#[test]
fn the_program_reports_an_unknown_error_code_and_does_not_crash() {
    let broker = EmbeddedBroker::start().unwrap();
    let topic = TopicSpec {
        name: "ai.anomalies.v1.dlq".into(),
        partitions: 1,
        exact_partitions: false,
        retain_forever: false,
    };
    broker.create(&[topic]).unwrap();
    // A `ListOffsets` response contains the error code, the timestamp -1 and the offset.
    let answer = |code: i16| [code.to_be_bytes().as_slice(), &[0xff; 8], &[0; 8]].concat();
    let address = proxy::start(&broker.address(), vec![(answer(0), answer(30000))], None);
    let output = Command::new(env!("CARGO_BIN_EXE_cybermesh"))
        .args(["dlq", "stats", "--topic", "ai.anomalies.v1", "--broker", &address])
        .args(["--node", "127.0.0.1:1", "--genesis", &"00".repeat(32)])
        .output()
        .unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains("Unknown broker error"), "{output:?}");
}
