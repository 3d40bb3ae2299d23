//! `cybermesh-cluster`: one story of a cluster under fire, with its verdict.
//!
//! Called with a word that is none of its stories, this is the program `cybermesh` itself: so nodes and people's commands can be run
//! without a second binary. `--program` takes the one that ships.

mod tables;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use clap::{Args, CommandFactory as _, Parser, Subcommand};
use cybermesh_e2e::scenarios::disk_faults::{self, DiskFault};
use cybermesh_e2e::scenarios::node_outage::{self, Down};
use cybermesh_e2e::scenarios::{
    alerts, broker_outage, byzantine_publisher, censoring_validator, clock_skew, connection_flood,
    event_flood, gateway_kills, governance, kafka, kills, latency, leader_kills, long_outage, missing_acls,
    paused_publisher, steady_load, stream_failover, stream_fanout, topic_changes, wrong_password,
};
use cybermesh_e2e::{Plan, TestError, broker};

/// Real validators on this machine, and what can happen to them.
///
/// Run by `scripts/kafka.sh run`, every chain has Apache Kafka as its bus, and all records on it are checked in the end.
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
    /// Fixes who is hurt, and after how many events; by the clock without it.
    #[arg(long, global = true)]
    seed: Option<u64>,
    /// The `cybermesh` to run.
    #[arg(long, global = true)]
    program: Option<PathBuf>,
    /// Producers.
    #[arg(long, global = true, default_value_t = 16)]
    producers: u16,
    /// The first port that is tried.
    #[arg(long, global = true, default_value_t = 17_400)]
    port: u16,
}

#[derive(Subcommand, Clone, Copy)]
enum Scenario {
    /// Nodes are killed at random moments under load; then every event is accounted for.
    Kills {
        /// How many kills.
        #[arg(long, default_value_t = 8)]
        kills: u64,
        /// How many events at least.
        #[arg(long, default_value_t = 5000)]
        events: u64,
    },
    /// The leader is killed again and again: how long nothing is decided.
    LeaderKills {
        /// How many kills.
        #[arg(long, default_value_t = 5)]
        kills: u64,
    },
    /// Two of four are down: nothing is decided until they are back.
    QuorumLoss {
        /// How many times.
        #[arg(long, default_value_t = 1)]
        rounds: u64,
    },
    /// All are killed at one moment, under load.
    ClusterCrash {
        /// How many times.
        #[arg(long, default_value_t = 3)]
        rounds: u64,
        /// The power goes: disks keep what was synced, and any part of the rest.
        #[arg(long)]
        power: bool,
    },
    /// The data of a node is deleted.
    WipedDisk,
    /// The payload store of a node is deleted.
    LostPayload,
    /// An older copy of a node's data is put back.
    StaleBackup,
    /// Bytes of a node's tables are changed.
    CorruptState,
    /// The clock of a node is ten minutes ahead.
    ClockSkew,
    /// Nobody is hurt: what nodes take of processor and memory, idle and under a steady load.
    SteadyLoad {
        /// How long.
        #[arg(long, default_value_t = 10)]
        minutes: u64,
        /// Events a second.
        #[arg(long, default_value_t = 500)]
        rate: u64,
    },
    /// Events come in by Apache Kafka and records go out by it, while nodes are killed and the broker goes and comes back. To be run by
    /// `scripts/kafka.sh run`.
    Kafka {
        /// How many kills.
        #[arg(long, default_value_t = 4)]
        kills: u64,
        /// How many events.
        #[arg(long, default_value_t = 3000)]
        events: u64,
    },
    /// The node that publishes to Apache Kafka sleeps through its term, and wakes in that of another one.
    PausedPublisher {
        /// How many times.
        #[arg(long, default_value_t = 3)]
        rounds: u64,
    },
    /// Somebody with a publisher's credentials writes what he likes to Apache Kafka.
    ByzantinePublisher,
    /// Validators, one after the other, hand no event in, and call all of them unfit.
    CensoringValidator,
    /// One producer writes tens of thousands of events at once, and keeps no rule for their numbers.
    EventFlood {
        /// How many.
        #[arg(long, default_value_t = 50_000)]
        events: u64,
    },
    /// Topics get more partitions, lose records, are made anew.
    TopicChanges,
    /// Nobody is hurt: how long events take from Apache Kafka and back to it.
    Latency {
        /// Events a second.
        #[arg(long, default_value_t = 1000)]
        rate: u64,
        /// How long.
        #[arg(long, default_value_t = 10)]
        seconds: u64,
    },
    /// A browser and the client kit follow the streams of nodes that are killed.
    StreamFailover {
        /// How many kills.
        #[arg(long, default_value_t = 6)]
        kills: u64,
        /// How many events.
        #[arg(long, default_value_t = 5000)]
        events: u64,
    },
    /// A thousand listen to the streams of one node, and ten never read.
    StreamFanout {
        /// How many listen.
        #[arg(long, default_value_t = 1000)]
        streams: usize,
        /// Events a second.
        #[arg(long, default_value_t = 20)]
        rate: u64,
        /// How long.
        #[arg(long, default_value_t = 90)]
        seconds: u64,
    },
    /// Prometheus watches with the rules that ship, and each alert is given its cause.
    Alerts,
    /// Thousands of strangers sit at the ports of a node, say nothing, too little or far too much.
    ConnectionFlood,
    /// A gateway signs for those who write plain records, and is killed.
    GatewayKills {
        /// How many kills.
        #[arg(long, default_value_t = 4)]
        kills: u64,
        /// How many records.
        #[arg(long, default_value_t = 5000)]
        events: u64,
    },
    /// Apache Kafka is away for long, while events come by the API.
    BrokerOutage {
        /// How long; a producer of the rig gives up after 180.
        #[arg(long, default_value_t = 60)]
        seconds: u64,
    },
    /// Apache Kafka is away for three times as long as events stay young, while producers go on.
    LongOutage,
    /// A node has a wrong password for Apache Kafka: `KAFKA_SECURE=1 scripts/kafka.sh run …`.
    WrongPassword,
    /// Nodes lack a right at Apache Kafka, one after the other: `KAFKA_SECURE=1 scripts/kafka.sh run …`.
    MissingAcls,
    /// Administrators register, renew and revoke a key, and change the validators.
    Governance,
}

