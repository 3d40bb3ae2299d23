//! `cybermesh policy list|show|history`: the proven revisions of policies, and what they have done.

use clap::Args;
use cybermesh_answers::json::names::mode;
use cybermesh_answers::{ProvenPolicies, pb, plural};
use cybermesh_client::{Client, ParseError};
use cybermesh_model::policy::PolicyId;
use cybermesh_model::rows::{Activity, Revision};
use cybermesh_operator::lookup::policies_with;
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_service::Failure;

use crate::shared::grant::parse_tenant;
use crate::shared::nodes::{NodeArgs, with_proof};
use crate::terminal::Answer;

/// A policy's name as the user has written it, with or without its tenant.
#[derive(Clone)]
pub(super) struct Name {
    pub(super) tenant: Option<String>,
    name: String,
}

impl Name {
    /// Parses `NAME` or `TENANT/NAME`.
    pub(super) fn parse(text: &str) -> Result<Self, ParseError> {
        match text.split_once('/') {
            Some((tenant, name)) => Ok(Self {
                tenant: Some(parse_tenant(tenant)?),
                name: name.to_owned(),
            }),
            None => Ok(Self {
                tenant: None,
                name: text.to_owned(),
            }),
        }
    }

    fn matches(&self, id: &PolicyId) -> bool {
        id.name.as_str() == self.name
            && self
                .tenant
                .as_deref()
                .is_none_or(|tenant| tenant == id.tenant.as_str())
    }

    /// Returns the only one of these revisions that has the name. `kind` describes them for an
    /// error.
    pub(super) fn find<'r>(
        &self,
        kind: &str,
        revisions: impl Iterator<Item = &'r Revision>,
    ) -> Result<&'r Revision, Failure> {
        match revisions
            .filter(|revision| self.matches(&revision.policy.id))
            .collect::<Vec<_>>()
            .as_slice()
        {
            [only] => Ok(only),
            [] => Err(Failure::not_found(format!("found no {kind} {}", self.name))
                .with_remedy("see `cybermesh policy list` and `cybermesh policy history`")),
            several => {
                let ids: Vec<_> = several
                    .iter()
                    .map(|revision| revision.policy.id.to_string())
                    .collect();
                let what = format!("several tenants have a {kind} {}", self.name);
                Err(Failure::usage(
                    what,
                    format!("write one of {}", ids.join(", ")),
                ))
            }
        }
    }
}

#[derive(Args)]
pub(super) struct List {
    /// Only list policies for this tenant and for `*`.
    ///
    /// Defaults to all tenants you can read.
    #[arg(long, value_parser = parse_tenant)]
    tenant: Option<String>,
    #[command(flatten)]
    nodes: NodeArgs,
}

#[derive(Args)]
pub(super) struct Show {
    /// The policy, such as ssh or acme/ssh.
    #[arg(value_parser = Name::parse)]
    name: Name,
    /// Print this revision, from `rule explain` or `policy history`.
    #[arg(long, value_name = "NUMBER")]
    revision: Option<u64>,
    #[command(flatten)]
    nodes: NodeArgs,
}

#[derive(Args)]
pub(super) struct History {
    /// List only this policy, such as ssh or acme/ssh.
    #[arg(value_parser = Name::parse)]
    name: Option<Name>,
    /// Number of recent revisions to list.
    #[arg(long, default_value_t = 20)]
    limit: usize,
    #[command(flatten)]
    nodes: NodeArgs,
}

const COLUMNS: [&str; 6] = ["policy", "revision", "version", "mode", "since", "reason"];

fn line(
    pb::Policy {
        policy,
        revision,
        version,
        mode,
        since,
        reason,
        ..
    }: &pb::Policy,
) -> Vec<String> {
    let since = since.map_or("genesis".into(), |since| since.to_string());
    vec![
        policy.clone(),
        revision.to_string(),
        version.clone(),
        mode::of(*mode).into(),
        since,
        reason.clone(),
    ]
}

pub(super) async fn list(List { tenant, nodes }: &List) -> Result<Answer, Failure> {
    let tenant = tenant.clone().unwrap_or_default();
    let list = nodes
        .find()?
        .ask(pb::ListPoliciesRequest {
            tenant,
            ..Default::default()
        })
        .await?;
    let noun = if list.policies.len() == 1 {
        "policy"
    } else {
        "policies"
    };
    let answer = with_proof(
        Answer::new(format!("{} {noun}", list.policies.len())),
        list.as_of.as_ref(),
        None,
    );
    Ok(answer
        .entries("policies", &COLUMNS, &list.policies, line)
        .of(&list))
}

