//! Writes and reads the largest value of every row type. A row that can be written but not read
//! would halt all nodes.
//!
//! Texts and lists take their sizes from their types, and a new space or field does not compile
//! until it stands here.

use cybermesh_effects::policy_load::worst;
use cybermesh_effects::system_items::chain_of;
use cybermesh_effects::{Setup, genesis};
use cybermesh_executor::context::secret::Secret;
use cybermesh_executor::tree::memory::MemoryStore;
use cybermesh_executor::tree::prove;
use cybermesh_fixtures::fake::validator;
use cybermesh_model::counter::{Count, Counter, CounterId};
use cybermesh_model::parameters::Parameters;
use cybermesh_model::policy::{CLAUSES_MAX, COUNT_MAX, POLICIES_MAX, Policy, PolicyId, Rate};
use cybermesh_model::rows::{self, Row, Space, keys};
use cybermesh_model::score::{ENTRIES_MAX, Entry, PublishedScore, Score, SubjectRow};
use cybermesh_model::subject::Subject;
use cybermesh_proto::access::{Grant, Permission, Permissions};
use cybermesh_proto::audit::Reachability;
use cybermesh_proto::consensus::{Validator, ValidatorSet};
use cybermesh_proto::event::Demand;
use cybermesh_proto::genesis::{Genesis, Protected, Reach, Role};
use cybermesh_proto::keys::{Algorithm, KeyList};
use cybermesh_proto::limits::{
    NAME_BYTES_MAX, PROTECTED_MAX, STATE_KEY_BYTES_MAX, VALIDATORS_MAX, VALUE_BYTES_MAX,
};
use cybermesh_proto::message::{Enforcement, EnforcementFailure};
use cybermesh_proto::reader::{PERIODS_MAX, PUBLIC_KEY_BYTES, Period, Reader};
use cybermesh_proto::state_proof::StateProof;
use cybermesh_proto::wire::{Blob, Fixed, List, Text, decode_canonical, encode_canonical};
use cybermesh_proto::{DecisionHash, Digest, Height, ItemId, Kid, Supported};

use crate::policy_changes::filled;

/// The largest number of the wire format.
const NUMBER_MAX: u64 = i64::MAX as u64;
/// The clauses of a tenant name at most 64 partners. Former partners stay in a pool until the
/// review has ended their rules.
const MEMBERS: usize = 1024;

/// A type with a value whose encoding is the longest.
trait Largest {
    fn largest() -> Self;
}

fn max<T: Largest>() -> T {
    T::largest()
}

/// Gives each type this largest value.
macro_rules! values {
    ($($type:ty = $value:expr;)+) => {
        $(impl Largest for $type {
            fn largest() -> Self {
                $value
            }
        })+
    };
}

/// Gives each field its largest value, unless the field has its own value after a semicolon.
macro_rules! structs {
    ($($type:ty { $($field:ident),* $(; $own:ident: $value:expr)* })+) => {
        values! { $($type = Self { $($field: max(),)* $($own: $value,)* };)+ }
    };
}

impl<const MAX: usize> Largest for Text<MAX> {
    fn largest() -> Self {
        Self::new(&"x".repeat(MAX)).unwrap()
    }
}

impl<const MAX: usize> Largest for Blob<MAX> {
    fn largest() -> Self {
        Self::new(vec![b'x'; MAX]).unwrap()
    }
}

impl<const SIZE: usize> Largest for Fixed<SIZE> {
    fn largest() -> Self {
        Self([u8::MAX; SIZE])
    }
}

impl<T: Largest, const MAX: usize> Largest for List<T, MAX> {
    fn largest() -> Self {
        Self::truncated((0..MAX).map(|_| max()))
    }
}

impl<T: Largest> Largest for Option<T> {
    fn largest() -> Self {
        Some(max())
    }
}

impl<A: Largest, B: Largest> Largest for (A, B) {
    fn largest() -> Self {
        (max(), max())
    }
}

impl<const SLOT_MS: u64, const SLOTS: u64> Largest for rows::Slots<SLOT_MS, SLOTS> {
    fn largest() -> Self {
        Self((0..SLOTS).map(|_| max()).collect())
    }
}

