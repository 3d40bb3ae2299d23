//! Reads the proven state rows that several commands need: scores, registered keys and streams.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use cybermesh_client::{Client, ClientError, next_seq};
use cybermesh_executor::parameters::Parameters;
use cybermesh_executor::rows::{KeyRow, ProducerId, RuleRow, Space, keys};
use cybermesh_executor::score::{ReviewStatus as FindingVerdict, ScoreRow};
use cybermesh_executor::subject::Subject;
use cybermesh_keys::{KeySet, Signer as _};
use cybermesh_proto::Kid;
use cybermesh_proto::access::{ADMINISTRATOR, ALL_TENANTS};
use cybermesh_proto::consensus::Decision;
use cybermesh_service::Failure;

pub(super) use cybermesh_client::read_row as read;

use super::nodes::as_of;
use crate::produce::Producer;

/// Fails if the client lacks the permission `audit` for all tenants. A node refuses a single row to such a client,
/// whereas a range would only be empty. The caller's own requests report every other error.
pub(super) async fn require_audit(client: &mut Client) -> Result<(), ClientError> {
    match client.row(keys::by_name(Space::Roles, ADMINISTRATOR), 0).await {
        Err(error) if error.is_denial() => Err(error),
        _ => Ok(()),
    }
}

/// The proven owners of the keys that a command has met.
#[derive(Default)]
pub(super) struct Owners(BTreeMap<Kid, String>);

impl Owners {
    /// Reads the owners of the keys that have requested these rules.
    pub(super) async fn of<'a>(
        client: &mut Client,
        rules: impl IntoIterator<Item = &'a RuleRow>,
    ) -> Result<Self, Failure> {
        let mut owners = Self::default();
        for kid in rules.into_iter().filter_map(|rule| rule.by) {
            owners.read(client, kid).await?;
        }
        Ok(owners)
    }

    /// Returns the owner of a key, and asks the node only once for each key.
    pub(super) async fn read(&mut self, client: &mut Client, kid: Kid) -> Result<String, Failure> {
        if !self.0.contains_key(&kid)
            && let Some(value) = client.row(keys::by_kid(Space::Keys, &kid), 0).await?.proof.value
        {
            self.0.insert(kid, read::<KeyRow>(value.as_slice())?.subject.to_string());
        }
        Ok(self.name(kid))
    }

    /// Returns the owner of a key that has been read, or else the beginning of the key's id.
    pub(super) fn name(&self, kid: Kid) -> String {
        self.0.get(&kid).cloned().unwrap_or_else(|| format!("key {:.16}", kid.to_string()))
    }
}

/// The proven score row of a subject, with the parameters and block time needed to evaluate it.
pub(super) struct Score {
    /// The tenant, or `*` for the joint score.
    pub(super) scope: String,
    /// The row, which is empty if the state has none.
    pub(super) record: ScoreRow,
    pub(super) parameters: Parameters,
    pub(super) now_ms: u64,
    pub(super) as_of: String,
}

impl Score {
    /// Returns the score at block time, in basis points.
    pub(super) fn basis_points(&self) -> u16 {
        self.record.score(self.now_ms, self.parameters.half_life_ms)
    }

    /// Returns whether the state has a row for this score.
    pub(super) fn exists(&self) -> bool {
        !self.record.contributions.is_empty()
    }

    /// Returns whether new findings go to this score, which depends on the parameter `shared_findings`.
    pub(super) fn is_in_use(&self) -> bool {
        (self.scope == ALL_TENANTS) == (self.parameters.shared_findings != 0)
    }
}

/// Reads the parameters at `height`; 0 means the newest certified height.
pub(super) async fn parameters(client: &mut Client, height: u64) -> Result<(Decision, Parameters), Failure> {
    let row = client.row(keys::single(Space::Parameters), height).await?;
    let parameters = row.proof.value.map(|value| read::<Parameters>(value.as_slice())).transpose()?;
    Ok((row.decision, parameters.unwrap_or_default()))
}

/// Reads the joint score of `subject` and the score of `tenant`, or of every tenant, at one height. The list leaves
/// out the scores that the client may not read. The scores in use come first, and among them the highest.
pub(super) async fn scores(
    client: &mut Client,
    subject: &Subject,
    tenant: Option<&str>,
    height: u64,
) -> Result<Vec<Score>, Failure> {
    let (decision, parameters) = parameters(client, height).await?;
    let height = decision.height.get();
    let now_ms = decision.time_us.get() / 1000;
    let mut scopes = match tenant {
        Some(tenant) => BTreeSet::from([tenant.to_owned()]),
        None => BTreeSet::from_iter(client.tenants(height).await?.1),
    };
    scopes.insert(ALL_TENANTS.to_owned());
    let mut scores = Vec::new();
    for scope in scopes {
        let row = match client.row(keys::score(&scope, subject), height).await {
            Err(error) if error.is_denial() => continue,
            row => row?,
        };
        let record = row.proof.value.map(|value| read::<ScoreRow>(value.as_slice())).transpose()?;
        let record = record.unwrap_or_default();
        scores.push(Score { scope, record, parameters, now_ms, as_of: as_of(&decision) });
    }
    scores.sort_by_key(|score| Reverse((score.is_in_use(), score.exists(), score.basis_points())));
    Ok(scores)
}

/// Formats basis points as the console does: `96.3 %`, `45 %`. The function rounds down, so that a score below a
/// threshold never looks equal to it.
pub(super) fn format_bp(basis_points: impl Into<u64>) -> String {
    let permille = basis_points.into() / 10;
    match permille % 10 {
        0 => format!("{} %", permille / 10),
        tenths => format!("{}.{tenths} %", permille / 10),
    }
}

/// Returns the label of a verdict for tables.
pub(super) const fn verdict_label(verdict: FindingVerdict) -> &'static str {
    match verdict {
        FindingVerdict::None => "none",
        FindingVerdict::Confirmed => "confirmed",
        FindingVerdict::Refuted => "refuted",
        FindingVerdict::FalsePositive => "false positive",
    }
}

/// Builds a producer for the keys from `file`. The tenant and the next sequence number of `stream` come from
/// the chain.
pub(super) async fn registered(
    client: &mut Client,
    key_set: KeySet,
    file: &Path,
    stream: u32,
) -> Result<Producer, Failure> {
    let tenant = tenant_of_key(client, &key_set, file).await?;
    let seq = next_seq(client, ProducerId { tenant: &tenant, kid: key_set.key_list().kid() }, stream).await?;
    let network = client.light_client().genesis().genesis().network.as_str();
    Ok(Producer { seq, ..Producer::new(key_set, network, &tenant) })
}

/// Returns the tenant for which the keys from `file` are registered.
pub(super) async fn tenant_of_key(
    client: &mut Client,
    key_set: &KeySet,
    file: &Path,
) -> Result<String, Failure> {
    let row = client.row(keys::by_kid(Space::Keys, &key_set.key_list().kid()), 0).await?;
    let Some(row) = row.proof.value else {
        let what = format!("the key in {} is not registered", file.display());
        return Err(Failure::usage(what, "register the key with `cybermesh gov propose register-key`"));
    };
    Ok(read::<KeyRow>(row.as_slice())?.tenant.to_string())
}

#[cfg(test)]
mod tests {
    use super::format_bp;

    #[test]
    fn scores_round_down_to_one_decimal() {
        assert_eq!(
            [0_u16, 4500, 7999, 9639, 10_000].map(format_bp),
            ["0 %", "45 %", "79.9 %", "96.3 %", "100 %"]
        );
    }
}
