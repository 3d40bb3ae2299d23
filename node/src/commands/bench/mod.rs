//! `cybermesh bench`: measures the throughput and latency of a running cluster.

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::Args;
use clap::builder::RangedU64ValueParser;
use cybermesh_client::{AGE_MS_MAX, Client, Cluster, Endpoint, behind};
use cybermesh_local::bench::{Bench, BenchRound, Load, Stats, Usage, highest, round};
use cybermesh_local::produce::{BENCH_STREAM, Producer, registered};
use cybermesh_service::process::block_on;
use cybermesh_service::{Exit, Failure};
use hdrhistogram::Histogram;

use crate::shared::nodes::{BrokerArgs, NodeArgs};
use crate::shared::passphrase::PassphraseFile;
use crate::terminal::{Answer, Format, progress};

/// The result mentions a wait for a full bundle from 250 ms on, a quarter of the latency that
/// counts as sustained.
const FILL_NOTED_MS: u64 = 250;

/// Measure the throughput and latency of the cluster.
#[derive(Args)]
pub(crate) struct Arguments {
    /// Key files of registered producers, or directories containing them.
    ///
    /// Defaults to the cluster's `producers` directory. To include the cost of bans, use keys in
    /// the `anomalies` group, such as the `detector` key from `cybermesh dev`.
    #[arg(long, num_args = 1..)]
    keys: Vec<PathBuf>,
    /// Maximum number of producers to use.
    #[arg(long, default_value_t = 100, value_parser = RangedU64ValueParser::<usize>::new().range(1..))]
    producers: usize,
    #[command(flatten)]
    load: Load,
    /// Find the highest rate at which the cluster applies all events and certifies 99% within a
    /// second.
    #[arg(long, conflicts_with = "backlog")]
    highest: bool,
    /// Send plain JSON to this gateway topic instead of signed bundles.
    ///
    /// The gateway must be running and use the same field mapping as the Compose gateway, which
    /// reads `ai.anomalies.json`.
    #[arg(long, value_name = "TOPIC", conflicts_with_all = ["keys", "bundle"])]
    json_topic: Option<String>,
    #[command(flatten)]
    passphrase: PassphraseFile,
    #[command(flatten)]
    nodes: NodeArgs,
    #[command(flatten)]
    brokers: BrokerArgs,
}

pub(crate) fn run(arguments: Arguments, _format: Format) -> Result<Answer, Failure> {
    let Arguments {
        load,
        highest: searches,
        ..
    } = arguments;

    block_on(async {
        let bench = &mut connect(&arguments).await?;
        let rounds = if searches {
            highest(bench, load, show_round).await?
        } else {
            vec![round(bench, load).await?]
        };

        let gathered = load
            .bundle
            .unwrap_or(1)
            .saturating_sub(1)
            .saturating_mul(bench.producers.len() as u64);
        let fill_ms = gathered.saturating_mul(1000) / load.rate;
        let note = format!(
            "at {} events/s, the latency includes up to {fill_ms} ms in which a bundle fills",
            load.rate
        );
        let is_noted = fill_ms >= FILL_NOTED_MS && load.backlog.is_none();
        Ok(answer(&rounds, searches)
            .optional("note", is_noted.then_some(note))
            .optional("without", unused_nodes(bench)))
    })
}

/// Names the nodes that were down or behind at the start, or have failed since.
fn unused_nodes(bench: &Bench) -> Option<String> {
    let names = bench.cluster.nodes().iter().map(|node| node.name.as_str());
    let unused: Vec<_> = names
        .filter(|name| bench.clients.iter().all(|client| client.name() != *name))
        .collect();
    (!unused.is_empty()).then(|| unused.join(", "))
}

async fn connect(arguments: &Arguments) -> Result<Bench, Failure> {
    let json_topic = arguments.json_topic.clone();
    let uses_kafka = arguments.brokers.are_named() || json_topic.is_some();
    if arguments.load.backlog.is_some() && !uses_kafka {
        return Err(Failure::usage(
            "--backlog needs Kafka, because a node refuses what it has no room for",
            "add --broker or --json-topic",
        ));
    }

    let cluster = arguments.nodes.find()?;
    let broker = if uses_kafka {
        Some(arguments.brokers.find(&cluster)?)
    } else {
        None
    };

    let clients = current_nodes(&cluster).await?;
    let producers = if json_topic.is_some() {
        Vec::new()
    } else {
        open_producers(arguments, &cluster).await?
    };
    Ok(Bench {
        cluster,
        clients,
        broker,
        json_topic,
        producers,
    })
}

