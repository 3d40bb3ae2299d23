//! Builds the keys of state rows.

use std::net::IpAddr;

use cybermesh_proto::access::ALL_TENANTS;
use cybermesh_proto::consensus::Validator;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::keys::Algorithm;
use cybermesh_proto::scope::{prefixes, tenant_of};
use cybermesh_proto::state_proof::{scope_of, subtree_of};
use cybermesh_proto::{Digest, Epoch, Height, ItemId, Kid};
use smallvec::SmallVec;

use super::{Account, AgentRow, Effect, HostRow, Origin, Rule as _, RuleRow, Space, TicketRow};
use crate::policy::PolicyId;
use crate::subject::{Kind, Subject};

/// The key of a row.
pub type Key = Vec<u8>;

/// A key that needs no allocation, unless it is unusually long.
pub(crate) type InlineKey = SmallVec<[u8; 128]>;

/// A key range with an inclusive start and an exclusive end.
pub type Bounds = (Key, Key);

/// A registered key with its tenant, which is the scope of all rows about the key's events.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ProducerId<'a> {
    /// The tenant that owns the key.
    pub tenant: &'a str,
    /// The key id.
    pub kid: Kid,
}

/// Returns the id of a subtree, with which all its keys begin.
#[must_use]
pub fn subtree(space: Space, scope: &str) -> Key {
    scoped(space, scope, &[])
}

/// Names a subtree for people, such as `Rules of acme`.
#[must_use]
pub fn describe_subtree(id: &[u8]) -> String {
    match Space::of(id).zip(scope_of(id)) {
        Some((space, scope)) => format!("{space:?} of {scope}"),
        None => hex::encode(id),
    }
}

/// Concatenates the id of a subtree and `parts`.
fn scoped(space: Space, scope: &str, parts: &[&[u8]]) -> Key {
    inline(space, scope, parts).to_vec()
}

fn inline(space: Space, scope: &str, parts: &[&[u8]]) -> InlineKey {
    let mut key = InlineKey::new();
    key.push(space as u8);
    key.extend_from_slice(scope.as_bytes());
    key.push(0);
    for part in parts {
        key.extend_from_slice(part);
    }
    key
}

/// Returns a key in the scope `*`.
#[must_use]
pub fn key_of(space: Space, parts: &[&[u8]]) -> Key {
    scoped(space, ALL_TENANTS, parts)
}

/// Returns the part of a key that follows its subtree id.
#[must_use]
pub fn name_of(key: &[u8]) -> &[u8] {
    subtree_of(key)
        .and_then(|id| key.strip_prefix(id))
        .unwrap_or_default()
}

/// Returns the range of keys whose leading number is below `end`, or the whole space for `None`.
#[must_use]
pub fn below(space: Space, end: Option<u64>) -> Bounds {
    let from = key_of(space, &[]);
    let until = match end {
        Some(end) => key_of(space, &[&end.to_be_bytes()]),
        None => vec![(space as u8).saturating_add(1)],
    };
    (from, until)
}

/// Returns the smallest key above `key`. A scan resumes there, because restarting would revisit
/// every row that the scan has deleted.
#[must_use]
pub fn successor(key: &[u8]) -> Key {
    [key, &[0]].concat()
}

/// Returns the key of a space that has only one row.
#[must_use]
pub fn single(space: Space) -> Key {
    key_of(space, &[])
}

/// Returns the key of an epoch's validator set.
#[must_use]
pub fn epoch(epoch: Epoch) -> Key {
    key_of(Space::Epochs, &[&epoch.get().to_be_bytes()])
}

/// Returns the key of the administrator set that starts at a height.
#[must_use]
pub fn administrators(from: Height) -> Key {
    key_of(Space::Administrators, &[&from.get().to_be_bytes()])
}

/// Returns the key of a registered key's row or of its key list.
#[must_use]
pub fn by_kid(space: Space, kid: &Kid) -> Key {
    key_of(space, &[kid.0.as_bytes()])
}

/// Works like [`by_kid`], for the lookups of each finding.
pub fn inline_by_kid(space: Space, kid: &Kid) -> InlineKey {
    inline(space, ALL_TENANTS, &[kid.0.as_bytes()])
}