pub(super) async fn show(
    Show {
        name,
        revision,
        nodes,
    }: &Show,
) -> Result<Answer, Failure> {
    // A policy of `*` acts in every tenant.
    let tenant = name
        .tenant
        .as_deref()
        .filter(|tenant| *tenant != ALL_TENANTS);
    if let Some(number) = *revision {
        let (proven, all) = nodes
            .find()?
            .state(|state| policies_with::<Revision>(state, tenant))
            .await?;
        let numbered = all.iter().filter(|revision| revision.number == number);
        return Ok(describe(
            &proven,
            name.find(&format!("revision {number} of a policy"), numbered)?,
            None,
        ));
    }

    let (proven, mut rows) = nodes
        .find()?
        .state(|state| policies_with::<Activity>(state, tenant))
        .await?;
    let current = name.find("policy", proven.current())?;
    rows.retain(|row| row.policy == current.policy.id);
    Ok(describe(&proven, current, Some(&rows)))
}

/// Describes a revision. Only the present one has figures.
fn describe(
    proven: &ProvenPolicies,
    revision: &Revision,
    activities: Option<&[Activity]>,
) -> Answer {
    let policy = pb::Policy::new(revision, activities.unwrap_or_default());
    let mut answer = with_proof(
        Answer::new(format!("the policy {}", policy.policy)),
        Some(&proven.as_of),
        None,
    );
    for (name, value) in COLUMNS.into_iter().zip(line(&policy)).skip(1) {
        answer = answer.field(name, value);
    }

    if activities.is_some() {
        let lines = policy.clauses.iter().map(|clause| {
            vec![
                clause.name.clone(),
                clause.action.clone(),
                clause.matches.to_string(),
            ]
        });
        answer = answer
            .field("blocks", policy.blocks.to_string())
            .field("decided too late", policy.late.to_string())
            .field("proposed as too wide", policy.too_wide.to_string())
            .field("proposed beyond max_blocks", policy.too_many.to_string())
            .table("clauses", &["clause", "action", "matches"], lines.collect());
    }
    answer
        .of(&policy)
        .file("text", cybermesh_policy::print(&revision.policy))
}

pub(super) async fn history(arguments: &History) -> Result<Answer, Failure> {
    let cluster = arguments.nodes.find()?;
    cluster.read(|client| revisions(client, arguments)).await
}

async fn revisions(
    mut client: Client,
    History { name, limit, .. }: &History,
) -> Result<Answer, Failure> {
    let tenant = name.as_ref().and_then(|name| name.tenant.as_deref());
    let (proven, mut all) = client
        .read(|state| policies_with::<Revision>(state, tenant))
        .await?;
    all.retain(|revision| {
        name.as_ref()
            .is_none_or(|name| name.matches(&revision.policy.id))
    });
    all.sort_by_key(|revision| (revision.at_ms, revision.number));

    let mut revisions = Vec::new();
    for revision in all.iter().skip(all.len().saturating_sub(*limit)) {
        let policy = pb::Policy::new(revision, &[]);
        revisions.push(Dated {
            height: height(&mut client, revision).await?,
            policy,
        });
    }

    let headline = format!("{} of {}", revisions.len(), plural(all.len(), "revision"));
    let answer = with_proof(Answer::new(headline), Some(&proven.as_of), None);
    let line = |dated: &Dated| {
        [
            vec![dated.height.map_or("–".into(), |height| height.to_string())],
            line(&dated.policy),
        ]
        .concat()
    };
    Ok(answer.entries(
        "revisions",
        &[&["height"], COLUMNS.as_slice()].concat(),
        &revisions,
        line,
    ))
}

#[derive(serde::Serialize)]
struct Dated {
    height: Option<u64>,
    #[serde(flatten)]
    policy: pb::Policy,
}

/// Returns the height from the transaction's receipt, unless the node has pruned it or the client
/// may not read it.
async fn height(client: &mut Client, revision: &Revision) -> Result<Option<u64>, Failure> {
    let Some(id) = revision.transaction else {
        return Ok(Some(0));
    };
    match client.item(id, 0).await {
        Err(error) if error.is_denial() => Ok(None),
        found => Ok(found?.map(|item| item.verified.height.get())),
    }
}