/// Connects to each node that is up to date. The load then stays on these connections, because a
/// failover would hide the very delays that the command measures.
async fn current_nodes(cluster: &Cluster) -> Result<Vec<Client>, Failure> {
    let newest_ms = cluster.newest_decision().await?.time_us.ms();
    let asked = cluster.ask_each(async |mut client| Ok((client.newest_decision().await?, client)));

    let mut clients = Vec::new();
    for (Endpoint { name, .. }, answer) in cluster.nodes().iter().zip(asked.await) {
        let (decision, client) = match answer {
            Ok(answer) => answer,
            Err(error) => {
                cluster.skip(name, error.into());
                continue;
            }
        };
        match newest_ms.saturating_sub(decision.time_us.ms()) {
            0..=AGE_MS_MAX => clients.push(client),
            lag_ms => cluster.skip(name, behind(name, lag_ms)),
        }
    }
    if clients.is_empty() {
        return Err(Failure::unhealthy(
            "no node takes the load",
            "see `cybermesh status`",
        ));
    }
    Ok(clients)
}

/// Opens the key files, and reads the tenant and next sequence number of each key from the chain.
async fn open_producers(bench: &Arguments, cluster: &Cluster) -> Result<Vec<Producer>, Failure> {
    let paths = if bench.keys.is_empty() {
        vec![cluster.directory.join("producers")]
    } else {
        bench.keys.clone()
    };

    let mut producers = Vec::new();
    for file in files(&paths)?.into_iter().take(bench.producers) {
        let keys = if bench.keys.is_empty() {
            bench
                .passphrase
                .or_of_cluster(&cluster.directory)
                .open(&file)?
        } else {
            bench.passphrase.open(&file)?
        };
        let producer = registered(cluster, keys, &file, BENCH_STREAM).await?;
        producers.push(Producer {
            signature_mode: bench.load.signature_mode,
            ..producer
        });
    }

    if producers.is_empty() {
        return Err(Failure::usage(
            "no key files found",
            "pass the key files or their directory with --keys",
        ));
    }
    Ok(producers)
}

/// Expands each directory in `paths` to its `.key` files, sorted by name.
fn files(paths: &[PathBuf]) -> Result<Vec<PathBuf>, Failure> {
    let mut files = Vec::new();
    for path in paths {
        if !path.is_dir() {
            files.push(path.clone());
            continue;
        }
        let entries = std::fs::read_dir(path).map_err(|error| Failure::file(path, &error))?;
        let mut found: Vec<_> = entries
            .filter_map(Result::ok)
            .map(|entry| entry.path())
            .collect();
        found.retain(|file| file.extension().is_some_and(|extension| extension == "key"));
        found.sort();
        files.extend(found);
    }
    Ok(files)
}

fn show_round(round: &BenchRound) {
    let verdict = if round.is_sustained() {
        "sustained".into()
    } else {
        shortfall(&round.stats)
    };
    progress::suspend(|| eprintln!("{} events/s: {verdict}", round.load.rate));
}

/// Says why a round was not sustained.
fn shortfall(stats: &Stats) -> String {
    let sent = stats.sent;
    if !stats.failed_nodes.is_empty() {
        return format!(
            "{} failed, so only {} of {sent} events were certified; the next round uses the other nodes",
            stats.failed_nodes.join(" and "),
            stats.certified.len()
        );
    }
    if stats.answered() == 0 {
        return "no event got an outcome; check the nodes, and the bridge or gateway that reads the topic"
            .into();
    }

    let others = stats
        .by_code
        .iter()
        .filter(|(code, _)| !code.starts_with("event.applied"));
    if let Some((code, count)) = others.max_by_key(|(_, count)| **count) {
        return format!("{count} of {sent} events ended with {code}");
    }
    if stats.certified.len() < sent {
        return format!(
            "the cluster did not keep up: it certified {} of {sent} events",
            stats.certified.len()
        );
    }
    let p99_ms = stats.certified.value_at_quantile(0.99) / 1000;
    format!("the cluster did not keep up: the p99 is {p99_ms} ms, above one second")
}