/// Returns the key of a role, a principal or a tenant.
#[must_use]
pub fn by_name(space: Space, name: &str) -> Key {
    key_of(space, &[name.as_bytes()])
}

/// Returns the key of the row that reserves a public key.
#[must_use]
pub fn key_part(algorithm: Algorithm, key: &[u8]) -> Key {
    let name = sha256(&[&[u8::from(algorithm)], key]);
    key_of(Space::KeyParts, &[name.as_bytes()])
}

/// Returns the key of a producer's conduct.
#[must_use]
pub fn conduct(producer: ProducerId<'_>) -> Key {
    scoped(
        Space::Conduct,
        producer.tenant,
        &[producer.kid.0.as_bytes()],
    )
}

/// Returns the key of a stream's window.
#[must_use]
pub fn stream(producer: ProducerId<'_>, stream: u32) -> Key {
    scoped(
        Space::Streams,
        producer.tenant,
        &[producer.kid.0.as_bytes(), &stream.to_be_bytes()],
    )
}

fn in_stream(space: Space, producer: ProducerId<'_>, stream: u32, rest: &[u8]) -> Key {
    scoped(
        space,
        producer.tenant,
        &[producer.kid.0.as_bytes(), &stream.to_be_bytes(), rest],
    )
}

/// Returns the key of a chunk's bitmap.
#[must_use]
pub fn chunk(producer: ProducerId<'_>, stream: u32, chunk: u64) -> Key {
    in_stream(Space::Chunks, producer, stream, &chunk.to_be_bytes())
}

/// Returns the key of a group's marks.
#[must_use]
pub fn marks(producer: ProducerId<'_>, stream: u32, group: u64) -> Key {
    in_stream(Space::Marks, producer, stream, &group.to_be_bytes())
}

/// Returns the key of a subject's row in a tenant, on a host or in a fleet.
#[must_use]
pub fn score(scope: &str, subject: &Subject) -> Key {
    inline_score(scope, subject).to_vec()
}

/// Works like [`score`], for the lookup of each finding.
pub fn inline_score(scope: &str, Subject { kind, value }: &Subject) -> InlineKey {
    inline(
        Space::Subjects,
        scope,
        &[kind.as_str().as_bytes(), &[0], value.as_str().as_bytes()],
    )
}

/// Returns the scope, the subject's kind and the subject's value in the key of a score.
pub fn parts_of_score(key: &[u8]) -> Option<[&str; 3]> {
    let mut parts = std::str::from_utf8(key.get(1..)?).ok()?.split('\0');
    Some([parts.next()?, parts.next()?, parts.next()?])
}

/// Returns the key of a rule.
#[must_use]
pub fn rule(subject: &Subject, scope: &str, origin: Origin, action: u8) -> Key {
    about(Space::Rules, scope, subject, &[0, origin.into(), action])
}

/// Returns the key of a requested rule.
#[must_use]
pub fn requested_rule(subject: &Subject, scope: &str, action: u8) -> Key {
    rule(subject, scope, Origin::Requested, action)
}

impl Effect<'_> {
    /// Returns the key of the rule's row.
    #[must_use]
    pub fn key(self) -> Key {
        let mut key = rule(
            self.subject,
            self.scope.as_str(),
            self.origin,
            self.action.into(),
        );
        key.extend(self.list.iter().flat_map(|list| list.as_str().bytes()));
        key
    }
}

impl RuleRow {
    /// Returns the key of the rule's row.
    #[must_use]
    pub fn key(&self) -> Key {
        self.effect().key()
    }
}

/// Returns the key of a tenant's offer.
#[must_use]
pub fn offer(tenant: &str, subject: &Subject) -> Key {
    about(Space::Offers, tenant, subject, &[])
}

/// Returns the range of the pending rules for one subject, scope and action.
#[must_use]
pub fn pending_rules(subject: &Subject, scope: &str, action: u8) -> Bounds {
    let name = sha256(&[&requested_rule(subject, scope, action)]);
    let bound = |end| scoped(Space::Pending, tenant_of(scope), &[name.as_bytes(), &[end]]);
    (bound(0), bound(1))
}

