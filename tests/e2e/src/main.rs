//! `cybermesh-cluster` runs one scenario and prints its result.
//!
//! If the first argument is not a scenario, this binary acts as `cybermesh`, so nodes and CLI commands need
//! no second binary. A scenario must therefore not share its name with a command. `--program` selects the
//! real `cybermesh` binary instead.

mod tables;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use clap::{Args, CommandFactory as _, Parser, Subcommand};
use cybermesh_e2e::scenarios::disk_faults::{self, DiskFault};
use cybermesh_e2e::scenarios::node_outage::{self, Down};
use cybermesh_e2e::scenarios::{
    alerts, broker_outage, byzantine_publisher, censoring_validator, clock_skew, commits_only,
    connection_flood, consumer_acls, drill, event_flood, full, gateway_kills, go_detector, governance, hosts,
    idle, join, kafka, kills, latency, leader_kills, long_outage, missing_acls, missing_records,
    paused_publisher, removal, retention, retired_keys, scrub, steady_load, stream_failover, stream_fanout,
    topic_changes, wrong_password,
};
use cybermesh_e2e::{Plan, TestError, broker, machines};

/// Runs a fault scenario against four real validators on this machine.
///
/// Under `scripts/kafka.sh run`, the chain uses Apache Kafka as its bus, and all published records are
/// checked at the end.
#[derive(Parser)]
#[command(name = "cybermesh-cluster", version)]
struct Arguments {
    #[command(subcommand)]
    scenario: Scenario,
    #[command(flatten)]
    options: Options,
}

#[derive(Args)]
struct Options {
    /// The seed that determines which nodes fail and when. The default is the current time.
    #[arg(long, global = true)]
    seed: Option<u64>,
    /// The `cybermesh` binary to run.
    #[arg(long, global = true)]
    program: Option<PathBuf>,
    /// The number of producers.
    #[arg(long, global = true, default_value_t = 16)]
    producers: u16,
    /// The first port that is tried.
    #[arg(long, global = true, default_value_t = 17_400)]
    port: u16,
}

