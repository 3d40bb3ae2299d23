//! Runs events that no chain has decided through the executor, each at its own time, and notes the
//! resulting rules.
//!
//! A rehearsal starts with an empty state and the default parameters, and its keys send the events
//! in turn. The tests of a policy file and `cybermesh gateway check` use it.

use std::collections::BTreeMap;
use std::ops::Range;

use cybermesh_executor::replay::Replay;
use cybermesh_model::chain::Chain;
use cybermesh_model::history::{ChangeKind, ChangedRule};
use cybermesh_model::parameters::Parameters;
use cybermesh_model::policy::{Action, Policy};
use cybermesh_model::rows::{Groups, KeyRow, Mode, Policies, RuleAction, Terms};
use cybermesh_model::subject::Subject;
use cybermesh_proto::event::{BundleDraft, Demand, SignedEvent};
use cybermesh_proto::genesis::{Reach, Role};
use cybermesh_proto::hash::sha256;
use cybermesh_proto::keys::Algorithm;
use cybermesh_proto::message::pb::control::v1::RuleCause;
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_proto::message::signature_list;
use cybermesh_proto::scope::Scope;
use cybermesh_proto::wire::{List, Text};
use cybermesh_proto::{Code, Height, Kid, Refusal};
use prost::Message as _;

use crate::whatif::{WhatIfError, compaction_period};

/// The state has at most 2 million rows, which suffice for about a million subjects.
pub(crate) const ROWS_MAX: usize = 2_000_000;

/// The name of the ruling that blocks a subject on single hosts.
pub const BLOCK_ON_HOST: &str = "block_on_host";

/// The rules or pending rules of one action for one subject.
#[derive(Clone, Debug, Default)]
pub struct Ruling {
    /// The number of events that made or prolonged one.
    pub times: u64,
    /// The time of the first such event, in ms.
    pub first_ms: u64,
    /// The title of that event.
    pub title: String,
    /// The reason of the first rule, which names the clause.
    pub reason: String,
    /// The newest unbroken period of these rules in each scope, in ms.
    pub periods_ms: BTreeMap<Scope, Range<u64>>,
}

/// A state in memory, with the rulings so far.
pub struct Rehearsal<'a> {
    /// The rulings, by the name of the action and by subject.
    pub rulings: BTreeMap<(&'static str, Subject), Ruling>,
    /// The number of events.
    pub events: u64,
    /// The number of events that a policy has rejected.
    pub denied: u64,
    /// The number of events that were older than an earlier one.
    pub late: u64,
    pub(crate) replay: Replay<'a>,
    /// The number of rows at the last compaction.
    pub(crate) rows: usize,
    kids: Vec<Kid>,
    /// The sequence number of the last signed event.
    last_seq: u64,
    now_ms: u64,
    /// The number of events until the next compaction.
    until_compaction: usize,
}

impl<'a> Rehearsal<'a> {
    /// Enables the policies, and registers the keys. A policy replaces an earlier one of the same
    /// name.
    pub fn new(
        chain: &'a Chain,
        policies: Vec<Policy>,
        keys: Vec<KeyRow>,
    ) -> Result<Self, WhatIfError> {
        let mut rows = BTreeMap::<_, Policies>::new();
        for policy in policies {
            let row = rows.entry(policy.id.tenant.clone()).or_default();
            *row = row.with(row.next(policy, Mode::Enabled))?;
        }

        // These keys have no key list, so the hash of the owner's name serves as the id.
        let kids: Vec<_> = keys
            .iter()
            .map(|key| Kid(sha256(&[key.subject.as_str().as_bytes()])))
            .collect();
        let registered = kids.iter().copied().zip(keys);
        let replay = Replay::new(
            chain,
            &cybermesh_keys::Fast,
            Parameters::default(),
            registered,
            rows,
        )?;
        Ok(Self {
            rulings: BTreeMap::new(),
            events: 0,
            denied: 0,
            late: 0,
            replay,
            rows: 0,
            kids,
            last_seq: 0,
            now_ms: 0,
            until_compaction: 0,
        })
    }

    /// Applies an event in a block of its own, and returns its outcome. The clock never goes back.
    pub fn event(&mut self, event: Event) -> Result<Code, WhatIfError> {
        // The keys take turns.
        let turn = usize::try_from(self.last_seq).unwrap_or_default() % self.kids.len();
        let signed = self.sign(event, turn)?;
        self.apply(&signed)
    }

    /// Gives an event the next number, and the key with this index. Every rehearsal with the same
    /// keys can apply the result.
    pub(crate) fn sign(&mut self, event: Event, key: usize) -> Result<SignedEvent, Refusal> {
        self.last_seq += 1;
        blank_signed(event, self.kids[key], self.last_seq)
    }