/// Returns the key under which a rule is proposed. Operators, each policy and each list have keys
/// of their own.
#[must_use]
pub fn pending(rule: &RuleRow) -> Key {
    let mut key = pending_rules(&rule.subject, rule.scope.as_str(), rule.action.into()).0;
    key.push(rule.origin.into());
    key.extend(rule.list.iter().flat_map(|list| list.as_str().bytes()));
    if rule.origin.is_automatic()
        && let Some(cause) = &rule.cause
    {
        key.extend(cause.policy.to_string().bytes());
    }
    key
}

/// Returns the key of a revision of a tenant's policies.
#[must_use]
pub fn revision(tenant: &str, number: u64) -> Key {
    scoped(Space::Revisions, tenant, &[&number.to_be_bytes()])
}

/// Returns the key of a reader.
#[must_use]
pub fn reader(tenant: &str, name: &str) -> Key {
    scoped(Space::Readers, tenant, &[name.as_bytes()])
}

/// Returns the key of a policy's activity for a tenant.
#[must_use]
pub fn activity(tenant: &str, policy: &PolicyId) -> Key {
    of_policy(Space::Activity, tenant, policy)
}

/// Returns the key of a budget. `part` names a family or a /48, and `holders` has the ids of keys,
/// or one hash of partners.
#[must_use]
pub fn budget(tenant: &str, policy: &PolicyId, holders: &[Digest], part: &str) -> Key {
    let mut key = [
        &of_policy(Space::Budgets, tenant, policy),
        &[0][..],
        part.as_bytes(),
        &[0],
    ]
    .concat();
    key.extend(holders.iter().flat_map(Digest::as_bytes));
    key
}

/// Returns the key of the marker of a stream's commands about one target.
#[must_use]
pub fn marker(producer: ProducerId<'_>, stream: u32, target: &Digest) -> Key {
    in_stream(Space::Markers, producer, stream, target.as_bytes())
}

/// Returns the key of an account's usage.
#[must_use]
pub fn usage(tenant: &str, account: &Account) -> Key {
    let PolicyId {
        tenant: owner,
        name,
    } = &account.policy;
    let kid = account.kid.as_ref();
    scoped(
        Space::Usage,
        tenant,
        &[
            owner.as_str().as_bytes(),
            b"/",
            name.as_str().as_bytes(),
            &[0, account.quota],
            kid.map_or(&[], |kid| kid.0.as_bytes()),
            if account.is_for_commands { &[1] } else { &[] },
        ],
    )
}

fn of_policy(space: Space, tenant: &str, policy: &PolicyId) -> Key {
    scoped(
        space,
        tenant,
        &[
            policy.tenant.as_str().as_bytes(),
            b"/",
            policy.name.as_str().as_bytes(),
        ],
    )
}

/// Returns the range of all keys of a space, in all scopes.
#[must_use]
pub fn whole_space(space: Space) -> Bounds {
    (vec![space as u8], vec![(space as u8).saturating_add(1)])
}

/// Returns the key ranges of the rules of one scope that match `subject`, most specific subject
/// first. A rule matches if it names the subject or an enclosing address prefix, and the kill
/// switch matches every subject.
#[must_use]
pub fn matching_rules(scope: &str, subject: &Subject) -> Vec<Bounds> {
    let range = |subject| {
        (
            about(Space::Rules, scope, subject, &[0]),
            about(Space::Rules, scope, subject, &[1]),
        )
    };
    covering(subject)
        .iter()
        .chain(&[Subject::automatic_rules()])
        .map(range)
        .collect()
}

/// Returns the subject, followed by all enclosing prefixes or wildcards, from longest to shortest.
#[must_use]
pub fn covering(subject: &Subject) -> Vec<Subject> {
    let value = subject.value.as_str();
    let (address, length) = match subject.kind() {
        Kind::Ip => (value, None),
        Kind::Cidr => value
            .split_once('/')
            .map_or((value, None), |(address, length)| {
                (address, length.parse().ok())
            }),
        _ => {
            return std::iter::once(subject.clone())
                .chain(subject.wildcards())
                .collect();
        }
    };
    let Ok(address) = address.parse::<IpAddr>() else {
        return vec![subject.clone()];
    };

    let most: u8 = if address.is_ipv4() { 32 } else { 128 };
    let wider = (0..length.unwrap_or(most)).rev();
    let wider = wider.filter_map(|length| Subject::parse("cidr", &format!("{address}/{length}")));
    std::iter::once(subject.clone()).chain(wider).collect()
}

