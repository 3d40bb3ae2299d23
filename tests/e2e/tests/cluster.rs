//! A short version of `make cluster`, with real node processes: kills under load, and the removal of a validator.

use std::path::PathBuf;

use cybermesh_e2e::Plan;
use cybermesh_e2e::scenarios::{kills, removal};

/// Tests run in parallel, so each test needs ports of its own.
fn plan(port: u16) -> Plan {
    Plan {
        seed: 7,
        program: PathBuf::from(env!("CARGO_BIN_EXE_cybermesh-cluster")),
        nodes: 4,
        producers: 8,
        port,
        hosts: Vec::new(),
        power: false,
        brokers: None,
        settings: Vec::new(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn kills_under_load_cause_no_loss_duplicate_or_fork() {
    let report = kills::run(&plan(27_400), 3, 600).await.unwrap();
    assert!(report.applied >= 600 && report.kills.iter().sum::<u64>() == 3, "{report:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn removed_validator_gets_no_later_data_even_after_restarts() {
    removal::run(&plan(27_600), false).await.unwrap();
}