#[derive(Subcommand, Clone)]
enum Scenario {
    /// Kills nodes at random moments under load, then checks every event.
    Kills {
        /// The number of kills.
        #[arg(long, default_value_t = 8)]
        kills: u64,
        /// The minimum number of events.
        #[arg(long, default_value_t = 5000)]
        events: u64,
    },
    /// Kills the leader repeatedly and measures the pauses between decisions.
    LeaderKills {
        /// The number of kills.
        #[arg(long, default_value_t = 5)]
        kills: u64,
    },
    /// Kills two of four nodes and checks that decisions stop until they return.
    QuorumLoss {
        /// The number of rounds.
        #[arg(long, default_value_t = 1)]
        rounds: u64,
    },
    /// Kills all nodes simultaneously under load.
    ClusterCrash {
        /// The number of rounds.
        #[arg(long, default_value_t = 3)]
        rounds: u64,
        /// Simulates a power loss: disks keep synced data and an arbitrary part of the rest.
        #[arg(long)]
        power: bool,
    },
    /// Deletes all data of one node.
    WipedDisk,
    /// Deletes all data of one archive node, which must replay the chain instead of taking a snapshot.
    WipedArchive,
    /// Deletes the payload store of one node.
    LostPayload,
    /// Restores an outdated copy of one node's data.
    StaleBackup,
    /// Corrupts the state store of one node.
    CorruptState,
    /// Changes one byte in each column family of one node, which must name and mend the damage.
    Scrub {
        /// Events per second.
        #[arg(long, default_value_t = 50)]
        rate: u64,
    },
    /// Fills the disk of all nodes with a file. The scenario needs user namespaces (`unshare -Urm`).
    Full {
        /// The number of times that the disk fills at once under load.
        #[arg(long, default_value_t = 3)]
        rounds: u64,
    },
    /// Compares the writes and the latency of an idle cluster with those at a block every second.
    Idle {
        /// The time for which writes are measured at each pace. The default covers two publisher terms.
        #[arg(long, default_value_t = 120)]
        seconds: u64,
        /// The number of single events at each pace.
        #[arg(long, default_value_t = 20)]
        events: u64,
    },
    /// Checks that pruning bounds the data folders under a steady load.
    Retention(retention::Options),
    /// Runs only the last step of `retention`: verifies saved topics after two replacements of all validators.
    Archive,
    /// Sets the clock of one node ten minutes ahead.
    ClockSkew,
    /// Measures the CPU and memory use of nodes, idle and under a steady load.
    SteadyLoad {
        /// The duration in minutes.
        #[arg(long, default_value_t = 10)]
        minutes: u64,
        /// The rate in events per second.
        #[arg(long, default_value_t = 500)]
        rate: u64,
    },
    /// Sends events through Kafka while nodes are killed and the broker restarts. The scenario needs
    /// `scripts/kafka.sh run`.
    Kafka {
        /// The number of kills.
        #[arg(long, default_value_t = 4)]
        kills: u64,
        /// The number of events.
        #[arg(long, default_value_t = 3000)]
        events: u64,
    },
    /// Deletes the data of all nodes under load, and continues the chain from a snapshot. The scenario needs
    /// `scripts/kafka.sh run`.
    Drill {
        /// The number of events.
        #[arg(long, default_value_t = 10_000)]
        events: u64,
    },
    /// Pauses the publisher, and resumes it during another node's term.
    PausedPublisher {
        /// The number of rounds.
        #[arg(long, default_value_t = 3)]
        rounds: u64,
    },
    /// Writes forged records to Kafka with a publisher's credentials.
    ByzantinePublisher,
    /// Attacks the successors of all validators with the retired keys. The scenario needs `scripts/kafka.sh run`.
    RetiredKeys,
    /// Makes each validator in turn submit no events and write false dead letters.
    CensoringValidator,
    /// Floods one partition with events that have irregular sequence numbers.
    EventFlood {
        /// The number of events.
        #[arg(long, default_value_t = 50_000)]
        events: u64,
    },
    /// Adds partitions to a source topic, expires its records, and recreates it.
    TopicChanges,
    /// Measures the latency from an event on Kafka to its proven record.
    #[command(visible_alias = "speed")]
    Latency {
        /// The rate in events per second.
        #[arg(long, default_value_t = 1000)]
        rate: u64,
        /// The duration in seconds.
        #[arg(long, default_value_t = 10)]
        seconds: u64,
    },
    /// Kills nodes while a browser and the Python client follow their HTTP streams.
    StreamFailover {
        /// The number of kills.
        #[arg(long, default_value_t = 6)]
        kills: u64,
        /// The number of events.
        #[arg(long, default_value_t = 5000)]
        events: u64,
    },
    /// Opens many HTTP streams to one node, plus ten streams that are never read.
    StreamFanout {
        /// The number of streams that are read.
        #[arg(long, default_value_t = 1000)]
        streams: usize,
        /// The rate in events per second.
        #[arg(long, default_value_t = 20)]
        rate: u64,
        /// The duration in seconds.
        #[arg(long, default_value_t = 90)]
        seconds: u64,
    },
    /// Triggers every alert rule under a real Prometheus.
    Alerts,
    /// Floods a node's ports with idle connections, slow requests and oversized requests.
    ConnectionFlood,
    /// Kills the gateway repeatedly while it signs records.
    GatewayKills {
        /// The number of kills.
        #[arg(long, default_value_t = 4)]
        kills: u64,
        /// The number of records.
        #[arg(long, default_value_t = 5000)]
        events: u64,
    },
    /// Stops the broker while events arrive through the API.
    BrokerOutage {
        /// The duration of the outage in seconds. The load generator gives up after 180 s.
        #[arg(long, default_value_t = 60)]
        seconds: u64,
    },
    /// Stops the broker for three times the maximum event age while producers keep writing.
    LongOutage,
    /// Empties all nodes in turn, and then replaces them, while the broker is down.
    MissingRecords,
    /// Gives one node a wrong Kafka password. The scenario needs `KAFKA_SECURE=1 scripts/kafka.sh run`.
    WrongPassword,
    /// Removes each required Kafka ACL in turn. The scenario needs `KAFKA_SECURE=1 scripts/kafka.sh run`.
    MissingAcls,
    /// Restarts all nodes while only commits records are published. The scenario needs
    /// `KAFKA_SECURE=1 scripts/kafka.sh run`.
    CommitsOnly,
    /// Grants a consumer its Kafka ACLs. The scenario needs `KAFKA_SECURE=1 scripts/kafka.sh run`.
    ConsumerAcls,
    /// Lets a Go program write events that `cybermesh signer` has signed. The scenario needs `make kafka`.
    GoDetector,
    /// Registers, renews and revokes a key, and changes the validator set.
    Governance,
    /// Removes a validator, which must lose its links and get no later data.
    Removal,
    /// Runs each node in a network namespace, and breaks the network. The scenario needs `unshare -Urn` and nftables.
    Hosts(hosts::Options),
    /// Measures how long an empty node takes to join by snapshot, and restores nodes in every other way.
    Join {
        /// The number of subjects in the state.
        #[arg(long, default_value_t = 1_000_000)]
        rows: u32,
        /// The number of heights before the first join. The second join comes after ten times as many.
        #[arg(long, default_value_t = 3000, value_parser = clap::value_parser!(u64).range(300..))]
        heights: u64,
    },
}