fn answer(rounds: &[BenchRound], searched: bool) -> Answer {
    let best = rounds
        .iter()
        .filter(|round| round.is_sustained())
        .max_by_key(|round| round.load.rate);
    let headline = match (best, searched) {
        (Some(best), true) => format!("highest sustained rate: {} events/s", best.load.rate),
        (Some(best), false) => match best.load.backlog {
            Some(events) => format!("{} events/s from a backlog of {events}", best.rate()),
            None => format!(
                "{} events/s sustained for {} s",
                best.rate(),
                best.load.seconds
            ),
        },
        (None, _) => rounds
            .last()
            .map(|round| shortfall(&round.stats))
            .unwrap_or_default(),
    };

    let columns = [
        "events/s",
        "sent",
        "applied",
        "not applied",
        "no outcome",
        "decided p50 ms",
        "decided p99",
        "decided p99.9",
        "certified p50 ms",
        "certified p99",
        "certified p99.9",
        "events/block",
        "blocks/s",
        "µs/event and node",
        "own µs/event",
        "of ceiling",
    ];

    let is_informative =
        |round: &BenchRound| round.stats.answered() > 0 && round.stats.failed_nodes.is_empty();
    let has_outcomes = rounds.iter().any(is_informative);
    let next = "`cybermesh bench --highest` finds the highest rate";
    let mut answer =
        Answer::new(headline).optional("next", (has_outcomes && !searched).then_some(next));
    if let Some(round) = best.or(rounds.last()) {
        answer = costs(answer, round);
    }
    let answer = answer.table("rounds", &columns, rounds.iter().map(line).collect());

    let mut others = Vec::new();
    for round in rounds {
        let codes = round
            .stats
            .by_code
            .iter()
            .filter(|(code, _)| **code != "event.applied");
        others.extend(codes.map(|(code, count)| {
            vec![round.rate().to_string(), (*code).into(), count.to_string()]
        }));
    }
    let answer = answer.table("other outcomes", &["events/s", "code", "events"], others);
    if best.is_some() {
        answer
    } else {
        answer.with_exit(Exit::Unhealthy)
    }
}

/// Adds the CPU time of a round by process and thread, the bytes of each node, and the cost of
/// signature verification alone.
fn costs(answer: Answer, round: &BenchRound) -> Answer {
    let events = round.stats.applied().max(1);
    let BenchRound {
        nodes,
        own_us,
        signature_ns,
        ..
    } = round;
    let us = format!(
        "{}.{} µs per event and node",
        signature_ns / 1000,
        signature_ns % 1000 / 100
    );
    let ceiling = round.ceiling();
    let text = ceiling.map_or_else(|| "unknown".into(), |rate| format!("{rate} events/s: {us}"));
    let line = |(name, us): (&str, u64)| vec![name.to_owned(), (us / events).to_string()];
    let mut processes: Vec<_> = nodes
        .iter()
        .map(|(name, used)| process_line(name, used, events))
        .collect();
    processes.push(process_line(
        "this process",
        &Usage {
            us: *own_us,
            ..Usage::default()
        },
        events,
    ));
    let mut threads = BTreeMap::<&str, u64>::new();
    for (name, us) in nodes.iter().flat_map(|(_, used)| &used.threads) {
        *threads.entry(name).or_default() += us / nodes.len() as u64;
    }
    answer
        .field("blocks/s", format!("{:.1}", round.blocks_per_second()))
        .field_as("ceiling by signatures alone", text, ceiling)
        .table(
            "processes",
            &["process", "µs/event", "written B/event", "sent B/event"],
            processes,
        )
        .table(
            "threads",
            &["thread", "µs/event and node"],
            threads.into_iter().map(line).collect(),
        )
}

fn process_line(name: &str, used: &Usage, events: u64) -> Vec<String> {
    let mut line = vec![name.to_owned()];
    for total in [Some(used.us), used.written, used.sent] {
        line.push(total.map_or_else(|| "–".into(), |total| (total / events).to_string()));
    }
    line
}

/// Returns the cells of one round, in the order of the columns in [`answer`].
fn line(round: &BenchRound) -> Vec<String> {
    let stats = &round.stats;
    let applied = stats.applied();
    let answered = stats.answered();
    let not_applied = answered - applied;
    let without_outcome = stats.sent.saturating_sub(answered);

    let counts = [
        round.rate(),
        stats.sent,
        applied,
        not_applied,
        without_outcome,
    ];
    let mut cells: Vec<_> = counts.iter().map(ToString::to_string).collect();
    cells.extend(quantiles(&stats.decided));
    cells.extend(quantiles(&stats.certified));

    let events_per_block = answered / round.blocks.max(1);
    cells.push(events_per_block.to_string());
    cells.push(format!("{:.1}", round.blocks_per_second()));

    // The CPU time is given per applied event: first the mean of the nodes, then this process.
    let nodes_us: u64 = round.nodes.iter().map(|(_, used)| used.us).sum();
    cells.push(match nodes_us.checked_div(round.nodes.len() as u64) {
        Some(mean_us) => (mean_us / applied.max(1)).to_string(),
        None => "unknown".into(),
    });
    cells.push((round.own_us / applied.max(1)).to_string());

    // Only a rate that the cluster has sustained is compared with the ceiling.
    cells.push(match round.ceiling() {
        Some(ceiling @ 1..) if round.is_sustained() => {
            format!("{} %", round.rate() * 100 / ceiling)
        }
        _ => "–".into(),
    });
    cells
}

fn quantiles(histogram: &Histogram<u64>) -> Vec<String> {
    let ms = |us: u64| format!("{}.{:02}", us / 1000, us % 1000 / 10);
    [0.5, 0.99, 0.999]
        .map(|quantile| ms(histogram.value_at_quantile(quantile)))
        .to_vec()
}
