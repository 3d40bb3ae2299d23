//! Registers each scenario, and each of the [`suites`], as one named test. `make test ONLY=…` runs
//! any of them.
//!
//! A name begins with the test's [`Tag`]s, as in `kafka::secure::missing-acls`, so that the
//! profiles in `.config/nextest.toml` can choose among them. Each call of [`size`] has the short
//! and the full size of a run.
#![allow(clippy::unwrap_used, clippy::panic)]

mod registry;
mod suites;
mod tables;

use std::process::ExitCode;

use cybermesh_e2e::Plan;
use cybermesh_e2e::scenarios::bad_build::{self, Difference};
use cybermesh_e2e::scenarios::disk_faults::{self, DiskFault};
use cybermesh_e2e::scenarios::node_outage::{self, Down};
use cybermesh_e2e::scenarios::{
    alerts, all_halt, bridge_setups, broker_outage, censoring_validator, clock_skew, commits_only,
    connection_flood, consumer_acls, control_topics, drill, enforce, event_flood, fair_flood,
    forged_records, full, gateway_kills, governance, hostile_broker, hosts, idle, join, kafka,
    kills, kit_kills, lanes, leader_kills, long_outage, lying_bridge, migration, missing_acls,
    policies, quotas, record_gap, removal, retention, retired_keys, rewritten_history,
    rolling_upgrade, scrub, steady_load, stream_failover, stream_fanout, takeover, throttled,
    tokens, topic_changes, wrong_password,
};
use cybermesh_harness::binary;
use cybermesh_support::{Need, size};
use libtest_mimic::Arguments;

use crate::registry::Tag::{
    Chromium, Cluster, Console, Debug, Detectors, Enforce, Hosts, Isolated, Kafka, Long,
    Namespaces, Prometheus, Release, Secure, Softhsm, Stock, Timed, Witnesses,
};
use crate::registry::{Test, scenario};

fn main() -> ExitCode {
    let groups = [
        suites::all(),
        crashes(),
        disks(),
        operation(),
        upgrades(),
        bus(),
        bridges(),
        bus_attacks(),
        bus_clients(),
        networks(),
        agents(),
        detectors(),
        console(),
    ];
    let tests = groups.into_iter().flatten();

    // `scripts/suites.sh` asks for the needs before it runs a test.
    if std::env::args().any(|word| word == "--needs") {
        for test in tests {
            for need in test.needs {
                println!("{} {need}", test.name);
            }
        }
        return ExitCode::SUCCESS;
    }

    let mut arguments = Arguments::from_args();
    // All tests together take hours, so `cargo test --workspace` runs only one, which needs
    // nothing.
    if !arguments.list {
        arguments
            .filter
            .get_or_insert_with(|| "cluster::kills".to_owned());
    }
    libtest_mimic::run(&arguments, tests.map(Test::into_trial).collect()).exit_code()
}

/// The number of crashes of the whole cluster, and of its leader.
fn rounds() -> u64 {
    size(2, 20)
}

/// The factor on the limits of times, for the unoptimised binary and for few samples.
fn slack() -> u32 {
    size(2, 1)
}

fn crashes() -> Vec<Test> {
    vec![
        scenario(&[Cluster], "kills", async |plan| {
            let (producers, kills, events) = size((8, 3, 600), (16, 64, 100_000));
            let report = kills::run(&Plan { producers, ..plan }, kills, events).await?;
            assert!(
                report.applied >= events && report.kills.iter().sum::<u64>() == kills,
                "{report:?}"
            );
            Ok(tables::kills(&report))
        }),
        scenario(&[Cluster], "cluster-crash", async |plan| {
            Ok(tables::node_outage(
                &node_outage::run(&plan, Down::All, rounds()).await?,
            ))
        }),
        scenario(&[Cluster], "power", async |plan| {
            let plan = Plan {
                power: true,
                ..plan
            };
            Ok(tables::node_outage(
                &node_outage::run(&plan, Down::All, rounds()).await?,
            ))
        }),
        scenario(&[Cluster], "power-while-quiet", async |plan| {
            let plan = Plan {
                power: true,
                ..plan
            };
            Ok(tables::node_outage(
                &node_outage::run(&plan, Down::AllWhileQuiet, rounds()).await?,
            ))
        }),
        scenario(&[Cluster, Timed], "quorum-loss", async |plan| {
            Ok(tables::node_outage(
                &node_outage::run(&plan, Down::Half { slack: slack() }, 1).await?,
            ))
        }),
        scenario(&[Cluster, Timed], "leader-kills", async |plan| {
            leader_kills::run(&plan, rounds(), slack()).await?;
            Ok(Vec::new())
        }),
    ]
}

