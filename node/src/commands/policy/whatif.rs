//! `cybermesh policy whatif`: replays verified heights with the present policies and with the
//! policy of a file.

use std::path::PathBuf;
use std::time::Instant;

use clap::Args;
use cybermesh_answers::{Error, State, plural};
use cybermesh_client::{Cluster, Detail, ReadHeights as _, SourceError, require_audit};
use cybermesh_model::chain::Chain;
use cybermesh_model::rows::{Space, keys};
use cybermesh_policy::whatif::{History, Limits, Present, Run, Tally, Target, WhatIf, WhatIfError};
use cybermesh_proto::consensus::Decision;
use cybermesh_proto::wire::Text;
use cybermesh_proto::{Code, Digest, Height, Kid, Refusal};
use cybermesh_service::Failure;
use cybermesh_service::time::{format_duration, parse_time};
use serde_json::{Value, json};

use crate::shared::nodes::{NodeArgs, as_of};
use crate::shared::person::PersonsArg;
use crate::shared::policy_file::translated_policy;
use crate::terminal::{Answer, Format, progress};

/// Both runs together keep at most 2 million rows, which suffice for about a million subjects.
const ENTRIES_MAX: usize = 2_000_000;
/// The JSON has the first 100,000 changes of rules of each run, which take about 50 MB.
const RULES_MAX: usize = 100_000;
const COLUMNS: [&str; 6] = [
    "subject",
    "scope",
    "blocks",
    "blocked for",
    "pending",
    "false positives",
];

#[derive(Args)]
pub(super) struct Arguments {
    /// The policy file, a preset such as sshd, or `-` for stdin.
    file: PathBuf,
    /// Start the replay at this age or time.
    ///
    /// Accepts an age such as 2h or a timestamp such as 2026-11-21T12:00:00Z.
    #[arg(long, value_name = "TIME", default_value = "7d", value_parser = parse_time)]
    since: u64,
    /// Start the replay at this height instead of a time.
    #[arg(long, value_name = "HEIGHT", conflicts_with = "since")]
    from_height: Option<u64>,
    /// Maximum number of differing subjects to list.
    #[arg(long, default_value_t = 20)]
    limit: usize,
    #[command(flatten)]
    persons: PersonsArg,
    #[command(flatten)]
    nodes: NodeArgs,
}

pub(super) async fn run(arguments: &Arguments, format: Format) -> Result<Answer, Failure> {
    let policy = translated_policy(&arguments.file, &arguments.persons)?;
    let cluster = arguments.nodes.find()?;
    let read = cluster.read(async |mut client| {
        require_audit(&mut client).await.map_err(|error| {
            let remedy = "use a credential with the role auditor for `*`: only whole blocks prove that no event is missing";
            Failure::from(error).with_remedy(remedy)
        })?;
        let tenant = policy.id.tenant.as_str();
        client.read(|state| state.tenants(Space::Policies, Some(tenant))).await?;
        Ok(Chain::new(client.light_client().genesis()))
    });
    let chain = read.await?;
    let (last, present) = cluster.state(present).await?;
    let headline = format!(
        "the present policies → with {} {}",
        policy.id, policy.version
    );
    let limits = Limits {
        entries: ENTRIES_MAX,
        rules: if format == Format::Json { RULES_MAX } else { 0 },
    };
    let mut whatif =
        WhatIf::new(&chain, &cybermesh_keys::Fast, &present, policy, limits).map_err(failure)?;

    let (from, since_ms) = match arguments.from_height {
        Some(height) => (height.max(1), 0),
        None => (
            after_early_heights(&cluster, arguments.since, last.height.get()).await?,
            arguments.since,
        ),
    };
    let started = Instant::now();
    let answer = replay(&mut whatif, &cluster, Height::new(from), since_ms, &last).await?;

    let rate = (whatif.events as f64 / started.elapsed().as_secs_f64()) as u64;
    let migrated = format!("{} with labels that an operator signed", whatif.migrated);
    let answer = answer
        .with_headline(headline)
        .field_as("to", as_of(&last), last.height.get())
        .field_as("events", whatif.events.to_string(), whatif.events)
        .field_as("migrated", migrated, whatif.migrated)
        .field_as("events/s", rate.to_string(), rate)
        .field(
            "note",
            "both runs start from empty scores, and use today's parameters",
        );
    Ok(report(answer, &whatif, arguments.limit))
}

