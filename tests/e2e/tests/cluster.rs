//! A short version of `make cluster`: kills real node processes under load and checks every event.

use std::path::PathBuf;

use cybermesh_e2e::Plan;
use cybermesh_e2e::scenarios::kills;

#[tokio::test(flavor = "multi_thread")]
async fn kills_under_load_cause_no_loss_duplicate_or_fork() {
    let program = PathBuf::from(env!("CARGO_BIN_EXE_cybermesh-cluster"));
    let plan = Plan {
        seed: 7,
        program,
        nodes: 4,
        producers: 8,
        port: 27_400,
        power: false,
        brokers: None,
        settings: Vec::new(),
    };
    let report = kills::run(&plan, 3, 600).await.unwrap();
    assert!(report.applied >= 600 && report.kills.iter().sum::<u64>() == 3, "{report:?}");
}