fn disk_fault(name: &str, fault: DiskFault) -> Test {
    scenario(&[Cluster], name, async move |plan| {
        disk_faults::run(&plan, fault).await.map(tables::disk)
    })
}

fn disks() -> Vec<Test> {
    vec![
        disk_fault("wiped-disk", DiskFault::Wiped),
        disk_fault("wiped-full-history", DiskFault::WipedFullHistory),
        disk_fault("lost-payload", DiskFault::Payload),
        disk_fault("stale-backup", DiskFault::OldCopy),
        disk_fault("corrupt-state", DiskFault::Tampered),
        scenario(&[Cluster, Witnesses], "rewritten-history", async |plan| {
            rewritten_history::run(&plan).await
        }),
        scenario(&[Cluster], "scrub", async |plan| {
            Ok(tables::lines("repaired", scrub::run(&plan, 50).await?))
        }),
        scenario(&[Cluster, Namespaces], "full", async |plan| {
            full::run(&plan, size(1, 3)).await
        }),
        scenario(&[Cluster, Release, Timed], "join", async |plan| {
            join::run(&plan, size(10_000, 1_000_000), size(300, 3000)).await
        }),
        scenario(
            &[Cluster, Namespaces, Release, Timed, Long],
            "small-disks",
            async |plan| {
                let seconds = size(60, 1800);
                retention::run(
                    &plan,
                    retention::Options {
                        seconds,
                        rate: size(1000, 200),
                        disk_mib: Some(1024),
                    },
                )
                .await
            },
        ),
    ]
}

fn operation() -> Vec<Test> {
    vec![
        scenario(
            &[Cluster, Release, Timed, Long],
            "steady-load",
            async |mut plan| {
                // Small caches and buffers fill quickly, so any later memory growth has another
                // cause.
                let small = [("storage.cache_mib", "8"), ("storage.buffer_mib", "4")];
                plan.settings
                    .extend(small.map(|(name, mib)| (name.to_owned(), mib.to_owned())));
                Ok(vec![(
                    "events applied",
                    steady_load::run(&plan, size(10, 600), 500)
                        .await?
                        .to_string(),
                )])
            },
        ),
        scenario(&[Cluster], "client-clock", async |plan| {
            clock_skew::run_for_client(&plan)?;
            Ok(Vec::<(&str, String)>::new())
        }),
        scenario(&[Cluster], "quota-clock", async |plan| {
            clock_skew::run_with_quota(&plan).await?;
            Ok(Vec::<(&str, String)>::new())
        }),
        scenario(&[Cluster], "clock-skew", async |plan| {
            Ok(vec![("the node reported", clock_skew::run(&plan).await?)])
        }),
        scenario(&[Cluster, Softhsm], "tokens", async |plan| {
            Ok(tables::lines("refused", tokens::run(&plan).await?))
        }),
        scenario(&[Cluster], "governance", async |plan| {
            Ok(tables::lines("done", governance::run(&plan).await?))
        }),
        scenario(&[Cluster], "removal", async |plan| {
            removal::run(
                &Plan {
                    producers: 8,
                    ..plan
                },
                size(false, true),
            )
            .await
            .map(tables::removal)
        }),
        scenario(&[Cluster], "policies", async |plan| {
            Ok(vec![("what-if", policies::run(&plan).await?)])
        }),
        scenario(&[Cluster, Release, Timed], "stream-fanout", async |plan| {
            Ok(tables::stream_fanout(
                &stream_fanout::run(&plan, size(100, 1000), 20, 90, slack()).await?,
            ))
        }),
        scenario(
            &[Cluster, Release, Timed],
            "connection-flood",
            async |plan| {
                Ok(tables::connection_flood(
                    &connection_flood::run(&plan, slack()).await?,
                ))
            },
        ),
        scenario(&[Cluster, Release, Timed], "fair-flood", async |plan| {
            fair_flood::run(&plan, slack()).await?;
            Ok(Vec::new())
        }),
        scenario(&[Cluster, Release, Timed], "lanes", async |plan| {
            lanes::run(&plan, size(300, 1000), slack()).await
        }),
        scenario(&[Cluster, Release, Timed, Long], "idle", async |plan| {
            idle::run(&plan, size(60, 120), size(10, 20)).await
        }),
        scenario(&[Kafka, Release, Timed, Long], "idle", async |plan| {
            idle::run(&plan, size(60, 120), size(10, 20)).await
        }),
        scenario(
            &[Kafka, Prometheus, Namespaces, Timed],
            "alerts",
            async |plan| Ok(tables::alerts(alerts::run(&plan).await?)),
        ),
    ]
}