fn main() -> ExitCode {
    let word = std::env::args().nth(1).unwrap_or_default();
    if !word.starts_with('-') && Arguments::command().find_subcommand(&word).is_none() && word != "help" {
        return cybermesh::run();
    }
    let Arguments { scenario, options } = Arguments::parse();
    if matches!(scenario, Scenario::Hosts(_))
        && let Err(error) = machines::enter()
    {
        println!("{word}: FAIL: cannot run `unshare`: {error}");
        return ExitCode::FAILURE;
    }
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let seed = options.seed.unwrap_or(now);
    println!("seed {seed}");
    let started = Instant::now();
    let result = plan(&options, &scenario, seed).and_then(|plan| {
        let runtime = tokio::runtime::Runtime::new()?;
        runtime.block_on(run_scenario(&plan, scenario.clone()))
    });
    let (status, code) = match result {
        Ok(lines) => {
            lines.iter().for_each(|(name, value)| println!("  {name:<28} {value}"));
            ("pass".to_owned(), ExitCode::SUCCESS)
        }
        Err(fault) => (format!("FAIL: {fault}"), ExitCode::FAILURE),
    };
    println!("{word}: {status}, {} s", started.elapsed().as_secs());
    println!("again: cybermesh-cluster {} --seed {seed}", arguments(scenario));
    code
}

fn plan(options: &Options, scenario: &Scenario, seed: u64) -> Result<Plan, TestError> {
    let program = options.program.clone().map_or_else(std::env::current_exe, Ok)?;
    let power = matches!(scenario, Scenario::ClusterCrash { power: true, .. });
    let brokers = broker::connection()?;
    Ok(Plan {
        seed,
        program,
        nodes: 4,
        producers: options.producers,
        port: options.port,
        hosts: Vec::new(),
        power,
        brokers,
        settings: Vec::new(),
    })
}