/// Reads the parameters and the keys at the height of the policies.
fn present(state: &mut State<'_>) -> Result<(Decision, Present), Error> {
    let proven = state.all_policies(None)?;
    if !proven.as_of.all_tenants {
        let note = "the node withholds the policies of a tenant, so the comparison would be wrong";
        return Err(Refusal::new(Code::ApiNotFound, note).into());
    }

    let mut present = Present {
        parameters: state.parameters()?,
        ..Present::default()
    };
    let mut registry = keys::whole(keys::single(Space::Keys));
    while let Some((key, row)) = state.next(&mut registry)? {
        present.keys.extend(
            Digest::from_slice(keys::name_of(&key))
                .map(Kid)
                .zip(Some(row)),
        );
    }
    present.policies.extend(
        proven
            .rows
            .into_iter()
            .filter_map(|(name, row)| Some((Text::new(&name)?, row))),
    );
    Ok((state.decision.clone(), present))
}

/// Returns the height after the newest one that is proven to be older than `since_ms`. Pruned
/// heights prove nothing.
async fn after_early_heights(cluster: &Cluster, since_ms: u64, last: u64) -> Result<u64, Failure> {
    let mut found = 1;
    let mut low = 1;
    let mut high = last;

    while low <= high {
        let middle = low.midpoint(high);
        match cluster
            .read(async |mut client| Ok(client.block(middle, 0, 0).await?.decision))
            .await
        {
            Ok(decision) if decision.time_us.ms() >= since_ms => high = middle - 1,
            Ok(_) => {
                low = middle + 1;
                found = low;
            }
            Err(failure) if failure.refusal_code() == Some(Code::ApiPruned) => low = middle + 1,
            Err(failure) => return Err(failure),
        }
    }
    Ok(found)
}

/// Replays the heights from `next` to `last` that are not older than `since_ms`. The answer says
/// where it began.
async fn replay(
    whatif: &mut WhatIf<'_>,
    cluster: &Cluster,
    mut next: Height,
    since_ms: u64,
    last: &Decision,
) -> Result<Answer, Failure> {
    let mut source = cluster.beginning_at(None).follow("whatif", Detail::Items);
    let mut answer = None;
    let mut is_cut = false;

    while next <= last.height {
        let heights = match source.read(next).await {
            Err(SourceError::Pruned { oldest }) if answer.is_none() => {
                next = oldest;
                is_cut = true;
                continue;
            }
            Err(error) => {
                return Err(Failure::unhealthy(
                    error.to_string(),
                    "run the command again",
                ));
            }
            Ok(heights) => heights,
        };

        for height in heights
            .into_iter()
            .take_while(|height| height.decision.height <= last.height)
        {
            let decision = &height.decision;
            let time_ms = height.decision.time_us.ms();
            next = decision.height.next();
            if time_ms < since_ms {
                is_cut = false;
                continue;
            }

            answer.get_or_insert_with(|| {
                let warning = if is_cut {
                    "; warning: the nodes have pruned the earlier heights"
                } else {
                    ""
                };
                let from = format!("{}{warning}", as_of(decision));
                Answer::empty()
                    .field_as("from", from, decision.height.get())
                    .json_field("pruned", is_cut)
            });
            let items = height
                .contents
                .map(|contents| contents.items)
                .unwrap_or_default();
            whatif.block(decision, &items).map_err(failure)?;
        }
        progress::say(format!(
            "height {next} of {}: {}",
            last.height,
            plural(whatif.events, "event")
        ));
    }

    let what = format!("the period has no height; the newest is {}", as_of(last));
    answer.ok_or_else(|| Failure::not_found(what).with_remedy("choose an earlier beginning"))
}