values! {
    bool = true;
    u8 = Self::MAX;
    u16 = Self::MAX;
    u32 = Self::MAX;
    u64 = Self::MAX;
    Height = Self::new(NUMBER_MAX);
    Digest = Self::new([u8::MAX; 32]);
    Kid = Self(max());
    ItemId = Self(max());
    DecisionHash = Self(max());
    Secret = Self::ZERO;
    KeyList = Self::new(Algorithm::ALL.map(|algorithm| (algorithm, vec![1; algorithm.key_bytes()])).into()).unwrap();
    ValidatorSet = Self::new(vec![Validator { name: max(), ..validator("node") }; VALIDATORS_MAX]).unwrap();
    Parameters = parameters();
    rows::KeyListRow = Self(max());
    rows::Revision = revision(filled(worst("acme", 1)).remove(0));
}

structs! {
    Count { at_ms, value, kid }
    CounterId { is_own, revision, clause, is_doubted }
    Enforcement { height, changed_height, outputs, kinds, failed, failures, paused_until_ms, exceptions, dropped_packets }
    EnforcementFailure { output, kind, value, reason }
    Entry { kid, event, weight, at_ms }
    Grant { role, tenant, clearance, layer, device, expires_ms, types }
    PolicyId { tenant, name }
    PublishedScore { at_ms, scores }
    Rate { amount, period_ms }
    Reader { revision; name: "x".repeat(NAME_BYTES_MAX); periods: (0..PERIODS_MAX as u8).map(period).collect() }
    Score { bp, producers }
    Subject { kind, value }
    SubjectRow {
        ages_from_ms, published, counts_from_ms, is_restricted; entries: vec![max(); ENTRIES_MAX]; counters: counters()
    }
    Supported { min, max }
    rows::Account { policy, quota, kid, is_for_commands }
    rows::Acknowledgement { id, signed_ms, at_ms, enforcement }
    rows::Activity { policy, revision, blocks, late, too_wide, too_many; matches: vec![max(); CLAUSES_MAX] }
    rows::Administrators { threshold, keys }
    rows::AgentClock { now_ms, set_ms, next_ms }
    rows::AgentDue { at_ms, path }
    rows::Watch { path, deadline_ms, queued_ms; reachability: Reachability::Stale }
    rows::SourceCount { rows }
    rows::Funnel { read, filtered, refused, dropped, events, last_read_ms, last_event_ms, last_refused_ms }
    rows::SourceRow {
        watch, kid, signed_ms, at_ms, funnel, unread_age_ms, is_behind, settings, detail, is_passive;
        problem: Some(rows::SourceProblem::Stalled)
    }
    rows::AgentRow { peer, ticket, enrolled_ms, deadline_ms, queued_ms, last, steps; reachability: Reachability::Stale }
    rows::BlockingHosts { hosts, first }
    rows::Cause {
        policy, revision, clause, count, is_distinct, span_ms, offence, score, is_migrated, cited, keys, payer, partners
    }
    rows::Chunk { bits, since_ms }
    rows::Conduct { rules, refuted, quarantined, streams, markers, room }
    rows::Due { at_ms, key }
    rows::EpochRow { root, set, protocol }
    rows::Heads { seqs }
    rows::HostRow { path, kid }
    rows::HostRules { path, rules }
    rows::KeyPart { since }
    rows::KeyRow { tenant, subject, terms, end, overlap_ends_ms, stolen; role: Role::Producer }
    rows::LogRow { size, peaks, last }
    rows::Logs { history, audit, commits, last_commit }
    rows::Marker { seq, expires_ms }
    rows::Marks { users, others }
    rows::Meter { rate, free_at_ns, period, amounts }
    rows::Offense { height }
    rows::Offer { rule, receivers }
    rows::PeerRow { path, kid, public_key, attributes }
    rows::PendingRule { rule, expires_ms; held: rows::Held::Doubted }
    rows::Policies { changes; current: filled(worst("acme", POLICIES_MAX)).into_iter().map(revision).collect() }
    rows::Pool { all; members: vec![max(); MEMBERS] }
    rows::PrincipalRow { revision, grants, api_keys, issued_after_ms, suspended }
    rows::RecentRoots { height, history_root, audit_size, audit_root, anchor, settled_ms }
    rows::Redriven { attempts, applied }
    rows::Reported { seq, at_ms, supported }
    rows::Review { from }
    rows::RightsRevision { changes, roles }
    rows::RoleRow { revision, inherits; permissions: Permissions::of(&Permission::ALL) }
    rows::Room { rules, pending }
    rows::RuleCounts { automatic, requested, scopes, denied, allowed, shared, shared_pending, host_rules, hosts }
    rows::RuleRow {
        subject, scope, priority, made_ms, expires_ms, reason, rests_on, by, height, cause, list, is_shareable;
        origin: rows::Origin::Policy; action: rows::RuleAction::Deny
    }
    rows::ScopeRow { scope, rules, host_rules }
    rows::SeenTransaction { height }
    rows::Stream { low, top, chunks, full, passed_ms, unreported, groups, marked_from, newest }
    rows::Tenant { name }
    rows::Terms { from, types, standing_bp, groups; demand: Demand::AllKeys; reach: Reach::AllTenants }
    rows::TicketRow { kid, scope, count, used, expires_ms, peers, withdrawn, groups }
    rows::Usage { account, events, bytes }
    rows::Used { all, ipv6 }
    rows::ValidatorQuarantine { ed25519, name, begin, end, offense }
}