fn main() -> ExitCode {
    let word = std::env::args().nth(1).unwrap_or_default();
    if !word.starts_with('-') && Arguments::command().find_subcommand(&word).is_none() && word != "help" {
        return cybermesh::run();
    }
    let Arguments { scenario: scenario, options: options } = Arguments::parse();
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    let seed = options.seed.unwrap_or(now);
    println!("seed {seed}");
    let started = Instant::now();
    let result = plan(&options, scenario, seed).and_then(|plan| {
        let runtime = tokio::runtime::Runtime::new()?;
        runtime.block_on(run_scenario(&plan, scenario))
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

fn plan(options: &Options, scenario: Scenario, seed: u64) -> Result<Plan, TestError> {
    let program = options.program.clone().map_or_else(std::env::current_exe, Ok)?;
    let power = matches!(scenario, Scenario::ClusterCrash { power: true, .. });
    let brokers = broker::connection()?;
    Ok(Plan { seed, program, nodes: 4, producers: options.producers, port: options.port, power, brokers })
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
        Scenario::LostPayload => "lost-payload".into(),
        Scenario::StaleBackup => "stale-backup".into(),
        Scenario::CorruptState => "corrupt-state".into(),
        Scenario::ClockSkew => "clock-skew".into(),
        Scenario::SteadyLoad { minutes, rate } => format!("steady-load --minutes {minutes} --rate {rate}"),
        Scenario::Kafka { kills, events } => format!("kafka --kills {kills} --events {events}"),
        Scenario::PausedPublisher { rounds } => format!("paused-publisher --rounds {rounds}"),
        Scenario::ByzantinePublisher => "byzantine-publisher".into(),
        Scenario::CensoringValidator => "censoring-validator".into(),
        Scenario::EventFlood { events } => format!("event-flood --events {events}"),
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
        Scenario::WrongPassword => "wrong-password".into(),
        Scenario::MissingAcls => "missing-acls".into(),
        Scenario::Governance => "governance".into(),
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
        Scenario::LostPayload => tables::disk(disk_faults::run(plan, DiskFault::Payload).await?),
        Scenario::StaleBackup => tables::disk(disk_faults::run(plan, DiskFault::OldCopy).await?),
        Scenario::CorruptState => tables::disk(disk_faults::run(plan, DiskFault::Tampered).await?),
        Scenario::ClockSkew => vec![("the node said", clock_skew::run(plan).await?)],
        Scenario::SteadyLoad { minutes, rate } => {
            tables::steady_load(&steady_load::run(plan, minutes, rate).await?)
        }
        Scenario::Kafka { kills, events } => tables::kafka(&kafka::run(plan, kills, events).await?),
        Scenario::PausedPublisher { rounds } => {
            tables::paused_publisher(&paused_publisher::run(plan, rounds).await?)
        }
        Scenario::ByzantinePublisher => tables::byzantine_publisher(&byzantine_publisher::run(plan).await?),
        Scenario::CensoringValidator => tables::censoring_validator(&censoring_validator::run(plan).await?),
        Scenario::EventFlood { events } => tables::event_flood(&event_flood::run(plan, events).await?),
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
        Scenario::WrongPassword => vec![("the node said", wrong_password::run(plan).await?)],
        Scenario::MissingAcls => {
            missing_acls::run(plan).await?.into_iter().map(|line| ("a node said", line)).collect()
        }
        Scenario::Governance => governance::run(plan).await?.into_iter().map(|line| ("done", line)).collect(),
    })
}
