//! Warns of the sources of a gateway on whose events no policy can act.

use cybermesh_local::presets::POLICIES;
use cybermesh_model::condition::Node;
use cybermesh_model::policy::Clause;
use cybermesh_model::rows::{Groups, KeyRow, Space, Terms, keys};
use cybermesh_proto::Kid;
use cybermesh_proto::event::Demand;
use cybermesh_proto::genesis::Reach;
use cybermesh_service::Failure;

use crate::shared::nodes::NodeArgs;
use crate::shared::policy_file::parse_policy;

/// Checks the sources that sign with one key, each given by its preset.
pub(super) async fn warn(
    nodes: &NodeArgs,
    kid: Kid,
    presets: Vec<Option<String>>,
) -> Result<(), Failure> {
    let cluster = nodes.find()?;
    let row = cluster
        .state(|state| state.row::<KeyRow>(&keys::by_kid(Space::Keys, &kid)))
        .await?;
    let Some((key, terms)) = row.as_ref().and_then(|key| Some((key, key.terms.last()?))) else {
        return Ok(());
    };
    let policies = cluster
        .state(|state| state.all_policies(Some(key.tenant.as_str())))
        .await?
        .enabled();
    let clauses = policies.iter().flat_map(|policy| &policy.clauses);
    let clauses: Vec<_> = clauses
        .filter(|clause| clause.action.has_trigger())
        .collect();

    for preset in presets {
        let Some((preset, text)) = POLICIES
            .iter()
            .find(|(name, _)| Some(*name) == preset.as_deref())
        else {
            if !clauses
                .iter()
                .any(|clause| !clause.reads_score() && is_open_to(clause, &terms.groups))
            {
                let remedy = "no policy makes rules for this key alone; add one with `cybermesh policy add FILE`";
                tracing::warn!(
                    event = "gateway_no_policy",
                    key = key.subject.as_str(),
                    remedy
                );
            }
            continue;
        };
        let built_in = parse_policy(preset.as_ref(), text)?;
        if clauses
            .iter()
            .any(|clause| built_in.has_attack_for(clause, key, terms))
        {
            continue;
        }

        let mut steps = Vec::new();
        if policies
            .iter()
            .all(|policy| policy.id.name != built_in.policy.id.name)
        {
            steps.push(format!("run `cybermesh policy add {preset}`"));
        }
        if terms.groups.iter().all(|group| group.as_str() != *preset) {
            let command = format!(
                "cybermesh key register --amend {kid}{} --group {preset}",
                options(terms)
            );
            steps.push(format!("add the group with `{command}`"));
        }
        if steps.is_empty() {
            steps.push("try your policy with `cybermesh gateway check --policies-of`".into());
        }
        let remedy = format!(
            "no policy makes rules from the usual events of this preset; {}",
            steps.join(", and ")
        );
        tracing::warn!(
            event = "gateway_no_policy",
            preset,
            key = key.subject.as_str(),
            remedy
        );
    }
    Ok(())
}

/// Returns the options that keep a key's terms, because `--amend` replaces all of them.
fn options(terms: &Terms) -> String {
    let mut options: String = terms
        .types
        .iter()
        .map(|pattern| format!(" --type '{pattern}'"))
        .collect();
    options += &format!(" --standing-bp {}", terms.standing_bp);
    options.extend((terms.demand == Demand::Ed25519).then_some(" --ed25519-only"));
    options.extend((terms.reach == Reach::AllTenants).then_some(" --all-tenants"));
    options.extend(terms.groups.iter().map(|group| format!(" --group {group}")));
    options
}

/// Returns whether a clause tests no group, or one of these.
fn is_open_to(clause: &Clause, groups: &Groups) -> bool {
    let nodes = &clause.condition.0;
    !nodes.iter().any(|node| matches!(node, Node::Group(_)))
        || groups
            .iter()
            .any(|group| nodes.contains(&Node::Group(group.to_string())))
}
