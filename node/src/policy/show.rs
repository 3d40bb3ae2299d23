//! `cybermesh policy list|show|history`: the proven revisions of policies, and what they have done.

use clap::Args;
use cybermesh_answers::json::names::mode;
use cybermesh_answers::{Error, State, pb, plural};
use cybermesh_client::Client;
use cybermesh_model::rows::{Activity, Revision, Row};
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_service::Failure;
use cybermesh_terminal::Answer;

use crate::shared::nodes::{NodeArgs, with_proof};
use crate::shared::policies::{Name, Proven, Tenants};

#[derive(Args)]
pub(crate) struct Show {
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
pub(crate) struct History {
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

fn line(pb::Policy { policy, revision, version, mode, since, reason, .. }: &pb::Policy) -> Vec<String> {
    let since = since.map_or("genesis".into(), |since| since.to_string());
    vec![policy.clone(), revision.to_string(), version.clone(), mode::of(*mode).into(), since, reason.clone()]
}

pub(crate) async fn list(Tenants { tenant, nodes }: &Tenants) -> Result<Answer, Failure> {
    let tenant = tenant.clone().unwrap_or_default();
    let list = nodes.find()?.ask(pb::ListPoliciesRequest { tenant, ..Default::default() }).await?;
    let noun = if list.policies.len() == 1 { "policy" } else { "policies" };
    let answer =
        with_proof(Answer::new(format!("{} {noun}", list.policies.len())), list.as_of.as_ref(), None);
    Ok(answer.entries("policies", &COLUMNS, &list.policies, line).of(&list))
}

/// Reads the policies, with further rows of `*` and of each covered tenant.
fn with_rows<R: Row>(state: &mut State<'_>, tenant: Option<&str>) -> Result<(Proven, Vec<R>), Error> {
    let proven = Proven::read(state, tenant)?;
    let mut rows = Vec::new();
    // A policy is active only in tenants.
    for scope in proven.rows.keys().filter(|scope| *scope != ALL_TENANTS || R::SPACE != Activity::SPACE) {
        rows.extend(state.rows(scope)?);
    }
    Ok((proven, rows))
}

pub(crate) async fn show(Show { name, revision, nodes }: &Show) -> Result<Answer, Failure> {
    // A policy of `*` acts in every tenant.
    let tenant = name.tenant.as_deref().filter(|tenant| *tenant != ALL_TENANTS);
    if let Some(number) = *revision {
        let (proven, all) = nodes.find()?.read(|state| with_rows::<Revision>(state, tenant)).await?;
        let numbered = all.iter().filter(|revision| revision.number == number);
        return Ok(describe(&proven, name.find(&format!("revision {number} of a policy"), numbered)?, None));
    }
    let (proven, mut rows) = nodes.find()?.read(|state| with_rows::<Activity>(state, tenant)).await?;
    let current = name.find("policy", proven.current())?;
    rows.retain(|row| row.policy == current.policy.id);
    Ok(describe(&proven, current, Some(&rows)))
}

/// Describes a revision. Only the present one has figures.
fn describe(proven: &Proven, revision: &Revision, activities: Option<&[Activity]>) -> Answer {
    let policy = pb::Policy::new(revision, activities.unwrap_or_default());
    let mut answer = proven.answer(format!("the policy {}", policy.policy));
    for (name, value) in COLUMNS.into_iter().zip(line(&policy)).skip(1) {
        answer = answer.field(name, value);
    }
    if activities.is_some() {
        let lines = policy
            .clauses
            .iter()
            .map(|clause| vec![clause.name.clone(), clause.action.clone(), clause.matches.to_string()]);
        answer = answer
            .field("blocks", policy.blocks.to_string())
            .field("decided too late", policy.late.to_string())
            .field("proposed as too wide", policy.too_wide.to_string())
            .field("proposed beyond max_blocks", policy.too_many.to_string())
            .table("clauses", &["clause", "action", "matches"], lines.collect());
    }
    answer.of(&policy).document("text", cybermesh_policy::print(&revision.policy))
}

pub(crate) async fn history(History { name, limit, nodes }: &History) -> Result<Answer, Failure> {
    let tenant = name.as_ref().and_then(|name| name.tenant.as_deref());
    let mut client = nodes.find()?.client().await?;
    let (proven, mut all) = client.read(|state| with_rows::<Revision>(state, tenant)).await?;
    all.retain(|revision| name.as_ref().is_none_or(|name| name.matches(&revision.policy.id)));
    all.sort_by_key(|revision| (revision.at_ms, revision.number));

    let mut revisions = Vec::new();
    for revision in all.iter().skip(all.len().saturating_sub(*limit)) {
        let policy = pb::Policy::new(revision, &[]);
        revisions.push(Dated { height: height(&mut client, revision).await?, policy });
    }
    let answer = proven.answer(format!("{} of {}", revisions.len(), plural(all.len(), "revision")));
    let line = |dated: &Dated| {
        [vec![dated.height.map_or("–".into(), |height| height.to_string())], line(&dated.policy)].concat()
    };
    Ok(answer.entries("revisions", &[&["height"], COLUMNS.as_slice()].concat(), &revisions, line))
}

#[derive(serde::Serialize)]
struct Dated {
    height: Option<u64>,
    #[serde(flatten)]
    policy: pb::Policy,
}

/// Returns the height from the transaction's receipt, unless the node has pruned it or the client may not read it.
async fn height(client: &mut Client, revision: &Revision) -> Result<Option<u64>, Failure> {
    let Some(id) = revision.transaction else { return Ok(Some(0)) };
    match client.item(id, 0).await {
        Err(error) if error.is_denial() => Ok(None),
        found => Ok(found?.map(|item| item.verified.height.get())),
    }
}