/// Returns the key of the row that lists a path with rules.
#[must_use]
pub fn scope(path: &str) -> Key {
    scoped(Space::Scopes, tenant_of(path), &[path.as_bytes()])
}

/// Returns the key of the host of a host key's owner.
#[must_use]
pub fn host(tenant: &str, owner: &str) -> Key {
    scoped(Space::Hosts, tenant, &[owner.as_bytes()])
}

impl AgentRow {
    /// Returns the key of the row that names the agent's host key, if it has one.
    #[must_use]
    pub fn host_row_key(&self) -> Key {
        let owner = HostRow::owner(&self.peer.kid);
        host(tenant_of(self.peer.path.as_str()), owner.as_str())
    }
}

/// Returns the scope of the subject rows in which a tenant's host keys count together. No path has
/// this name.
#[must_use]
pub fn fleet_scope(tenant: &str) -> String {
    format!("{tenant}/*")
}

/// Returns the range of the hosts that have active, or else pending, rules about a subject. The
/// key of a host is the start of the range, followed by the host's path.
#[must_use]
pub fn host_rules(tenant: &str, subject: &Subject, is_pending: bool) -> Bounds {
    let bound = |end| about(Space::HostRules, tenant, subject, &[0, end]);
    if is_pending {
        (bound(1), bound(2))
    } else {
        (bound(0), bound(1))
    }
}

/// Returns the key of the hosts that block a subject.
#[must_use]
pub fn blocking_hosts(tenant: &str, subject: &Subject) -> Key {
    about(Space::BlockingHosts, tenant, subject, &[])
}

/// Returns the key of a ticket.
#[must_use]
pub fn ticket(tenant: &str, kid: &Kid) -> Key {
    scoped(Space::Tickets, tenant, &[kid.0.as_bytes()])
}

impl TicketRow {
    /// Returns the key of the ticket's row.
    #[must_use]
    pub fn key(&self) -> Key {
        ticket(tenant_of(self.scope.as_str()), &self.kid)
    }
}

/// Returns the key of an agent.
#[must_use]
pub fn agent(path: &str) -> Key {
    scoped(Space::Agents, tenant_of(path), &[path.as_bytes()])
}

/// Returns the range of the agents whose paths lie below `scope`, which is not `*`.
#[must_use]
pub fn agents_below(scope: &str) -> Bounds {
    // The character `0` follows `/`.
    (
        agent(&format!("{scope}/")),
        scoped(Space::Agents, tenant_of(scope), &[scope.as_bytes(), b"0"]),
    )
}

/// Returns the id of the subtree with the records of a ticket's agents.
#[must_use]
pub fn peers(tenant: &str, ticket: &Kid) -> Key {
    subtree(
        Space::Peers,
        &format!("{tenant}/{}", hex::encode(ticket.0.as_bytes())),
    )
}

/// Returns the key of an agent's record among the agents of its ticket.
#[must_use]
pub fn peer(ticket: &Kid, path: &str) -> Key {
    [peers(tenant_of(path), ticket).as_slice(), path.as_bytes()].concat()
}

/// Returns the ids of the subtrees that an agent reads, in the order of a round. `peers_of` is the
/// agent's ticket, if that ticket has peers.
#[must_use]
pub fn read_by_agent(path: &str, peers_of: Option<&Kid>) -> Vec<Key> {
    let rules = prefixes(path).map(|scope| subtree(Space::Rules, scope));
    rules
        .chain(peers_of.map(|ticket| peers(tenant_of(path), ticket)))
        .collect()
}