fn arguments(scenario: Scenario) -> String {
    match scenario {
        Scenario::Kills { kills, events } => format!("kills --kills {kills} --events {events}"),
        Scenario::LeaderKills { kills } => format!("leader-kills --kills {kills}"),
        Scenario::QuorumLoss { rounds } => format!("quorum-loss --rounds {rounds}"),
        Scenario::ClusterCrash { rounds, power } => {
            format!("cluster-crash --rounds {rounds}{}", if power { " --power" } else { "" })
        }
        Scenario::WipedDisk => "wiped-disk".into(),
        Scenario::WipedArchive => "wiped-archive".into(),
        Scenario::LostPayload => "lost-payload".into(),
        Scenario::StaleBackup => "stale-backup".into(),
        Scenario::CorruptState => "corrupt-state".into(),
        Scenario::Full { rounds } => format!("full --rounds {rounds}"),
        Scenario::Idle { seconds, events } => format!("idle --seconds {seconds} --events {events}"),
        Scenario::Retention(options) => options.arguments(),
        Scenario::Archive => "archive".into(),
        Scenario::ClockSkew => "clock-skew".into(),
        Scenario::SteadyLoad { minutes, rate } => format!("steady-load --minutes {minutes} --rate {rate}"),
        Scenario::Kafka { kills, events } => format!("kafka --kills {kills} --events {events}"),
        Scenario::PausedPublisher { rounds } => format!("paused-publisher --rounds {rounds}"),
        Scenario::ByzantinePublisher => "byzantine-publisher".into(),
        Scenario::RetiredKeys => "retired-keys".into(),
        Scenario::CensoringValidator => "censoring-validator".into(),
        Scenario::EventFlood { events } => format!("event-flood --events {events}"),
        Scenario::Drill { events } => format!("drill --events {events}"),
        Scenario::TopicChanges => "topic-changes".into(),
        Scenario::Latency { rate, seconds } => format!("latency --rate {rate} --seconds {seconds}"),
        Scenario::StreamFailover { kills, events } => {
            format!("stream-failover --kills {kills} --events {events}")
        }
        Scenario::StreamFanout { streams, rate, seconds } => {
            format!("stream-fanout --streams {streams} --rate {rate} --seconds {seconds}")
        }
        Scenario::Alerts => "alerts".into(),
        Scenario::ConnectionFlood => "connection-flood".into(),
        Scenario::GatewayKills { kills, events } => {
            format!("gateway-kills --kills {kills} --events {events}")
        }
        Scenario::BrokerOutage { seconds } => format!("broker-outage --seconds {seconds}"),
        Scenario::LongOutage => "long-outage".into(),
        Scenario::MissingRecords => "missing-records".into(),
        Scenario::WrongPassword => "wrong-password".into(),
        Scenario::MissingAcls => "missing-acls".into(),
        Scenario::CommitsOnly => "commits-only".into(),
        Scenario::ConsumerAcls => "consumer-acls".into(),
        Scenario::GoDetector => "go-detector".into(),
        Scenario::Scrub { rate } => format!("scrub --rate {rate}"),
        Scenario::Join { rows, heights } => format!("join --rows {rows} --heights {heights}"),
        Scenario::Governance => "governance".into(),
        Scenario::Removal => "removal".into(),
        Scenario::Hosts(options) => options.arguments(),
    }
}