fn failure(error: WhatIfError) -> Failure {
    let remedy = match error {
        WhatIfError::Candidate(_) => {
            "change the file, or the policies that `cybermesh policy list` shows"
        }
        WhatIfError::TooLarge(_) => "choose a shorter period with --since",
        WhatIfError::Event(refusal) => {
            return Failure::failed_check("cannot replay the period", refusal);
        }
        WhatIfError::Executor(_) => "use the same version of cybermesh as the nodes",
    };
    Failure::usage(error.to_string(), remedy)
}

/// The numbers of blocks, rules or events that the candidate policy adds and removes.
#[derive(Default)]
struct Change {
    added: u64,
    removed: u64,
}

impl Change {
    fn text(&self, noun: &str) -> String {
        format!(
            "+{}, −{}",
            plural(self.added, noun),
            plural(self.removed, noun)
        )
    }

    fn json(&self) -> Value {
        json!({ "added": self.added, "removed": self.removed })
    }
}

/// Adds the differences between the two runs. The table has at most `limit` subjects, but the
/// totals cover all.
fn report(answer: Answer, whatif: &WhatIf<'_>, limit: usize) -> Answer {
    let differences = whatif.differences();
    let mut blocks = Change::default();
    let mut pending = Change::default();
    let mut false_positive_blocks = 0;
    for (
        _,
        History {
            runs: [present, candidate],
            false_positives,
        },
    ) in &differences
    {
        let new_blocks = candidate.blocks_beyond(present);
        blocks.added += new_blocks;
        blocks.removed += present.blocks_beyond(candidate);
        pending.added += candidate.pending.saturating_sub(present.pending);
        pending.removed += present.pending.saturating_sub(candidate.pending);

        // One finding that was judged a false positive makes all new blocks of its subject count.
        if !false_positives.is_empty() {
            false_positive_blocks += new_blocks;
        }
    }

    let [present, candidate] = &whatif.runs;
    let denied = Change {
        added: candidate.denied_alone,
        removed: present.denied_alone,
    };
    let rows: Vec<_> = differences
        .iter()
        .take(limit)
        .map(|(target, history)| subject_line(target, history))
        .collect();
    let differing = format!(
        "{}, {} listed",
        plural(differences.len(), "subject"),
        rows.len()
    );

    let verb = if false_positive_blocks == 1 {
        "hits a judged false positive"
    } else {
        "hit judged false positives"
    };
    let summary = format!(
        "{}; {} {verb}",
        blocks.text("block"),
        plural(false_positive_blocks, "new block")
    );
    answer
        .text_field("rejected", denied.text("event"))
        .json_field("denied", denied.json())
        .field_as("proposed", pending.text("rule"), pending.json())
        .field_as("differing", differing, differences.len())
        .table("subjects", &COLUMNS, rows)
        .json_field("blocks", blocks.json())
        .json_field("false_positive_blocks", false_positive_blocks)
        .json_field("present", rules_json(present))
        .json_field("candidate", rules_json(candidate))
        .with_summary(summary)
}

/// Returns the cells for [`COLUMNS`]. Each figure reads "present → candidate".
fn subject_line([scope, kind, value]: &Target, history: &History) -> Vec<String> {
    let [present, candidate] = &history.runs;
    vec![
        format!("{kind} {value}"),
        scope.clone(),
        format!("{} → {}", present.blocks, candidate.blocks),
        format!("{} → {}", blocked_time(present), blocked_time(candidate)),
        format!("{} → {}", present.pending, candidate.pending),
        history.false_positives.len().to_string(),
    ]
}

fn blocked_time(tally: &Tally) -> String {
    if tally.blocks == 0 {
        "–".into()
    } else {
        format_duration(tally.blocked_ms)
    }
}

/// Lists a run's changes of rules. The list is incomplete if the run had more than [`RULES_MAX`].
fn rules_json(run: &Run<'_>) -> Value {
    let rules: Vec<_> = run
        .rules
        .iter()
        .cloned()
        .map(cybermesh_api::pb::Rule::from)
        .collect();
    json!({ "rules": rules, "complete": rules.len() == run.changes })
}