fn parameters() -> Parameters {
    let mut parameters = Parameters::default();
    for &(name, _, _, most) in Parameters::TABLE {
        assert!(parameters.set(name, most));
    }
    parameters
}

fn revision(policy: Policy) -> rows::Revision {
    rows::Revision {
        number: max(),
        mode: rows::Mode::Enabled,
        at_ms: max(),
        transaction: max(),
        reason: max(),
        policy: policy.into(),
    }
}

fn period(number: u8) -> Period {
    let from_ms = NUMBER_MAX / 2 + u64::from(number);
    Period {
        from_ms,
        until_ms: from_ms + 1,
        key: vec![number; PUBLIC_KEY_BYTES],
    }
}

/// Each clause of a tenant and of `*` has two counters, which keep up to three times its `count`. Four clauses
/// use up the sum of 400, so the row is a little larger than a real one.
fn counters() -> Vec<Counter> {
    let counts = (0..CLAUSES_MAX).map(|clause| {
        if clause < 4 {
            usize::from(COUNT_MAX)
        } else {
            1
        }
    });
    let counters = counts.map(|count| Counter {
        id: max(),
        offences: max(),
        until_ms: max(),
        counts: vec![max(); 3 * count],
    });
    counters.cycle().take(4 * CLAUSES_MAX).collect()
}

/// Writes the largest row through the tree, reads it, and decodes its proof.
fn round_trip<R: Row + Largest>(space: Space) {
    assert_eq!(R::SPACE, space);
    let row: R = max();
    let mut key = keys::single(space);
    key.resize(STATE_KEY_BYTES_MAX, b'k');
    let store = MemoryStore::from_rows(
        Height::ZERO,
        [(key.clone(), encode_canonical(&row))],
        |_| Digest::ZERO,
    )
    .unwrap();
    assert!(rows::read(&store, &key).unwrap() == Some(row), "{space:?}");

    let proof = prove(&store, Height::ZERO, &key).unwrap();
    assert!(
        decode_canonical::<StateProof>(&encode_canonical(&proof))
            .unwrap()
            .value
            .is_some()
    );
}

