//! `cybermesh policy list|show|history`: the proven revisions of policies, and what they have done.

use clap::Args;
use cybermesh_client::Client;
use cybermesh_executor::rows::{Activity, Revision, Row as _};
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_service::Failure;
use cybermesh_service::time::utc_from_ms;

use super::proven::{Name, Proven, Tenants};
use crate::cli::nodes::NodeArgs;
use crate::cli::output::{Answer, plural};

#[derive(Args)]
pub(in crate::cli) struct Show {
    /// The policy, such as ssh or acme/ssh.
    #[arg(value_parser = Name::parse)]
    name: Name,
    /// Print this revision, as `rule explain` and `policy history` name it.
    #[arg(long, value_name = "NUMBER")]
    revision: Option<u64>,
    #[command(flatten)]
    nodes: NodeArgs,
}

#[derive(Args)]
pub(in crate::cli) struct History {
    /// List only this policy, such as ssh or acme/ssh.
    #[arg(value_parser = Name::parse)]
    name: Option<Name>,
    /// Number of newest revisions to list.
    #[arg(long, default_value_t = 20)]
    limit: usize,
    #[command(flatten)]
    nodes: NodeArgs,
}

const COLUMNS: [&str; 6] = ["policy", "revision", "version", "mode", "since", "reason"];

fn line(revision: &Revision) -> Vec<String> {
    let Revision { number, mode, at_ms, reason, policy, .. } = revision;
    let since = if *at_ms == 0 { "genesis".into() } else { utc_from_ms(*at_ms) };
    let reason = String::from_utf8_lossy(reason.as_slice()).into_owned();
    vec![policy.id.to_string(), number.to_string(), policy.version.clone(), mode.name().into(), since, reason]
}

pub(super) async fn list(Tenants { tenant, nodes }: &Tenants) -> Result<Answer, Failure> {
    let proven = Proven::query(&nodes.find()?, tenant.as_deref(), async |_, proven| Ok(proven)).await?;
    let lines = Vec::from_iter(proven.current().map(line));
    let noun = if lines.len() == 1 { "policy" } else { "policies" };
    Ok(proven.answer(format!("{} {noun}", lines.len())).table("policies", &COLUMNS, lines))
}

async fn revisions(client: &mut Client, proven: &Proven) -> Result<Vec<Revision>, Failure> {
    let scopes = Vec::from_iter(proven.rows.keys().map(String::as_str));
    client.rows_of(Revision::SPACE, &scopes, &proven.decision).await
}

pub(super) async fn show(Show { name, revision, nodes }: &Show) -> Result<Answer, Failure> {
    let read = async |client: &mut Client, proven: Proven| {
        if let Some(number) = *revision {
            let all = revisions(client, &proven).await?;
            let numbered = all.iter().filter(|revision| revision.number == number);
            return Ok(describe(&proven, name.find(&format!("revision {number} of a policy"), numbered)?));
        }
        let current = name.find("policy", proven.current())?;
        let id = &current.policy.id;
        let tenants = proven.tenants.iter().map(String::as_str);
        let tenants =
            Vec::from_iter(tenants.filter(|name| [name, ALL_TENANTS].contains(&id.tenant.as_str())));
        let mut rows: Vec<Activity> = client.rows_of(Activity::SPACE, &tenants, &proven.decision).await?;
        rows.retain(|row| row.policy == *id);
        Ok(with_activity(describe(&proven, current), current, &rows))
    };
    // A policy of `*` acts in every tenant.
    Proven::query(&nodes.find()?, name.tenant.as_deref().filter(|tenant| *tenant != ALL_TENANTS), read).await
}

fn describe(proven: &Proven, revision: &Revision) -> Answer {
    let answer = proven.answer(format!("the policy {}", revision.policy.id));
    let fields = COLUMNS.into_iter().zip(line(revision)).skip(1);
    let answer = fields.fold(answer, |answer, (name, value)| answer.field(name, value));
    answer.document("text", cybermesh_policy::print(&revision.policy))
}

/// Adds the sums over all tenants. Only the matches start afresh with each revision.
fn with_activity(mut answer: Answer, revision: &Revision, rows: &[Activity]) -> Answer {
    let sum = |number: &dyn Fn(&Activity) -> u64| rows.iter().map(number).fold(0, u64::saturating_add);
    for (name, total) in [
        ("blocks", sum(&|row| row.blocks)),
        ("decided too late", sum(&|row| row.late)),
        ("proposed as too wide", sum(&|row| row.too_wide)),
        ("proposed beyond max_blocks", sum(&|row| row.too_many)),
    ] {
        answer = answer.field_as(name, total.to_string(), total);
    }
    let mut lines = Vec::new();
    for (position, rule) in revision.policy.rules.iter().enumerate() {
        let matches = sum(&|row| match row.matches.get(position) {
            Some(matches) if row.revision == revision.number => *matches,
            _ => 0,
        });
        lines.push(vec![rule.name.to_string(), rule.action.name().into(), matches.to_string()]);
    }
    answer.table("policy rules", &["policy rule", "action", "matches"], lines)
}

pub(super) async fn history(History { name, limit, nodes }: &History) -> Result<Answer, Failure> {
    let read = async |client: &mut Client, proven: Proven| {
        let mut all = revisions(client, &proven).await?;
        all.retain(|revision| name.as_ref().is_none_or(|name| name.matches(&revision.policy.id)));
        all.sort_by_key(|revision| (revision.at_ms, revision.number));
        let mut lines = Vec::new();
        for revision in all.iter().skip(all.len().saturating_sub(*limit)) {
            lines.push([vec![height(client, revision).await?], line(revision)].concat());
        }
        let columns = [&["height"], COLUMNS.as_slice()].concat();
        let headline = format!("{} of {}", lines.len(), plural(all.len(), "revision"));
        Ok(proven.answer(headline).table("revisions", &columns, lines))
    };
    Proven::query(&nodes.find()?, name.as_ref().and_then(|name| name.tenant.as_deref()), read).await
}

/// Returns the height from the transaction's receipt, unless the node has pruned it or the client may not read it.
async fn height(client: &mut Client, revision: &Revision) -> Result<String, Failure> {
    let Some(id) = revision.transaction else { return Ok("0".into()) };
    match client.item(id, 0).await {
        Err(error) if error.is_denial() => Ok("–".into()),
        found => Ok(found?.map_or_else(|| "–".into(), |item| item.verified.height.to_string())),
    }
}
