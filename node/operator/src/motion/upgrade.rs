//! Checks a protocol version before administrators sign its activation.

use cybermesh_answers::plural;
use cybermesh_client::{Client, read_row};
use cybermesh_model::rows::{Reported, Space, keys};
use cybermesh_proto::message::pb::control::v1::Upgrade;
use cybermesh_proto::{Code, Refusal, Supported};
use cybermesh_service::Failure;

use super::rejected;

/// Compares the version with the validators' reports, and with the binaries that run now, which
/// may not have reported yet. The result says how many faults the chain will tolerate.
pub async fn check_upgrade(client: &mut Client, upgrade: &Upgrade) -> Result<String, Failure> {
    let (decision, rows) = client
        .all_rows(keys::below(Space::Reported, None), 0)
        .await?;
    client.follow_past(&decision).await?;
    let version = upgrade.version;
    let active = decision.next_protocol_version;
    if version <= active {
        let what = format!("protocol version {active} is active already");
        let refusal = Refusal::new(
            Code::GovernanceUpgradeOld,
            "only a higher version can follow",
        );
        return Err(rejected(what, refusal));
    }

    // The reports are proven. The versions that run now come from this node and are not
    // verified, so they can count against a validator, but never replace its report.
    let (status, _) = client.status().await?;
    let peers = client.peers().await?;
    let set = &client.light_client().committee().set;

    let mut lacking = Vec::new();
    let mut unreachable = Vec::new();
    for validator in set.iter() {
        let key = keys::by_validator(Space::Reported, validator);
        let reported = match rows.get(&key) {
            Some(value) => Some(read_row::<Reported>(value)?.supported),
            None => None,
        };
        let running = match peers.iter().find(|peer| peer.key == validator.libp2p.0) {
            Some(peer) => peer.link.as_ref().map(|link| Supported {
                min: link.protocol_min,
                max: link.protocol_max,
            }),
            // A node lists all validators but itclient.
            None => Some(Supported {
                min: status.protocol_min,
                max: status.protocol_max,
            }),
        };

        let name = &validator.name;
        match (reported, running) {
            (Some(range), _) if !range.contains(version) => {
                lacking.push(format!("{name} (supports {range})"));
            }
            (_, Some(range)) if !range.contains(version) => {
                lacking.push(format!("{name} (now only {range})"));
            }
            (None, _) => lacking.push(format!("{name} (has not reported)")),
            (Some(_), None) => unreachable.push(format!("{name} (unreachable)")),
            (Some(_), Some(_)) => {}
        }
    }

    let supporting = set.n() - lacking.len();
    let needed = if upgrade.force { set.q() } else { set.n() };
    if supporting < needed {
        let what = format!(
            "these validators lack protocol version {version}: {}",
            lacking.join(", ")
        );
        let note = format!(
            "{supporting} of {} validators support it, and {needed} must",
            set.n()
        );
        return Err(rejected(
            what,
            Refusal::new(Code::GovernanceUpgradeUnsupported, note),
        ));
    }

    let voting = supporting - unreachable.len();
    let margin = match voting.checked_sub(set.q()) {
        Some(spare) => format!(
            "the chain tolerates {}, counting liars",
            plural(spare, "further fault")
        ),
        None => "the chain has no quorum".to_owned(),
    };
    lacking.append(&mut unreachable);
    if lacking.is_empty() {
        return Ok(format!("all validators vote; {margin}"));
    }
    Ok(format!("no vote from {}; {margin}", lacking.join(", ")))
}