/// Returns the key of a source. With an empty name, the result is the prefix of all sources of the
/// owner.
#[must_use]
pub fn source(tenant: &str, owner: &str, name: &str) -> Key {
    scoped(
        Space::Sources,
        tenant,
        &[owner.as_bytes(), &[0], name.as_bytes()],
    )
}

/// Returns the key of the number of an owner's sources.
#[must_use]
pub fn source_count(tenant: &str, owner: &str) -> Key {
    scoped(Space::SourceCounts, tenant, &[owner.as_bytes()])
}

/// Returns the key of an agent's deadline. Deadlines sort by time.
#[must_use]
pub fn agent_due(at_ms: u64, path: &str) -> Key {
    key_of(Space::AgentDue, &[&at_ms.to_be_bytes(), path.as_bytes()])
}

/// Returns the range of all keys of a subtree.
#[must_use]
pub fn whole(subtree: Key) -> Bounds {
    let below = [subtree.strip_suffix(&[0]).unwrap_or(&subtree), &[1]].concat();
    (subtree, below)
}

/// Returns the key of an expiry. Expiries sort by time, then by the hash of the expiring row's key.
#[must_use]
pub fn due(at_ms: u64, about: &[u8]) -> Key {
    key_of(
        Space::Due,
        &[&at_ms.to_be_bytes(), sha256(&[about]).as_bytes()],
    )
}

/// Returns the lower bound of all expiries at or after `at_ms`.
#[must_use]
pub fn due_from(at_ms: u64) -> Key {
    key_of(Space::Due, &[&at_ms.to_be_bytes()])
}

/// Returns the key of a validator's row. The row key uses the Ed25519 key, because indices change
/// between epochs.
#[must_use]
pub fn by_validator(space: Space, validator: &Validator) -> Key {
    key_of(space, &[&validator.ed25519.0])
}

/// Returns the key of a quarantine. The key includes the end, because earlier quarantines stay
/// while they affect leader selection.
#[must_use]
pub fn quarantine(ed25519: &[u8; 32], end: Height) -> Key {
    key_of(Space::Quarantines, &[ed25519, &end.get().to_be_bytes()])
}

/// Returns the range of a validator's quarantines that end after `height`.
#[must_use]
pub fn quarantines_after(ed25519: &[u8; 32], height: Height) -> Bounds {
    let below = key_of(Space::Quarantines, &[ed25519, &u64::MAX.to_be_bytes()]);
    (quarantine(ed25519, height.next()), below)
}

/// Returns the key of a row that is indexed by topic.
#[must_use]
pub fn by_topic(space: Space, topic: u16) -> Key {
    key_of(space, &[&topic.to_be_bytes()])
}

/// Returns the key of an offense. Offenses sort by epoch, so old epochs can be pruned as a range.
#[must_use]
pub fn offense(epoch: Epoch, id: &ItemId) -> Key {
    key_of(
        Space::Offenses,
        &[&epoch.get().to_be_bytes(), id.0.as_bytes()],
    )
}

/// Returns the key of a governance transaction's replay marker.
#[must_use]
pub fn seen(valid_until_ms: u64, id: &ItemId) -> Key {
    key_of(
        Space::Seen,
        &[&valid_until_ms.to_be_bytes(), id.0.as_bytes()],
    )
}

/// Returns the key of the redrive state of a sequence number.
#[must_use]
pub fn redriven(producer: ProducerId<'_>, stream: u32, seq: u64) -> Key {
    in_stream(Space::Redriven, producer, stream, &seq.to_be_bytes())
}

/// Returns the key of a height's roots. The rows form a ring buffer, so new heights overwrite old
/// heights.
#[must_use]
pub fn recent(height: Height) -> Key {
    let slot = height
        .get()
        .checked_rem(super::RecentRoots::KEPT)
        .unwrap_or_default();
    key_of(Space::Recent, &[&slot.to_be_bytes()])
}

/// Joins kind and value with a zero byte, which cannot occur in either text.
fn about(space: Space, scope: &str, Subject { kind, value }: &Subject, end: &[u8]) -> Key {
    scoped(
        space,
        scope,
        &[
            kind.as_str().as_bytes(),
            &[0],
            value.as_str().as_bytes(),
            end,
        ],
    )
}
