//! `cybermesh gov propose upgrade`: proposes a protocol version, unless the chain would refuse it.

use std::path::PathBuf;

use clap::Args;
use cybermesh_answers::plural;
use cybermesh_client::Client;
use cybermesh_model::rows::{Reported, Space, keys};
use cybermesh_proto::message::pb::control::v1 as pb;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::{Code, Height, Refusal, Supported};
use cybermesh_service::process::block_on;
use cybermesh_service::{Exit, Failure};
use cybermesh_terminal::Answer;

use crate::shared::motion::VALID_HEIGHTS;
use crate::shared::motion::file::{unsigned, write};
use crate::shared::nodes::NodeArgs;
use crate::shared::rows::read;

/// Arguments to activate a protocol version.
#[derive(Args)]
pub(crate) struct Upgrade {
    /// The protocol version. `cybermesh status` shows the versions that each node supports.
    #[arg(value_name = "VERSION")]
    protocol: u32,
    /// Accept a quorum of validators that support the version. The others stop voting until they are upgraded.
    #[arg(long)]
    force: bool,
    /// Reason for the change, shown to the signers and recorded in the audit log.
    #[arg(long)]
    reason: String,
    /// Last height at which the proposal is valid. The default is 500,000 above the current height.
    #[arg(long = "until-height", value_name = "HEIGHT")]
    until: Option<u64>,
    /// Output file for the proposal; `-` is standard output.
    #[arg(long)]
    out: PathBuf,
    #[command(flatten)]
    nodes: NodeArgs,
}

impl Upgrade {
    /// Asks a node, and writes the proposal.
    pub(crate) fn write(&self) -> Result<Answer, Failure> {
        let cluster = self.nodes.find()?;
        let (height, risk) = block_on(cluster.query(async |mut client| self.check(&mut client).await))?;
        let until = self.until.unwrap_or(height.get().saturating_add(VALID_HEIGHTS));
        let action = Action::Upgrade(pb::Upgrade { version: self.protocol, force: self.force });
        Ok(write(&self.out, unsigned(cluster.chain, until, &self.reason, action)?)?.field("afterwards", risk))
    }

    /// Compares the version with the validators' reports, and with the programs that run now, which may not have
    /// reported yet. The result has the height of the reports, and says how many faults the chain will tolerate.
    async fn check(&self, client: &mut Client) -> Result<(Height, String), Failure> {
        let (decision, rows) = client.all_rows(keys::below(Space::Reported, None), 0).await?;
        client.follow_past(&decision).await?;
        let version = self.protocol;
        let active = decision.next_protocol_version;
        if version <= active {
            let what = format!("protocol version {active} is active already");
            return Err(refused(what, Code::GovernanceUpgradeOld, "only a higher version can follow".into()));
        }
        let ((own, _), peers) = (client.status().await?, client.peers().await?);
        let set = &client.light_client().committee().set;
        let mut lacking = Vec::new();
        let mut away = Vec::new();
        for validator in set.iter() {
            let key = keys::by_validator(Space::Reported, validator);
            let value = rows.iter().find(|row| row.key.as_slice() == key).and_then(|row| row.value.as_ref());
            let report = value.map(|value| read::<Reported>(value.as_slice())).transpose()?;
            // A node lists all validators but itself.
            let running = match peers.iter().find(|peer| peer.key == validator.libp2p.0) {
                Some(peer) => peer.link.as_ref().map(|link| (link.protocol_min, link.protocol_max)),
                None => Some((own.protocol_min, own.protocol_max)),
            };
            let name = &validator.name;
            match (running.map(|(min, max)| Supported { min, max }), report.map(|report| report.supported)) {
                (_, Some(range)) if !range.contains(version) => {
                    lacking.push(format!("{name} (supports {range})"))
                }
                (Some(range), _) if !range.contains(version) => {
                    lacking.push(format!("{name} (now only {range})"))
                }
                (_, None) => lacking.push(format!("{name} (has not reported)")),
                (None, _) => away.push(format!("{name} (unreachable)")),
                _ => {}
            }
        }
        let supporting = set.n() - lacking.len();
        let needed = if self.force { set.q() } else { set.n() };
        if supporting < needed {
            let what = format!("these validators lack protocol version {version}: {}", lacking.join(", "));
            let note = format!("{supporting} of {} validators support it, and {needed} must", set.n());
            return Err(refused(what, Code::GovernanceUpgradeUnsupported, note));
        }
        let margin = match (supporting - away.len()).checked_sub(set.q()) {
            Some(spare) => format!("the chain tolerates {}, counting liars", plural(spare, "further fault")),
            None => "the chain has no quorum".to_owned(),
        };
        lacking.append(&mut away);
        let out = if lacking.is_empty() {
            "all validators vote".into()
        } else {
            format!("no vote from {}", lacking.join(", "))
        };
        Ok((decision.height, format!("{out}; {margin}")))
    }
}

fn refused(what: String, code: Code, note: String) -> Failure {
    Failure { exit: Exit::Error, ..Failure::refused(what, Refusal::new(code, note)) }
}
