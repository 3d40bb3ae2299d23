//! The chain's `reject` clauses as they apply to one key, so that a producer need not sign what a
//! block would reject.

use cybermesh_model::active_policies::ActivePolicies;
use cybermesh_model::condition::Facts;
use cybermesh_model::policy::Clause;
use cybermesh_model::rows::{Groups, Terms};
use cybermesh_model::subject::Subject;
use cybermesh_proto::event_type::is_exempt;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_proto::{Code, Refusal};

/// The clauses with the action `reject`, and the facts about a key that their conditions read. The
/// default rejects nothing.
#[derive(Clone, Debug, Default)]
pub struct RejectClauses {
    /// Each clause, with the reason that a block gives when the clause rejects an event.
    clauses: Vec<(Clause, String)>,
    owner: String,
    groups: Groups,
    standing_bp: u16,
    fingerprint: String,
}

impl RejectClauses {
    /// Takes the clauses from the policies of the key's tenant.
    #[must_use]
    pub fn new(policies: &ActivePolicies, owner: &str, terms: &Terms) -> Self {
        let clauses = policies.reject_clauses();
        if clauses.is_empty() {
            return Self::default();
        }

        let groups = terms.groups.clone();
        let standing_bp = terms.standing_bp;

        // The fingerprint covers the conditions and the facts about the key, which decide whether
        // an event matches. It leaves out the reasons, which do not.
        let conditions: Vec<_> = clauses
            .iter()
            .map(|(clause, _)| (&clause.condition, &clause.require))
            .collect();
        let inputs = format!("{conditions:?} {owner:?} {groups:?} {standing_bp}");
        let fingerprint = sha256(&[inputs.as_bytes()])
            .to_string()
            .chars()
            .take(16)
            .collect();

        Self {
            clauses,
            owner: owner.to_owned(),
            groups,
            standing_bp,
            fingerprint,
        }
    }

    /// Returns a short hash that changes whenever the set of rejected events may change. It is
    /// empty without clauses.
    #[must_use]
    pub fn fingerprint(&self) -> &str {
        &self.fingerprint
    }

    /// Refuses an event with the reason that a block would give.
    pub fn check(&self, event: &Event) -> Result<(), Refusal> {
        if self.clauses.is_empty() || is_exempt(&event.r#type) {
            return Ok(());
        }

        let subject = Subject::parse(&event.entity_kind, &event.entity_value);
        let facts = Facts::new(
            event,
            subject.as_ref(),
            &self.owner,
            &self.groups,
            self.standing_bp,
        );
        match self
            .clauses
            .iter()
            .find(|(clause, _)| clause.matches(&facts))
        {
            Some((_, reason)) => Err(Refusal::new(Code::PolicyDenied, reason.clone())),
            None => Ok(()),
        }
    }
}
