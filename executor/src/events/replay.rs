//! Runs the effects of events in memory, to test a policy or to try it on the past.
//!
//! A replay uses the code of a block, but starts without scores and rules, and builds no tree and
//! no log. It checks no signature and no sequence number, so the caller passes each decided event
//! once.

use cybermesh_model::chain::{Chain, Topic};
use cybermesh_model::history::ChangedRule;
use cybermesh_model::parameters::Parameters;
use cybermesh_model::policy::PolicyId;
use cybermesh_model::rows::{Activity, HostRow, KeyRow, Policies, Space, keys};
use cybermesh_model::view::{EmptyView, Result, ViewError};
use cybermesh_proto::audit::AuditEntry;
use cybermesh_proto::event::SignedEvent;
use cybermesh_proto::genesis::Role;
use cybermesh_proto::keys::SignatureCheck;
use cybermesh_proto::message::pb::control::v1 as pb;
use cybermesh_proto::wire::Text;
use cybermesh_proto::{Code, Height, Kid};
use prost::Message as _;

use super::event;
use super::policy_effect::KeyPolicies;
use crate::context::decoded::{DecodedEvent, subject_of};
use crate::context::secret::Secret;
use crate::context::state::State;
use crate::context::{BlockContext, PendingRecord, ProducerEntry};
use crate::registry;
use crate::rules::due;

/// A state in memory.
pub struct Replay<'a> {
    ctx: BlockContext<'a>,
    /// The policies of the last event's key, which usually sends the next event too.
    last_key: Option<LastKey>,
}

/// No event changes a policy or the groups of a key, so the lookup holds for all events of these
/// terms.
struct LastKey {
    kid: Kid,
    terms_from: Height,
    policies: KeyPolicies,
}

/// What has happened since the last call of [`Replay::take_changes`].
#[derive(Debug)]
pub struct Changes {
    /// The records of `control.policy.v1`. Only their nonces differ from those of a chain.
    pub rules: Vec<pb::RuleRecord>,
    /// The audit entries, which also name the pending rules and the verdicts.
    pub audit: Vec<AuditEntry>,
    /// The changes of rules and pending rules, with their causes.
    pub history: Vec<ChangedRule>,
}

impl<'a> Replay<'a> {
    /// Starts with these parameters, keys and policies. Each row of policies comes with its tenant,
    /// or with `*`.
    pub fn new(
        chain: &'a Chain,
        signatures: &'a dyn SignatureCheck,
        parameters: Parameters,
        registered: impl IntoIterator<Item = (Kid, KeyRow)>,
        policies: impl IntoIterator<Item = (Text<64>, Policies)>,
    ) -> Result<Self> {
        let mut state = State::new(&EmptyView);
        state.put(keys::single(Space::Parameters), parameters)?;
        state.put(keys::single(Space::Secret), Secret::ZERO)?;
        registry::add_tenant(&mut state, &cybermesh_proto::access::all_tenants())?;

        for (kid, row) in registered {
            registry::add_tenant(&mut state, &row.tenant)?;
            // The registry hides paths, so the owner stands for the host.
            if row.role == Role::Host {
                let (tenant, owner) = (row.tenant.as_str(), row.subject.as_str());
                let path =
                    Text::new(&format!("{tenant}/{owner}")).ok_or(ViewError::Bound("a path"))?;
                state.put(keys::host(tenant, owner), HostRow { path, kid })?;
            }
            // The past events of a stolen key counted when they were decided, so they count here
            // too.
            state.put(
                keys::by_kid(Space::Keys, &kid),
                KeyRow {
                    stolen: false,
                    overlap_ends_ms: None,
                    ..row
                },
            )?;
        }
        for (tenant, row) in policies {
            registry::add_tenant(&mut state, &tenant)?;
            state.put(keys::subtree(Space::Policies, tenant.as_str()), row)?;
        }

        Ok(Self {
            ctx: BlockContext::of_state(chain, signatures, state)?,
            last_key: None,
        })
    }

    /// Moves on to the block of this height and time. Rules end as in that block.
    pub fn advance(&mut self, height: Height, time_ms: u64) -> Result<()> {
        let ctx = &mut self.ctx;
        ctx.height = height;
        ctx.now_ms = ctx.now_ms.max(time_ms);
        ctx.state.begin();
        ctx.left_out.clear();
        due::run(ctx)
    }

    /// Frees the memory of deleted rows, and returns the number of the remaining rows.
    pub fn compact(&mut self) -> usize {
        // The policies name their rows by slot, and the compaction moves all slots.
        self.last_key = None;
        self.ctx.state.compact()
    }

    /// Applies an event in the current block. Returns its outcome, and the message if a policy
    /// rejects it. A key acts with its terms of that height, or with the oldest terms that its row
    /// still has.
    pub fn event(&mut self, signed: &SignedEvent) -> Result<(Code, Option<String>)> {
        let kid = signed.producer();
        let height = self.ctx.height;
        let Some(row) = self.ctx.state.registered(&kid)? else {
            return Ok((Code::AuthnDenyRevoked, None));
        };
        let terms_at_height = row.terms.iter().rfind(|terms| terms.from <= height);
        let Some(terms) = terms_at_height.or(row.terms.first()) else {
            return Ok((Code::AuthnDenyRevoked, None));
        };
        let terms_from = terms.from;
        let producer = ProducerEntry::new(kid, row, terms).with_host(&mut self.ctx)?;
        let key = match self.last_key.take() {
            Some(last) if last.kid == kid && last.terms_from == terms_from => last,
            _ => LastKey {
                kid,
                terms_from,
                policies: KeyPolicies::look_up(&mut self.ctx, &producer)?,
            },
        };
        let policies = &self.last_key.insert(key).policies;

        let subject = subject_of(signed);
        let decoded = DecodedEvent {
            signed,
            subject: subject.as_ref(),
        };
        match self
            .ctx
            .run_atomically(|ctx| event::apply_effect(ctx, decoded, &producer, policies))?
        {
            Some(outcome) => Ok((outcome.code, outcome.denial)),
            None => Ok((Code::ExecutorFault, None)),
        }
    }

    /// Returns the changes since the last call.
    pub fn take_changes(&mut self) -> Changes {
        let mut rules = Vec::new();
        for record in self.ctx.records.drain(..) {
            if let PendingRecord::Inline {
                topic: Topic::Policy,
                value,
                ..
            } = record
                && let Ok(rule) = pb::RuleRecord::decode(value.as_slice())
            {
                rules.push(rule);
            }
        }

        Changes {
            rules,
            audit: std::mem::take(&mut self.ctx.audit),
            history: std::mem::take(&mut self.ctx.changed_rules),
        }
    }

    /// Returns what a policy has done for a tenant so far.
    pub fn activity(&mut self, tenant: &str, policy: &PolicyId) -> Result<Activity> {
        self.ctx
            .state
            .get_or_default(&keys::activity(tenant, policy))
    }
}
