//! The options that open an operator's session, and the report about a command.

use std::path::PathBuf;

use cybermesh_client::{Cluster, ProvenItem};
use cybermesh_keys::KeySet;
use cybermesh_operator::{Session, Urgency};
use cybermesh_server::home::OPERATOR_KEY;
use cybermesh_service::Failure;

use super::nodes::NodeArgs;
use super::outcome;
use super::passphrase::PassphraseFile;
use crate::terminal::answer::forget_state_age;
use crate::terminal::{Answer, progress};

#[derive(clap::Args)]
pub(crate) struct KeyArgs {
    /// The operator's key file.
    ///
    /// Defaults to `operator.key` next to endpoints.json.
    #[arg(long)]
    pub(crate) key: Option<PathBuf>,
    #[command(flatten)]
    passphrase: PassphraseFile,
}

#[derive(clap::Args)]
pub(crate) struct Operator {
    #[command(flatten)]
    key: KeyArgs,
    /// Seconds to wait for the outcome.
    #[arg(long, default_value_t = 60)]
    within: u64,
    #[command(flatten)]
    nodes: NodeArgs,
}

impl KeyArgs {
    pub(crate) fn file(&self, cluster: &Cluster) -> PathBuf {
        self.key
            .clone()
            .unwrap_or_else(|| cluster.directory.join(OPERATOR_KEY))
    }

    pub(crate) fn open(&self, cluster: &Cluster) -> Result<KeySet, Failure> {
        let file = self.file(cluster);
        if !file.exists() {
            let what = format!("no operator key at {}", file.display());
            let remedy = "pass a registered key with --key; `cybermesh dev` and `cybermesh cluster init --operator` create one";
            return Err(Failure::not_found(what).with_remedy(remedy));
        }
        match self.key {
            Some(_) => self.passphrase.open(&file),
            None => self
                .passphrase
                .or_of_cluster(&cluster.directory)
                .open(&file),
        }
    }
}

impl Operator {
    pub(crate) async fn connect(&self, urgency: Urgency) -> Result<Session, Failure> {
        let cluster = self.nodes.find()?;
        let file = self.key.file(&cluster);
        let keys = self.key.open(&cluster)?;

        outcome::announce(self.within);
        let mut session = Session::open(cluster, keys.into(), &file, self.within, urgency).await?;
        session.on_progress =
            |decided, all| progress::say(format!("{decided} of {all} commands are decided"));
        Ok(session)
    }
}

/// Describes an outcome, under the headline `done` if the event was applied.
pub(crate) fn report(proven: &ProvenItem, done: String) -> Answer {
    forget_state_age();
    let answer = outcome::describe(proven);
    if !proven.verified.outcome.is_applied() {
        return answer;
    }
    answer
        .with_headline(done)
        .field("event id", proven.id.to_string())
}