fn upgrades() -> Vec<Test> {
    let mut tests = vec![scenario(
        &[Kafka, Debug, Timed],
        "rolling-upgrade",
        async |plan| rolling_upgrade::run(&plan, slack()).await,
    )];
    tests.push(
        scenario(
            &[Enforce, Kafka, Release, Timed],
            "real-upgrade",
            async |plan| enforce::long_day::upgrade::run(&plan, &binary::earlier()).await,
        )
        .needing(&[Need::Earlier]),
    );
    tests.push(
        scenario(&[Cluster, Debug], "all-halt", async |plan| {
            all_halt::run(&plan, &binary::planted()).await
        })
        .needing(&[Need::Planted]),
    );
    for (suffix, difference) in [("", Difference::Common), ("-rare", Difference::Rare)] {
        for nodes in 1..=3 {
            tests.push(scenario(
                &[Cluster, Debug],
                &format!("bad-build-{nodes}{suffix}"),
                async move |plan| bad_build::run(&plan, nodes, difference).await,
            ));
        }
    }
    tests
}

/// Returns the number in an environment variable, or else the default.
fn number_from(variable: &str, default: u64) -> u64 {
    std::env::var(variable).map_or(default, |text| text.parse().unwrap())
}

fn bus() -> Vec<Test> {
    let kills = async |plan: Plan, kills| {
        let events = number_from("EVENTS", size(1000, 100_000));
        Ok(tables::kafka(
            &kafka::run(&plan, number_from("KILLS", kills), events).await?,
        ))
    };
    vec![
        scenario(&[Kafka], "kafka", async move |plan| {
            kills(plan, size(3, 100)).await
        }),
        // The fifth kill hits the broker.
        scenario(&[Kafka, Secure], "kafka-secure", async move |plan| {
            kills(plan, size(5, 100)).await
        }),
        scenario(&[Kafka, Timed], "broker-outage", async |plan| {
            broker_outage::run(&plan, size(10, 60)).await
        }),
        scenario(&[Kafka, Release], "long-outage", async |plan| {
            Ok(tables::long_outage(&long_outage::run(&plan).await?))
        }),
        scenario(&[Kafka], "topic-changes", async |plan| {
            Ok(tables::topic_changes(&topic_changes::run(&plan).await?))
        }),
        scenario(&[Kafka], "drill", async |plan| {
            drill::run(&plan, size(500, 10_000)).await
        }),
        scenario(&[Kafka], "record-gap", async |plan| {
            record_gap::run(&plan).await
        }),
        scenario(&[Kafka], "audit-records", async |plan| {
            Ok(vec![("records", retention::audit_records(&plan).await?)])
        }),
        scenario(&[Kafka, Release, Timed, Long], "retention", async |plan| {
            retention::run(
                &plan,
                retention::Options {
                    seconds: size(480, 600),
                    rate: 200,
                    disk_mib: None,
                },
            )
            .await
        }),
    ]
}

/// A scenario without a table prints its figures beside their limits.
fn bridges() -> Vec<Test> {
    vec![
        scenario(&[Kafka, Release, Timed], "takeover", async |plan| {
            takeover::run(&plan, size(1000, 3000), size(1, 3), slack()).await?;
            Ok(Vec::new())
        }),
        scenario(&[Kafka, Release, Timed], "throttled", async |plan| {
            throttled::run(&plan, size(20, 120)).await?;
            Ok(Vec::new())
        }),
        scenario(&[Kafka, Isolated, Timed], "hostile-broker", async |plan| {
            hostile_broker::run(&plan, size(20, 300)).await
        }),
        scenario(&[Kafka], "recreated-topics", async |plan| {
            control_topics::recreate(&plan, size(1, 9)).await
        }),
        scenario(&[Kafka], "unsafe-topics", async |plan| {
            control_topics::make_unsafe(&plan).await
        }),
        scenario(&[Kafka, Release, Timed], "separate-groups", async |plan| {
            bridge_setups::separate_groups(&plan).await
        }),
        scenario(&[Kafka], "kafka-added", async |plan| {
            bridge_setups::add_kafka(&plan).await
        }),
        scenario(&[Kafka, Isolated], "bridge-role", async |plan| {
            bridge_setups::role_suffices(&plan).await
        }),
    ]
}

