//! The agents, and their state towards a subject.

use std::collections::BTreeMap;

use cybermesh_model::coverage::{Coverage, SubjectRules};
use cybermesh_model::rows::{AgentRow, RuleRow, Space};
use cybermesh_model::winner::matches;
use cybermesh_proto::ItemId;
use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::message::{Attributes, Enforcement, EnforcementFailure};
use cybermesh_proto::scope::binds;

use crate::page::Page;
use crate::rules::Switches;
use crate::state::whole;
use crate::{Error, Question, State, at, parse_scope, parse_subject, pb, texts};

impl From<&AgentRow> for pb::Agent {
    fn from(row: &AgentRow) -> Self {
        Self {
            path: row.peer.path.to_string(),
            reachability: u8::from(row.reachability).into(),
            key: row.peer.kid.to_string(),
            ticket: row.ticket.to_string(),
            enrolled_at: at(row.enrolled_ms),
            attributes: attributes(&row.peer.attributes),
            last: row
                .last
                .as_ref()
                .map(|last| acknowledgement(last.id, last.at_ms, &last.enforcement)),
            coverage: None,
        }
    }
}

pub(crate) fn attributes(attributes: &Attributes) -> BTreeMap<String, String> {
    // `collect` would sort the pairs first, which adds 5 KB to the console's verifier.
    let mut map = BTreeMap::new();
    for (name, value) in attributes.iter() {
        map.insert(name.to_string(), value.to_string());
    }
    map
}

pub(crate) fn acknowledgement(id: ItemId, at_ms: u64, signed: &Enforcement) -> pb::Acknowledgement {
    // Only the kernel counts, and a zero from any other output would read as "no attack".
    let has_counter = signed
        .outputs
        .iter()
        .any(|output| output.as_str() == "nftables");
    pb::Acknowledgement {
        id: id.to_string(),
        at: at(at_ms),
        height: signed.height.get(),
        outputs: texts(&signed.outputs),
        kinds: texts(&signed.kinds),
        failed: signed.failed,
        failures: signed.failures.iter().map(failure).collect(),
        paused_until: at(signed.paused_until_ms),
        dropped_packets: has_counter.then_some(signed.dropped_packets),
    }
}

fn failure(
    EnforcementFailure {
        output,
        kind,
        value,
        reason,
    }: &EnforcementFailure,
) -> pb::OutputFailure {
    pb::OutputFailure {
        output: output.to_string(),
        kind: kind.to_string(),
        value: value.to_string(),
        reason: reason.to_string(),
    }
}

fn coverage((rule, found): (&RuleRow, Coverage<'_>)) -> pb::Coverage {
    let (state, at_ms) = match found {
        Coverage::Enforcing(since_ms) => (pb::CoverageState::Enforcing, since_ms),
        Coverage::Pending => (pb::CoverageState::Pending, 0),
        Coverage::Failed(_) => (pb::CoverageState::Failed, 0),
        Coverage::Uncertain(_) => (pb::CoverageState::Uncertain, 0),
        Coverage::NoOutput => (pb::CoverageState::NoOutput, 0),
        Coverage::Paused(until_ms) => (pb::CoverageState::Paused, until_ms),
        Coverage::Silent(since_ms) => (pb::CoverageState::Silent, since_ms),
        Coverage::Allowed => (pb::CoverageState::Allowed, rule.made_ms),
        Coverage::Suspended => (pb::CoverageState::Suspended, 0),
    };
    let failure = if let Coverage::Failed(cause) = found {
        Some(failure(cause))
    } else {
        None
    };
    pb::Coverage {
        state: state.into(),
        at: at(at_ms),
        failure,
        rule: Some(rule.into()),
    }
}

impl Question for pb::ListAgentsRequest {
    fn answer(&self, state: &mut State<'_>) -> Result<pb::AgentList, Error> {
        let scope = parse_scope(&self.tenant)?.filter(|scope| *scope != ALL_TENANTS);
        let mut page = Page::new(state, Space::Agents, self.page_size, &self.page_token)?;
        let subject = if self.subject.is_empty() && self.kind.is_empty() {
            None
        } else {
            Some(parse_subject(&self.subject, &self.kind)?)
        };

        // An acknowledgement counts the allow rules and kill switches about all subjects.
        let rules = match &subject {
            Some(subject) => {
                let mut rules = state.rules(scope, &|rule| {
                    !rule.action.blocks() || matches(rule, subject)
                })?;
                rules.extend(state.host_rules(scope, subject)?.0);
                rules
            }
            None => Vec::new(),
        };
        let about = subject
            .as_ref()
            .map(|subject| SubjectRules::new(subject, &rules));
        let mut switches = Switches::among(&rules, state.now_ms);
        for rule in &rules {
            switches.count(rule);
        }

        // The rules choose the tenants, so that a node cannot withhold the rules of a listed agent.
        let ranges = state
            .tenants(Space::Rules, scope)?
            .iter()
            .map(|tenant| whole(Space::Agents, tenant))
            .collect();
        page.fill(state, ranges, |state, _, row: AgentRow| {
            if scope.is_some_and(|scope| !binds(scope, row.peer.path.as_str())) {
                return Ok(None);
            }
            let found = about
                .as_ref()
                .and_then(|rules| rules.coverage(&row, state.now_ms));
            Ok(Some(pb::Agent {
                coverage: found.map(coverage),
                ..(&row).into()
            }))
        })?;

        Ok(pb::AgentList {
            agents: page.entries,
            subject: subject.as_ref().map(|subject| pb::SubjectName {
                kind: subject.kind.to_string(),
                value: subject.value.to_string(),
            }),
            kill_switches: switches.list(state)?,
            next_page_token: page.next,
            as_of: state.as_of(&[]),
            proof: None,
        })
    }
}