#[test]
fn largest_value_of_every_row_type_is_written_and_read() {
    for space in Space::ALL {
        match space {
            Space::Activity => round_trip::<rows::Activity>(space),
            Space::Administrators => round_trip::<rows::Administrators>(space),
            Space::AgentClock => round_trip::<rows::AgentClock>(space),
            Space::AgentDue => round_trip::<rows::AgentDue>(space),
            Space::Agents => round_trip::<rows::AgentRow>(space),
            Space::BlockingHosts => round_trip::<rows::BlockingHosts>(space),
            Space::Budgets => round_trip::<rows::Budget>(space),
            Space::Chunks => round_trip::<rows::Chunk>(space),
            Space::Conduct => round_trip::<rows::Conduct>(space),
            Space::Due => round_trip::<rows::Due>(space),
            Space::Epochs => round_trip::<rows::EpochRow>(space),
            Space::Heads => round_trip::<rows::Heads>(space),
            Space::HostRules => round_trip::<rows::HostRules>(space),
            Space::Hosts => round_trip::<rows::HostRow>(space),
            Space::KeyLists => round_trip::<rows::KeyListRow>(space),
            Space::KeyParts => round_trip::<rows::KeyPart>(space),
            Space::Keys => round_trip::<rows::KeyRow>(space),
            Space::Logs => round_trip::<rows::Logs>(space),
            Space::Markers => round_trip::<rows::Marker>(space),
            Space::Marks => round_trip::<rows::Marks>(space),
            Space::Offenses => round_trip::<rows::Offense>(space),
            Space::Offers => round_trip::<rows::Offer>(space),
            Space::Parameters => round_trip::<Parameters>(space),
            Space::Peers => round_trip::<rows::PeerRow>(space),
            Space::Pending => round_trip::<rows::PendingRule>(space),
            Space::Policies => round_trip::<rows::Policies>(space),
            Space::Principals => round_trip::<rows::PrincipalRow>(space),
            Space::Quarantines => round_trip::<rows::ValidatorQuarantine>(space),
            Space::Readers => round_trip::<Reader>(space),
            Space::Recent => round_trip::<rows::RecentRoots>(space),
            Space::Redriven => round_trip::<rows::Redriven>(space),
            Space::Reported => round_trip::<rows::Reported>(space),
            Space::Review => round_trip::<rows::Review>(space),
            Space::Revisions => round_trip::<rows::Revision>(space),
            Space::RightsRevision => round_trip::<rows::RightsRevision>(space),
            Space::Roles => round_trip::<rows::RoleRow>(space),
            Space::RuleCounts => round_trip::<rows::RuleCounts>(space),
            Space::Rules => round_trip::<rows::RuleRow>(space),
            Space::Scopes => round_trip::<rows::ScopeRow>(space),
            Space::Secret => round_trip::<Secret>(space),
            Space::Seen => round_trip::<rows::SeenTransaction>(space),
            Space::SourceCounts => round_trip::<rows::SourceCount>(space),
            Space::Sources => round_trip::<rows::SourceRow>(space),
            Space::Streams => round_trip::<rows::Stream>(space),
            Space::Subjects => round_trip::<SubjectRow>(space),
            Space::Tenants => round_trip::<rows::Tenant>(space),
            Space::Tickets => round_trip::<rows::TicketRow>(space),
            Space::Usage => round_trip::<rows::Usage>(space),
        }
    }
}

#[test]
fn largest_rule_and_peer_keep_the_limits_of_agents() {
    // A cause names keys or partners, but never both.
    let with_keys = rows::Cause {
        partners: List::default(),
        ..max()
    };
    let with_partners = rows::Cause {
        keys: List::default(),
        ..max()
    };
    for cause in [with_keys, with_partners] {
        let rule = rows::RuleRow {
            cause: Some(cause),
            ..max()
        };
        assert!(encode_canonical(&rule).len() <= rows::RULE_BYTES_MAX);
    }
    assert!(encode_canonical(&max::<rows::PeerRow>()).len() <= rows::PEER_BYTES_MAX);
}

#[test]
fn largest_protected_list_of_a_genesis_becomes_a_policy() {
    let protected = List::truncated((0..PROTECTED_MAX).map(|number| Protected {
        kind: Text::new("service").unwrap(),
        value: Text::new(&format!("{number:0VALUE_BYTES_MAX$}")).unwrap(),
    }));
    let chain = chain_of(Genesis {
        protected,
        ..genesis(&Setup::default())
    });
    let policies: rows::Policies = chain.row(&keys::single(Space::Policies)).unwrap();
    assert_eq!(
        policies.named("protected").unwrap().policy.protected.len(),
        PROTECTED_MAX
    );
}
