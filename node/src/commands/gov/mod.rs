//! `cybermesh gov`: changes parameters, validators, administrators and the protocol version, and
//! handles the files of all motions.

mod change;
mod sign;

use clap::{Args, Subcommand};
use cybermesh_client::ProvenItem;
use cybermesh_operator::motion::headline;
use cybermesh_operator::motion::recent_motions;
use cybermesh_operator::rights::ProvenRights;
use cybermesh_proto::message::SignedGovernance;
use cybermesh_service::Failure;
use cybermesh_service::process::block_on;

use crate::shared::nodes::NodeArgs;
use crate::shared::rights::list_answer;
use crate::terminal::{Answer, Format};

/// Change validators, administrators and parameters, and sign motions.
#[derive(Args)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Change chain parameters, such as rules_max.
    Set(change::Set),
    /// Add, remove or replace validators.
    ///
    /// First create the new validator's home, either with `cluster init --join` or on its own
    /// machine with `cluster card`, `cluster certify` and `cluster install --join`. To replace a
    /// validator, pass --add and --remove together. Run `cybermesh start` on the new node as soon
    /// as the change is applied. The change ends the current epoch.
    Validators(change::Validators),
    /// Replace all administrators.
    Administrators(change::Administrators),
    /// Activate a protocol version. This can't be undone.
    Upgrade(change::Upgrade),
    /// Review a motion's content and signers before you sign it.
    Show(sign::Show),
    /// Sign a motion and submit it once it has enough signatures.
    ///
    /// Signatures are saved before any node is contacted. Exits with code 8 if more administrators
    /// need to sign.
    Sign(sign::Sign),
    /// Submit a motion that was signed offline and wait for its outcome.
    Submit(sign::Submit),
    /// List recently decided motions and their outcomes.
    List(NodeArgs),
}

pub(crate) fn run(arguments: Arguments, _format: Format) -> Result<Answer, Failure> {
    match arguments.command {
        Command::Set(change) => change.run(),
        Command::Validators(change) => change.run(),
        Command::Administrators(change) => change.run(),
        Command::Upgrade(change) => block_on(change.run()),
        Command::Show(show) => show.run(),
        Command::Sign(sign) => sign.run(),
        Command::Submit(submit) => submit.run(),
        Command::List(nodes) => block_on(list(&nodes)),
    }
}

async fn list(nodes: &NodeArgs) -> Result<Answer, Failure> {
    ProvenRights::read(&nodes.find()?, motions_table).await
}

async fn motions_table(mut rights: ProvenRights) -> Result<Answer, Failure> {
    let (_, administrators) = rights.client.administrators().await?;
    let mut motions = Vec::new();
    for id in recent_motions(&mut rights.client, &rights.decision).await? {
        motions.push(rights.client.item(id, 0).await?);
    }

    // Pruned motions have no height and come first.
    motions.sort_by_key(|motion| motion.as_ref().map(|motion| motion.verified.height));
    let lines: Vec<_> = motions.into_iter().map(line).collect::<Result<_, _>>()?;

    let threshold = format!(
        "{} of {}",
        administrators.threshold,
        administrators.keys.len()
    );
    let summary = format!(
        "{threshold} administrators must sign; recent transactions: {}",
        lines.len()
    );
    let columns = ["height", "changes", "outcome", "signed by", "reason", "id"];
    Ok(list_answer(&rights, summary).table("transactions", &columns, lines))
}

fn line(motion: Option<ProvenItem>) -> Result<Vec<String>, Failure> {
    let Some(motion) = motion else {
        return Ok(vec!["–".into(), "no longer stored on this node".into()]);
    };
    let signed = SignedGovernance::decode(motion.item.bytes())
        .map_err(|refusal| Failure::failed_check("cannot decode a decided motion", refusal))?;

    Ok(vec![
        motion.verified.height.to_string(),
        headline(&signed),
        motion.verified.outcome.to_string(),
        signed.signers().len().to_string(),
        signed.transaction().reason.clone(),
        motion.id.to_string(),
    ])
}
