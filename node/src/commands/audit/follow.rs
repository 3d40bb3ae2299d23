//! `cybermesh audit follow`: runs one round of the auditor. A timer repeats it, so each failed
//! round fails its unit.

use std::path::PathBuf;

use clap::Args;
use cybermesh_auditor::{Options, Report, WitnessPolicy, follow, read_memory};
use cybermesh_service::Failure;
use cybermesh_service::process::block_on;
use cybermesh_service::time::now_ms;

use crate::shared::nodes::{NodeArgs, as_of};
use crate::terminal::{Answer, progress};

/// Even an idle chain decides blocks, so a newest decision that is an hour old means a frozen
/// chain.
const AGE_MS_MAX: u64 = 3_600_000;

#[derive(Args)]
pub(super) struct Follow {
    /// The auditor's directory, created on the first run.
    dir: PathBuf,
    /// Also store records from now on.
    ///
    /// A height is only stored once all its records have arrived.
    #[arg(long)]
    records: bool,
    /// Accept a partial history with only the records this client can read.
    #[arg(long)]
    part: bool,
    /// Append /NUMBER to a new log key's origin, so that witnesses can start over after a lost key
    /// or a gap.
    #[arg(long, value_name = "NUMBER", hide_short_help = true)]
    origin_suffix: Option<u16>,
    /// Collect cosignatures from the witnesses in this C2SP tlog-policy file.
    #[arg(long, value_name = "POLICY")]
    witnesses: Option<PathBuf>,
    /// Start at the latest height if the earliest ones have been pruned.
    ///
    /// The directory must be empty, and won't prove anything before that height.
    #[arg(long)]
    late: bool,
    /// Trust the epoch changes in this file, written by `proof verify --memory`.
    #[arg(long, value_name = "FILE", hide_short_help = true)]
    memory: Option<PathBuf>,
    #[command(flatten)]
    nodes: NodeArgs,
}

pub(super) fn run(arguments: &Follow) -> Result<Answer, Failure> {
    let cluster = arguments.nodes.find()?;
    let witnesses = match &arguments.witnesses {
        Some(path) => Some(WitnessPolicy::read(path)?),
        None => None,
    };
    let memory = match &arguments.memory {
        Some(path) => Some(read_memory(path, cluster.chain)?),
        None => None,
    };
    let Follow {
        records,
        part,
        origin_suffix,
        late,
        ..
    } = *arguments;
    let options = Options {
        records,
        part,
        origin_suffix,
        late,
        witnesses,
        memory,
    };

    let mut report = block_on(follow(&arguments.dir, &cluster, &options, show_progress))?;

    // The round's own alarm, such as a fork, takes precedence over a stalled chain.
    if report.alarm.is_none()
        && let Some(newest) = &report.top
        && now_ms().abs_diff(newest.time_us.ms()) > AGE_MS_MAX
    {
        let what = "stalled: the newest decision is more than an hour away from this clock";
        report.alarm = Some(Failure::unhealthy(
            what,
            "check the cluster, and this machine's clock",
        ));
    }
    Ok(describe(report))
}

fn show_progress(height: u64, target: u64) {
    progress::say(format!("height {height} of {target}"));
}

fn describe(report: Report) -> Answer {
    let newest = report.top.as_ref();
    let height = newest.map_or(0, |newest| newest.height.get());
    let mut answer = match &report.alarm {
        None => Answer::new(format!(
            "one history from height {} to {height}",
            report.first
        )),
        Some(alarm) => Answer::new(alarm.to_string())
            .optional("code", alarm.refusal_code())
            .field("do", alarm.next_step())
            .with_exit(alarm.exit),
    };

    answer = answer
        .json_field("height", height)
        .optional("newest", newest.map(as_of));
    if let Some((kept, made)) = report.records {
        answer = answer.field("records", describe_records(kept, made));
    }
    if !report.cosigned.is_empty() {
        answer = answer.field("cosigned by", report.cosigned.join(", "));
    }

    let problems = report
        .problems
        .into_iter()
        .map(|problem| vec![problem])
        .collect();
    answer
        .field("origin", report.origin)
        .field("verifier key", report.verifier_key)
        .table("problems", &["problem"], problems)
}

fn describe_records(kept: u64, made: u64) -> String {
    let rest = if kept < made {
        ", the rest is beyond this client's tenant, clearance or types"
    } else {
        ""
    };
    format!(
        "{kept} of {made} new ones checked and kept{rest}; only `proof verify --records` rereads older ones"
    )
}
