//! Tests `cybermesh bench --broker`.

use cybermesh_harness::Dev;
use cybermesh_kafka::{Connection, scan};

#[test]
fn bench_through_the_broker_finds_the_record_of_every_event() {
    let dev = Dev::start();
    let broker = &dev.endpoints.brokers[0];
    let load = "--producers 1 --rate 30 --seconds 1 --bundle 8";
    // The exit code judges the latency, which depends on the machine.
    let answer = dev.cli(format!("bench --broker {broker} {load}")).as_json().run().json();
    assert_eq!(answer["rounds"][0]["sent"], "30", "{answer}");
    assert_eq!(answer["rounds"][0]["applied"], "30", "{answer}");

    let connection = Connection { bootstrap: broker.clone(), ..Connection::default() };
    let mut bundles = 0;
    scan(&connection, &["ai.anomalies.v1".to_owned()], |_, _| bundles += 1).unwrap();
    assert_eq!(bundles, 4);
}