fn bus_attacks() -> Vec<Test> {
    vec![
        scenario(&[Kafka], "censoring-validator", async |plan| {
            Ok(vec![(
                "events, each once",
                censoring_validator::run(&plan).await?.to_string(),
            )])
        }),
        scenario(&[Kafka, Release, Timed], "forged-records", async |plan| {
            forged_records::run(&plan, slack()).await
        }),
        scenario(&[Kafka, Release, Timed], "event-flood", async |plan| {
            event_flood::run(&plan, 50_000, slack()).await?;
            Ok(Vec::new())
        }),
        scenario(&[Kafka, Release, Timed], "quotas", async |plan| {
            quotas::run(
                &Plan {
                    producers: 50,
                    ..plan
                },
                size(30, 60),
            )
            .await
        }),
        scenario(&[Kafka, Release, Timed], "migration", async |plan| {
            migration::run(&plan, size(500, 5000), slack()).await?;
            Ok(Vec::new())
        }),
        scenario(&[Kafka, Secure], "lying-bridge", async |plan| {
            Ok(tables::lying_bridge(&lying_bridge::run(&plan).await?))
        }),
        scenario(&[Kafka], "retired-keys", async |plan| {
            Ok(vec![(
                "height of the fork",
                retired_keys::run(&plan).await?.to_string(),
            )])
        }),
        scenario(&[Kafka, Secure], "wrong-password", async |plan| {
            Ok(vec![(
                "the bridge reported",
                wrong_password::run(&plan).await?,
            )])
        }),
        scenario(&[Kafka, Secure], "missing-acls", async |plan| {
            Ok(tables::lines(
                "a bridge reported",
                missing_acls::run(&plan).await?,
            ))
        }),
        scenario(&[Kafka, Secure], "commits-only", async |plan| {
            Ok(vec![(
                "unpublished records",
                commits_only::run(&plan).await?.to_string(),
            )])
        }),
    ]
}

fn bus_clients() -> Vec<Test> {
    vec![
        scenario(&[Kafka], "gateway-kills", async |plan| {
            let report = gateway_kills::run(&plan, size(3, 20), size(500, 3000)).await?;
            Ok(tables::producer_kills(&report))
        }),
        scenario(&[Kafka], "python-kills", async |plan| {
            let report = kit_kills::run(&plan, size(3, 20), size(500, 3000)).await?;
            Ok(tables::producer_kills(&report))
        }),
        scenario(&[Kafka, Chromium], "stream-failover", async |plan| {
            let report = stream_failover::run(&plan, size(2, 8), size(500, 3000)).await?;
            Ok(tables::stream_failover(&report))
        }),
        scenario(&[Kafka, Secure], "consumer-acls", async |plan| {
            Ok(vec![(
                "events read",
                consumer_acls::run(&plan).await?.to_string(),
            )])
        }),
    ]
}

/// The checker of these scenarios prints its own table.
fn networks() -> Vec<Test> {
    let mut tests = Vec::new();
    for network in hosts::SCENARIOS {
        let test = scenario(&[Hosts, Timed], network.name, async |plan| {
            hosts::run(&plan, network, slack()).await?;
            Ok(Vec::new())
        });
        tests.push(test.needing(network.needs()));
    }
    tests
}

