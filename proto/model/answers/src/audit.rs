//! Describes the entries of the chain's audit log in the fields of a node's audit lines.

use cybermesh_proto::access::is_principal;
use cybermesh_proto::audit::{AgentChange, AuditEntry, Reachability, RuleChange, SeqRange};
use cybermesh_proto::scope::tenant_of;

/// The readable form of an audit entry. A field that does not apply is empty.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct AuditFields {
    /// The kind of the entry, such as `governance` or `rule`.
    pub kind: String,
    /// The action, such as `set` or `lift`.
    pub method: String,
    /// The object of the action.
    pub object: String,
    /// The reason and the details.
    pub reason: String,
    /// The principal whose rights changed.
    pub principal: String,
    /// The tenant of a rule or an agent.
    pub tenant: String,
}

impl AuditFields {
    /// Describes an entry.
    #[must_use]
    pub fn of(entry: &AuditEntry) -> Self {
        describe(entry)
    }
}

fn describe(entry: &AuditEntry) -> AuditFields {
    match entry {
        AuditEntry::Gap(range) => gap("open", range),
        AuditEntry::GapClosed(range) => gap("close", range),
        AuditEntry::GovernanceChange(change) => {
            let name = change.name.as_str();
            let reason =
                format!("{} (transaction {})", String::from_utf8_lossy(change.reason.as_slice()), change.id);
            let object = if name.is_empty() { change.id.to_string() } else { name.to_owned() };
            // A query for a principal also finds the changes of its rights.
            let principal = if is_principal(name) { name.to_owned() } else { String::new() };
            AuditFields { principal, ..fields("governance", change.action.as_str(), object, reason) }
        }
        AuditEntry::Rule(change) => rule(change),
        AuditEntry::Isolation(isolation) => {
            let reason = format!("offense {}, until height {}", isolation.offense, isolation.until);
            fields("validator", "quarantine", isolation.validator.to_string(), reason)
        }
        AuditEntry::AnalystVerdict(verdict) => {
            let method = word(verdict.verdict, &["confirm", "refute", "false_positive"]);
            fields("verdict", method, verdict.event.to_string(), format!("analyst {}", verdict.analyst))
        }
        AuditEntry::Fault(item) => {
            fields("fault", "execute", item.to_string(), "the execution failed".into())
        }
        AuditEntry::NodeLog(log) => {
            let reason = format!("size {}, root {}", log.size, log.root);
            fields("node_log", "report", log.validator.to_string(), reason)
        }
        AuditEntry::RulesLeftOut(left_out) => {
            let scopes: Vec<_> = left_out.scopes.iter().map(ToString::to_string).collect();
            let reason = format!("{} automatic rules exceeded the parameter rules_max", left_out.rules);
            fields("rules_left_out", "skip", scopes.join(", "), reason)
        }
        AuditEntry::Agent(change) => {
            let reason = format!("{} to {}, {}", change.from.name(), change.to.name(), cause(change));
            let tenant = tenant_of(change.agent.as_str()).to_owned();
            AuditFields { tenant, ..fields("agent", change.action(), change.agent.to_string(), reason) }
        }
    }
}

const fn cause(change: &AgentChange) -> &'static str {
    match (change.from, change.to) {
        (Reachability::Absent, _) => "by a ticket",
        (_, Reachability::Absent) => "by an administrator",
        (_, Reachability::Healthy) => "by an acknowledgement",
        (_, Reachability::Stale | Reachability::Unreachable) => "by silence",
    }
}

fn fields(kind: &str, method: &str, object: String, reason: String) -> AuditFields {
    AuditFields { kind: kind.into(), method: method.into(), object, reason, ..AuditFields::default() }
}

fn gap(method: &str, range: &SeqRange) -> AuditFields {
    let reason = format!("sequence numbers {} to {}", range.first, range.last);
    fields("gap", method, format!("{}/{}", range.kid, range.stream), reason)
}

fn rule(rule: &RuleChange) -> AuditFields {
    let action = word(rule.action, &["deny", "allow", "quarantine", "suspend"]);
    let tenant = tenant_of(rule.scope.as_str());
    let path = if tenant == rule.scope.as_str() { String::new() } else { format!(" in {}", rule.scope) };
    let reason = format!("{action}{path}, by {}", word(rule.origin, &["the score", "a request", "a policy"]));
    let subject = format!("{} {}", rule.kind, rule.value);
    AuditFields {
        tenant: tenant.to_owned(),
        ..fields("rule", word(rule.change, &["set", "lift", "propose", "end_proposal"]), subject, reason)
    }
}

/// Returns the word for a number that counts from 1.
fn word(number: u8, words: &[&'static str]) -> &'static str {
    words.get(usize::from(number).wrapping_sub(1)).copied().unwrap_or("unknown")
}