    /// Applies a signed event like [`Self::event`].
    pub(crate) fn apply(&mut self, signed: &SignedEvent) -> Result<Code, WhatIfError> {
        self.events += 1;
        self.compact_if_due()?;

        let event_ms = signed.event().created_at_ms;
        self.late += u64::from(event_ms < self.now_ms);
        self.now_ms = self.now_ms.max(event_ms);
        self.replay.advance(Height::new(self.events), event_ms)?;
        // The event has not caused the expiries that were due, so their changes are discarded.
        self.replay.take_changes();

        let (code, _) = self.replay.event(signed)?;
        self.denied += u64::from(code == Code::PolicyDenied);

        for change in self.replay.take_changes().history {
            self.note(change, event_ms, &signed.event().title);
        }
        Ok(code)
    }

    /// Frees deleted rows from time to time, and fails if too many rows remain.
    fn compact_if_due(&mut self) -> Result<(), WhatIfError> {
        if self.until_compaction == 0 {
            self.rows = self.replay.compact() + self.rulings.len();
            if self.rows > ROWS_MAX {
                return Err(WhatIfError::TooLarge(ROWS_MAX));
            }
            self.until_compaction = compaction_period(self.rows);
        }
        self.until_compaction -= 1;
        Ok(())
    }

    /// Notes a rule or pending rule that the event with this time and title has made or prolonged.
    fn note(&mut self, ChangedRule { kind, rule, .. }: ChangedRule, event_ms: u64, title: &str) {
        let action = match kind {
            ChangeKind::Proposed => Action::Propose.name(),
            ChangeKind::Made | ChangeKind::Renewed if rule.is_host_rule() => BLOCK_ON_HOST,
            ChangeKind::Made | ChangeKind::Renewed if rule.action == RuleAction::Deny => {
                Action::Block.name()
            }
            ChangeKind::Made | ChangeKind::Renewed => Action::Quarantine.name(),
            _ => return,
        };

        let ruling = self
            .rulings
            .entry((action, rule.subject))
            .or_insert_with(|| {
                // The reason leaves out the revision, because a chain would number it differently.
                let cause = rule.cause.as_ref().map(RuleCause::from);
                let reason = cause
                    .map(|cause| format!("policy {}, {}", cause.policy, cause.describe_offence()));
                Ruling {
                    first_ms: event_ms,
                    title: title.to_owned(),
                    reason: reason.unwrap_or_default(),
                    ..Ruling::default()
                }
            });
        ruling.times += 1;

        // A rule that begins after the previous ones have ended starts a new period.
        let period_ms = ruling.periods_ms.entry(rule.scope).or_default();
        if period_ms.end < self.now_ms {
            period_ms.start = self.now_ms;
        }
        period_ms.end = period_ms.end.max(rule.expires_ms);
    }

    /// Returns the blocks of a subject on single hosts. The owner of a host key is the last segment
    /// of its scope.
    #[must_use]
    pub fn host_blocks_of(&self, subject: &Subject) -> Option<&Ruling> {
        self.rulings.get(&(BLOCK_ON_HOST, subject.clone()))
    }

    /// Returns the blocks of a subject for the whole tenant.
    #[must_use]
    pub fn blocks_of(&self, subject: &Subject) -> Option<&Ruling> {
        self.rulings.get(&(Action::Block.name(), subject.clone()))
    }
}

/// Returns the key of a producer with these groups and this standing, which may sign every type.
#[must_use]
pub fn producer_key(tenant: Text<64>, name: Text<64>, groups: Groups, standing_bp: u16) -> KeyRow {
    let types = List::default();
    let reach = Reach::OwnTenant;
    let terms = Terms {
        from: Height::ZERO,
        types,
        demand: Demand::Ed25519,
        standing_bp,
        reach,
        groups,
    };
    KeyRow {
        role: Role::Producer,
        tenant,
        subject: name,
        terms: List::from([terms]),
        end: None,
        overlap_ends_ms: None,
        stolen: false,
    }
}

/// Numbers an event and checks its fields. A replay checks no signature, so the event has a blank
/// one.
pub(crate) fn blank_signed(event: Event, kid: Kid, seq: u64) -> Result<SignedEvent, Refusal> {
    let event = Event {
        producer: kid.0.as_bytes().to_vec(),
        seq,
        ..event
    };
    let blank_signature = vec![0; 64];
    let blank_nonce = [0; 16];
    let signatures = signature_list(kid, vec![(Algorithm::Ed25519, blank_signature)]);
    SignedEvent::decode(
        &BundleDraft::new([(event.encode_to_vec(), blank_nonce)]).assemble(signatures),
    )
}
