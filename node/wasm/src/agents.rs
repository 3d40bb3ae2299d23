//! Verifies that lists of agents are complete, and finds out which agents block a subject.

use cybermesh_executor::coverage::{Coverage, SubjectRules};
use cybermesh_executor::rows::{AgentRow, Space};
use cybermesh_proto::Refusal;
use cybermesh_proto::consensus::Decision;
use cybermesh_proto::message::EnforcementFailure;
use cybermesh_proto::wire::Text;
use serde_json::Value;

use crate::follower::Follower;
use crate::object::object;
use crate::request::Fields;
use crate::rules::{self, CompleteRules};
use crate::subtree::{self, Extent};
use crate::views;

/// Returns the agents of all tenants in `extent`, ascending by path.
fn verify(lists: Fields<'_>, extent: &Extent, decision: &Decision) -> Result<Vec<AgentRow>, Refusal> {
    let mut agents = Vec::new();
    for tenant in &extent.tenants {
        agents.extend(subtree::rows(lists.get("agents").get(tenant), Space::Agents, tenant, decision)?);
    }
    Ok(agents)
}

/// Returns all agents of the tenants whose pages are in `lists`.
pub(crate) fn fleet(follower: &mut Follower, request: Fields<'_>) -> Result<Value, Refusal> {
    let lists = request.get("lists");
    let (decision, extent) = Extent::verify(follower, lists, "agents", None, 0)?;
    let agents: Value = verify(lists, &extent, &decision)?.iter().map(view).collect();
    Ok(views::proven(&decision, object!({ "agents": agents, "extent": extent.view() })))
}

/// Returns each agent that a blocking rule about the subject binds, with its state. One decision proves the rules and
/// the agents, and each tenant with rules in `lists` must have its agents there.
pub(crate) fn coverage(follower: &mut Follower, request: Fields<'_>) -> Result<Value, Refusal> {
    let subject = request.subject()?;
    let lists = request.get("lists");
    let complete = CompleteRules::verify(follower, lists, request.optional_text("tenant"), 0)?;
    let agents = verify(lists, &complete.extent, &complete.decision)?;
    let rules = SubjectRules::new(&subject, &complete.rules);
    let now_ms = views::time_ms(&complete.decision);
    let mut bound = Vec::new();
    for agent in &agents {
        let Some((rule, state)) = rules.coverage(agent, now_ms) else { continue };
        let (at_ms, failure) = match state {
            Coverage::Enforcing(at_ms) | Coverage::Paused(at_ms) | Coverage::Silent(at_ms) => {
                (Some(at_ms), None)
            }
            Coverage::Failed(failure) => (None, Some(failure_view(failure))),
            _ => (None, None),
        };
        bound.push(object!({
            "agent": view(agent),
            "state": state.name(),
            "at_ms": at_ms,
            "failure": failure,
            "rule": rules::view(rule),
        }));
    }
    let value = object!({
        "kind": subject.kind.as_str(),
        "value": subject.value.as_str(),
        "unbound": agents.len() - bound.len(),
        "bound": bound,
        "switches": rules::switches(&rules.matching, now_ms),
        "extent": complete.extent.view(),
    });
    Ok(views::proven(&complete.decision, value))
}

fn view(agent: &AgentRow) -> Value {
    let attribute =
        |(name, value): &(Text<32>, Text<256>)| object!({ "name": name.as_str(), "value": value.as_str() });
    let last = agent.last.as_ref().map(|last| {
        let signed = &last.enforcement;
        object!({
            "id": last.id.to_string(),
            "at_ms": last.at_ms,
            "height": signed.height.get(),
            "outputs": signed.outputs.iter().map(Text::as_str).collect::<Value>(),
            "failed": signed.failed,
            "failures": signed.failures.iter().map(failure_view).collect::<Value>(),
            "paused_until_ms": signed.paused_until_ms,
        })
    });
    object!({
        "path": agent.peer.path.as_str(),
        "reachability": agent.reachability.name(),
        "enrolled_ms": agent.enrolled_ms,
        "attributes": agent.peer.attributes.iter().map(attribute).collect::<Value>(),
        "last": last,
    })
}

fn failure_view(failure: &EnforcementFailure) -> Value {
    object!({
        "output": failure.output.as_str(),
        "kind": failure.kind.as_str(),
        "value": failure.value.as_str(),
        "reason": failure.reason.as_str(),
    })
}
