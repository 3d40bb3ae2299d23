//! `cybermesh event send|judge`: sends a signed bundle or a verdict, and reports the proven
//! outcomes.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use cybermesh_client::prefix::Prefix;
use cybermesh_client::{Cluster, Sent};
use cybermesh_operator::Urgency;
use cybermesh_operator::Verdict;
use cybermesh_proto::Code;
use cybermesh_proto::consensus::ItemKind;
use cybermesh_proto::event::Bundle;
use cybermesh_proto::limits::ITEM_BYTES_MAX;
use cybermesh_service::process::block_on;
use cybermesh_service::{Exit, Failure, files};

use crate::shared::nodes::NodeArgs;
use crate::shared::operator_session::{Operator, report};
use crate::shared::outcome::{announce, describe, identity, is_applied, without_envelope};
use crate::terminal::Answer;

/// One block decides all new events of a bundle, so a node that lags gets 10 s for the later ones.
const NEIGHBOUR_WAIT_MS: u32 = 10_000;

#[derive(Args)]
pub(super) struct Send {
    /// The signed bundle, or `-` for stdin.
    event: PathBuf,
    /// Seconds to keep retrying.
    #[arg(long, default_value_t = 60)]
    within: u64,
    /// Write the receipt to this file (single-event bundles only).
    #[arg(long)]
    receipt: Option<PathBuf>,
    #[command(flatten)]
    nodes: NodeArgs,
}

#[derive(Args)]
pub(super) struct Judge {
    /// The finding's ID (at least 16 digits) or signed file.
    event: String,
    /// The verdict: confirm, refute or false-positive.
    ///
    /// `confirm` is only recorded. `refute` lifts the rules that cite the finding and removes it
    /// from the score. `false-positive` does the same, and also records that the detector flagged
    /// harmless activity.
    #[arg(value_parser = ["confirm", "refute", "false-positive"], hide_possible_values = true)]
    verdict: String,
    #[command(flatten)]
    operator: Operator,
}

/// Runs `cybermesh event send`.
pub(super) fn send_event(arguments: &Send) -> Result<Answer, Failure> {
    let Send {
        event,
        within,
        receipt,
        nodes,
    } = arguments;
    let bytes = without_envelope(files::read(event, ITEM_BYTES_MAX)?);
    if bytes.starts_with(b"{") {
        let what = format!("{} is JSON, not a signed event", event.display());
        return Err(Failure::usage(
            what,
            "send one line or file from `cybermesh event sign`",
        ));
    }

    let bundle = Bundle::decode(bytes.clone())
        .ok()
        .filter(|bundle| bundle.events().len() > 1);
    if let (Some(bundle), Some(_)) = (&bundle, receipt) {
        let what = format!(
            "--receipt saves one receipt, but the bundle has {} events",
            bundle.events().len()
        );
        return Err(Failure::usage(
            what,
            "leave it out, and run `cybermesh proof save` for each event",
        ));
    }

    let cluster = nodes.find()?;
    announce(*within);
    let Sent {
        proven,
        node,
        attempts,
    } = block_on(cluster.submit(ItemKind::Event, bytes, Duration::from_secs(*within)))?;
    if let Some(bundle) = &bundle {
        return list_outcomes(&cluster, bundle);
    }

    let answer =
        describe(&proven)
            .field("node", node)
            .field_as("attempts", attempts.to_string(), attempts);
    let Some(path) = receipt else {
        return Ok(answer);
    };
    files::create(path, &proven.receipt)?;
    Ok(answer.field("receipt", path.display().to_string()))
}

/// Lists the proven outcomes of a decided bundle.
fn list_outcomes(cluster: &Cluster, bundle: &Bundle) -> Result<Answer, Failure> {
    let count = bundle.events().len();
    block_on(cluster.read(async |mut client| {
        let mut rows = Vec::new();
        let mut applied = 0_usize;
        for signed in bundle.events() {
            let id = signed.id();
            let seq = signed.event().seq;
            let proven = client
                .item(id, NEIGHBOUR_WAIT_MS)
                .await?
                .ok_or_else(|| client.no_outcome(id))?;
            let outcome = proven.verified.outcome;
            let height = proven.verified.height;
            applied += usize::from(is_applied(outcome));
            rows.push(vec![
                seq.to_string(),
                outcome.to_string(),
                height.to_string(),
                id.to_string(),
            ]);
        }

        let answer = Answer::new(format!("applied {applied} of {count} events"));
        let answer = answer.table("events", &["seq", "outcome", "height", "event"], rows);
        Ok(if applied == count {
            answer
        } else {
            answer.with_exit(Exit::Error)
        })
    }))
}

/// Runs `cybermesh event judge`.
pub(super) async fn judge(
    Judge {
        event,
        verdict,
        operator,
    }: &Judge,
) -> Result<Answer, Failure> {
    let prefix = Prefix::parse_long(&identity(event)?.to_string()).map_err(|error| {
        Failure::usage(
            format!("{event} is too short for a verdict"),
            error.to_string(),
        )
    })?;
    let verdict = match verdict.as_str() {
        "confirm" => Verdict::CONFIRM,
        "refute" => Verdict::REFUTE,
        _ => Verdict::FALSE_POSITIVE,
    };

    let mut session = operator.connect(Urgency::Normal).await?;
    let id = session
        .read(async |mut client| prefix.item(&mut client).await)
        .await?;
    let subject = session.subject_of_finding(id).await?;
    let proven = session.decide(verdict.event(&subject, id)).await?;

    let is_idle = proven.verified.outcome == Code::VerdictRecorded;
    let effect = if is_idle {
        "; nothing else changed"
    } else {
        ""
    };
    Ok(report(
        &proven,
        format!("finding {id} is {}{effect}", verdict.words),
    )
    .optional("now", session.summary_after(&subject).await)
    .optional(
        "next",
        (is_idle && verdict != Verdict::CONFIRM).then(|| Code::VerdictRecorded.remedy()),
    ))
}