fn agents() -> Vec<Test> {
    use enforce::{benchmarks, churn, differential, fleet, isolation, packets, silence, stock};
    vec![
        scenario(&[Enforce, Timed], "drop", async |plan| {
            packets::drop_and_lift(&plan, slack()).await
        }),
        scenario(&[Enforce, Timed], "exceptions", async |plan| {
            packets::exceptions(&plan, slack()).await
        }),
        scenario(&[Enforce], "dropped-packets", async |plan| {
            enforce::dropped::run(&plan).await
        }),
        scenario(&[Enforce], "self-defence", async |plan| {
            packets::self_defence(&plan).await
        }),
        scenario(&[Enforce], "refused-rule", async |plan| {
            packets::refused_rule(&plan).await
        }),
        scenario(&[Enforce, Timed], "nodes-down", async |plan| {
            silence::nodes_down(&plan).await
        }),
        scenario(&[Enforce, Timed], "stopped-agent", async |plan| {
            silence::stopped_agent(&plan).await
        }),
        scenario(&[Enforce], "partners", async |plan| {
            enforce::partners::run(&plan).await
        }),
        scenario(&[Enforce], "isolation", async |plan| {
            isolation::run(&plan).await
        }),
        scenario(&[Enforce], "differential", async |plan| {
            differential::run(plan.seed, size(10, 300)).await
        }),
        scenario(&[Enforce, Stock, Timed], "bouncer", async |plan| {
            stock::bouncer(&plan).await
        }),
        scenario(&[Enforce, Stock], "nginx", async |plan| {
            stock::nginx(&plan).await
        }),
        scenario(&[Enforce, Stock], "haproxy", async |plan| {
            stock::haproxy(&plan).await
        }),
        scenario(&[Enforce, Stock], "unbound", async |plan| {
            stock::unbound(&plan).await
        }),
        scenario(&[Enforce, Kafka], "churn", async |plan| {
            churn::run(&plan, size(300, 10_000), size(3, 50)).await
        }),
        scenario(&[Enforce, Release, Timed, Long], "latency", async |plan| {
            benchmarks::latency(&plan, size(30, 300), slack()).await
        }),
        scenario(
            &[Enforce, Release, Timed, Long],
            "many-rules",
            async |plan| benchmarks::many_rules(&plan, size(5000, 100_000), slack()).await,
        ),
        scenario(
            &[Enforce, Release, Timed, Long],
            "list-sync",
            async |plan| enforce::list_sync::run(&plan, size(5000, 50_000), slack()).await,
        ),
        scenario(&[Enforce, Release, Timed, Long], "fleet", async |plan| {
            fleet::run(&plan, size(50, 1000), slack()).await
        }),
        scenario(
            &[Enforce, Kafka, Release, Timed, Long],
            "long-day",
            async |plan| {
                enforce::long_day::run(&plan, 60 * number_from("MINUTES", size(3, 60))).await
            },
        ),
        scenario(&[Enforce, Prometheus], "three-years", async |plan| {
            enforce::three_years::run(&plan).await
        })
        .needing(&[Need::Faketime]),
        scenario(&[Enforce, Release], "footprint", async |plan| {
            benchmarks::footprint(&plan, size(1000, 10_000)).await
        }),
    ]
}

/// The browser's other tests are suites.
fn console() -> Vec<Test> {
    vec![
        scenario(&[Console, Detectors], "unblock", async |plan| {
            enforce::detectors::unblock(&plan).await
        }),
        scenario(
            &[Console, Isolated, Release, Timed, Long],
            "scale",
            async |plan| {
                let rules = number_in("RULES", size(10_000, 100_000))?;
                enforce::console::scale(&plan, rules, number_in("EVENTS", size(20_000, 1_000_000))?)
                    .await
            },
        ),
    ]
}

/// Reads a size from a variable of the environment.
fn number_in(variable: &str, default: u64) -> std::io::Result<u64> {
    std::env::var(variable).map_or(Ok(default), |text| {
        text.parse().map_err(std::io::Error::other)
    })
}

fn detectors() -> Vec<Test> {
    use enforce::detectors;
    vec![
        scenario(&[Detectors], "suricata", async |plan| {
            detectors::suricata(&plan).await
        }),
        scenario(&[Detectors], "sshd", async |plan| {
            detectors::sshd(&plan).await
        }),
        scenario(&[Detectors], "sshd-keys", async |plan| {
            detectors::sshd_keys(&plan).await
        }),
        scenario(&[Detectors, Stock], "fail2ban", async |plan| {
            enforce::fail2ban::run(&plan).await
        }),
        scenario(&[Detectors], "trusted-jail", async |plan| {
            enforce::fail2ban::trusted_jail(&plan).await
        }),
    ]
}