async fn run_scenario(plan: &Plan, scenario: Scenario) -> Result<tables::Table, TestError> {
    Ok(match scenario {
        Scenario::Kills { kills, events } => tables::kills(&kills::run(plan, kills, events).await?),
        Scenario::LeaderKills { kills } => tables::leader_kills(&leader_kills::run(plan, kills).await?),
        Scenario::QuorumLoss { rounds } => {
            tables::node_outage(&node_outage::run(plan, Down::Half, rounds).await?)
        }
        Scenario::ClusterCrash { rounds, .. } => {
            tables::node_outage(&node_outage::run(plan, Down::All, rounds).await?)
        }
        Scenario::WipedDisk => tables::disk(disk_faults::run(plan, DiskFault::Wiped).await?),
        Scenario::WipedArchive => tables::disk(disk_faults::run(plan, DiskFault::WipedArchive).await?),
        Scenario::LostPayload => tables::disk(disk_faults::run(plan, DiskFault::Payload).await?),
        Scenario::StaleBackup => tables::disk(disk_faults::run(plan, DiskFault::OldCopy).await?),
        Scenario::CorruptState => tables::disk(disk_faults::run(plan, DiskFault::Tampered).await?),
        Scenario::Full { rounds } => full::run(plan, rounds).await?,
        Scenario::Idle { seconds, events } => idle::run(plan, seconds, events).await?,
        Scenario::Retention(options) => retention::run(plan, options).await?,
        Scenario::Archive => vec![("saved topics", retention::archive(plan).await?)],
        Scenario::ClockSkew => vec![("the node reported", clock_skew::run(plan).await?)],
        Scenario::SteadyLoad { minutes, rate } => {
            tables::steady_load(&steady_load::run(plan, minutes, rate).await?)
        }
        Scenario::Kafka { kills, events } => tables::kafka(&kafka::run(plan, kills, events).await?),
        Scenario::PausedPublisher { rounds } => {
            tables::paused_publisher(&paused_publisher::run(plan, rounds).await?)
        }
        Scenario::ByzantinePublisher => tables::byzantine_publisher(&byzantine_publisher::run(plan).await?),
        Scenario::RetiredKeys => vec![("height of the fork", retired_keys::run(plan).await?.to_string())],
        Scenario::CensoringValidator => tables::censoring_validator(&censoring_validator::run(plan).await?),
        Scenario::EventFlood { events } => tables::event_flood(&event_flood::run(plan, events).await?),
        Scenario::Drill { events } => drill::run(plan, events).await?,
        Scenario::TopicChanges => tables::topic_changes(&topic_changes::run(plan).await?),
        Scenario::Latency { rate, seconds } => tables::latency(&latency::run(plan, rate, seconds).await?),
        Scenario::StreamFailover { kills, events } => {
            tables::stream_failover(&stream_failover::run(plan, kills, events).await?)
        }
        Scenario::StreamFanout { streams, rate, seconds } => {
            tables::stream_fanout(&stream_fanout::run(plan, streams, rate, seconds).await?)
        }
        Scenario::Alerts => {
            let fired = alerts::run(plan).await?.into_iter();
            fired.map(|(name, after)| (name, format!("after {} s", after.as_secs()))).collect()
        }
        Scenario::ConnectionFlood => tables::connection_flood(&connection_flood::run(plan).await?),
        Scenario::GatewayKills { kills, events } => {
            tables::gateway_kills(&gateway_kills::run(plan, kills, events).await?)
        }
        Scenario::BrokerOutage { seconds } => {
            tables::broker_outage(&broker_outage::run(plan, seconds).await?)
        }
        Scenario::LongOutage => tables::long_outage(&long_outage::run(plan).await?),
        Scenario::MissingRecords => missing_records::run(plan).await?,
        Scenario::WrongPassword => vec![("the node reported", wrong_password::run(plan).await?)],
        Scenario::MissingAcls => {
            missing_acls::run(plan).await?.into_iter().map(|line| ("a node reported", line)).collect()
        }
        Scenario::CommitsOnly => vec![("unpublished records", commits_only::run(plan).await?.to_string())],
        Scenario::ConsumerAcls => vec![("events read", consumer_acls::run(plan).await?.to_string())],
        Scenario::GoDetector => vec![("events applied", go_detector::run(plan).await?.to_string())],
        Scenario::Scrub { rate } => {
            scrub::run(plan, rate).await?.into_iter().map(|line| ("mended", line)).collect()
        }
        Scenario::Join { rows, heights } => join::run(plan, rows, heights).await?,
        Scenario::Removal => {
            vec![("last height of the old epoch", removal::run(plan, true).await?.to_string())]
        }
        Scenario::Hosts(options) => vec![("scenarios passed", hosts::run(plan, &options).await?.to_string())],
        Scenario::Governance => governance::run(plan).await?.into_iter().map(|line| ("done", line)).collect(),
    })
}
