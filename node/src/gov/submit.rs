//! `cybermesh gov submit|list`: submits signed proposals and lists recent governance transactions.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use cybermesh_client::Client;
use cybermesh_model::rows::{Administrators, Space, decode, keys};
use cybermesh_proto::consensus::ItemKind;
use cybermesh_proto::limits::GOVERNANCE_BYTES_MAX;
use cybermesh_proto::message::SignedGovernance;
use cybermesh_proto::{Code, Digest, ItemId, Refusal};
use cybermesh_service::process::block_on;
use cybermesh_service::{Failure, files};
use cybermesh_terminal::Answer;

use crate::shared::motion::describe::headline;
use crate::shared::nodes::{NodeArgs, as_of};
use crate::shared::outcome::submit_item;
use crate::shared::rows::require_audit;

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Submit a proposal that enough administrators have signed, and wait for its outcome.
    Submit(Submit),
    /// List recent governance transactions and their outcomes.
    List(List),
}

#[derive(Args)]
pub(crate) struct Submit {
    /// The signed proposal file.
    transaction: PathBuf,
    /// Seconds to keep retrying.
    #[arg(long, default_value_t = 60)]
    within: u64,
    #[command(flatten)]
    nodes: NodeArgs,
}

#[derive(Args)]
pub(crate) struct List {
    #[command(flatten)]
    nodes: NodeArgs,
}

pub(crate) fn run(command: &Command) -> Result<Answer, Failure> {
    match command {
        Command::Submit(arguments) => submit(arguments),
        Command::List(arguments) => list(arguments),
    }
}

/// Runs `cybermesh gov submit`.
fn submit(arguments: &Submit) -> Result<Answer, Failure> {
    let bytes = files::read(&arguments.transaction, GOVERNANCE_BYTES_MAX)?;
    submit_item(&arguments.nodes, ItemKind::Governance, bytes, arguments.within, None)
}

/// Lists the administrator threshold and the transactions whose last valid height has not passed.
fn list(arguments: &List) -> Result<Answer, Failure> {
    let cluster = arguments.nodes.find()?;
    block_on(async {
        let mut client = cluster.client().await?;
        require_audit(&mut client).await?;
        let (decision, rows) = client.all_rows(keys::below(Space::Administrators, None), 0).await?;
        let newest = rows.last().and_then(|row| row.value.as_ref());
        let newest = newest.map(|value| decode::<Administrators>(&[], value.as_slice())).transpose();
        let later = |error: cybermesh_model::view::ViewError| {
            Failure::refused(
                "cannot decode a state row; this program may be older than the node",
                Refusal::new(Code::WireVersion, error.to_string()),
            )
        };
        let administrators = newest.map_err(later)?;
        let (_, seen) = client.all_rows(keys::below(Space::Seen, None), decision.height.get()).await?;
        let mut lines = Vec::new();
        for row in &seen {
            // The name has 8 bytes for the last valid height, and then the id.
            let id = keys::name_of(row.key.as_slice()).get(8..).and_then(Digest::from_slice).map(ItemId);
            if let Some(id) = id {
                lines.push(transaction(&mut client, id).await?);
            }
        }
        // The state orders transactions by last valid height, so the command sorts them by decided height.
        // Pruned transactions have no height and come first.
        lines.sort_by_key(|line| line.first().and_then(|height| height.parse::<u64>().ok()));
        let threshold =
            administrators.map_or_else(String::new, |row| format!("{} of {}", row.threshold, row.keys.len()));
        Ok(Answer::new(format!("{threshold} administrators must sign; recent transactions: {}", lines.len()))
            .field("proven", as_of(&decision))
            .field("not proven", format!("{} claims that the list is complete", client.name()))
            .table("transactions", &["height", "changes", "outcome", "signed by", "reason", "id"], lines))
    })
}

async fn transaction(client: &mut Client, id: ItemId) -> Result<Vec<String>, Failure> {
    let Some(found) = client.item(id, 0).await? else {
        return Ok(vec!["–".into(), "no longer stored on this node".into()]);
    };
    let signed = SignedGovernance::decode(found.item.bytes());
    let signed =
        signed.map_err(|refusal| Failure::refused("cannot decode a decided transaction", refusal))?;
    let verified = &found.verified;
    let transaction = signed.transaction();
    Ok(vec![
        verified.height.to_string(),
        headline(&signed),
        verified.outcome.to_string(),
        signed.signers().len().to_string(),
        transaction.reason.clone(),
        id.to_string(),
    ])
}
