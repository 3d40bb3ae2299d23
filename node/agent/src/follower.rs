//! Turns rounds of an untrusted node into proven rules. The logic is pure.
//!
//! **Promises.** A [`RuleSet`] has exactly the rules of `*` and of each prefix of the agent's path
//! at one height, and that height never falls. An expired rule stays until the chain lifts it,
//! because the proven root contains it.
//!
//! **Refusals.** The follower derives the subtrees of a round itself, and accepts the round only if
//! each of them rebuilds its proven root. A refused round changes nothing.
//!
//! **Limits.** The proven count bounds the rows of a round, and each row has a largest size. The
//! caller verifies the certificate of each decision.

#[cfg(test)]
pub(crate) mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use cybermesh_api::pb;
use cybermesh_model::rows::keys::{self, Key};
use cybermesh_model::rows::{
    FrozenRule, PEER_BYTES_MAX, PeerRow, RULE_BYTES_MAX, Rule as _, Space,
};
use cybermesh_model::subtree_hashes::SubtreeHashes;
use cybermesh_proto::consensus::Decision;
use cybermesh_proto::limits::STATE_KEY_BYTES_MAX;
use cybermesh_proto::scope::tenant_of;
use cybermesh_proto::state_proof::{DELETED, EntryProof, key_hash, scope_of, value_hash};
use cybermesh_proto::wire::{decode_canonical, encode_canonical};
use cybermesh_proto::{Code, Digest, Height, Refusal};

/// Changes may have 16,384 rows more than the old and the new subtree together, for rules that came
/// and went in between. All rows are cheaper than more changes.
const PASSING_ROWS_MAX: u64 = 16 * 1024;
const UNREADABLE: &str = "the rules are unproven: a row is forged, or needs a newer agent";

/// The proven rows of an agent at one height. A set shares each list with its predecessor until
/// that list changes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RuleSet {
    /// The height, or 0 for the rules of an earlier chain.
    pub height: Height,
    /// The first height at which the agent had exactly these rules.
    pub changed_height: Height,
    /// The block time of `height`, in ms.
    pub time_ms: u64,
    /// The rules of all scopes that bind the agent.
    pub rules: Arc<[Arc<FrozenRule>]>,
    /// The records of the ticket's agents, if the ticket has peers.
    pub peers: Arc<[Arc<PeerRow>]>,
    /// The id of the subtree of `peers`, or empty.
    pub peers_subtree: Key,
}

#[derive(Clone)]
enum Row {
    Rule(Arc<FrozenRule>),
    Peer(Arc<PeerRow>),
}

/// The accepted rows of one subtree, by hashed key.
#[derive(Default)]
struct Subtree {
    id: Key,
    tree: SubtreeHashes,
    rows: BTreeMap<Digest, Row>,
}

/// The received pages of one subtree. Dropping the value is the rollback.
struct Update {
    id: Key,
    full: bool,
    /// The proven root and number of the rows.
    proven: (Digest, u64),
    /// The number of rows that the node may send.
    allowance: u64,
    received: u64,
    tree: SubtreeHashes,
    changes: BTreeMap<Digest, Option<Row>>,
}

struct ReceivedRound {
    height: Height,
    time_ms: u64,
    state_root: Digest,
    complete: Vec<Update>,
    open: Option<Update>,
}

/// The proven rows of one agent, and the round that is arriving.
pub struct Follower {
    path: String,
    /// The subtrees in the order of a round. The id of the peers is empty until a round has proven
    /// it.
    subtrees: Vec<Subtree>,
    set: RuleSet,
    floor: Height,
    wants_all: bool,
    round: Option<ReceivedRound>,
}

impl Follower {
    /// Starts with the rows of an earlier run, or with an empty set. No round below `floor` is
    /// accepted.
    pub fn new(path: &str, has_peers: bool, set: RuleSet, floor: Height) -> Self {
        let mut ids = keys::read_by_agent(path, None);
        if has_peers {
            ids.push(set.peers_subtree.clone());
        }
        let subtrees = ids
            .into_iter()
            .map(|id| Subtree::restore(id, &set))
            .collect();
        let floor = floor.max(set.height);
        Self {
            path: path.to_owned(),
            subtrees,
            set,
            floor,
            wants_all: false,
            round: None,
        }
    }

    /// Drops an incomplete round, and returns the `since_height` for a new stream.
    pub fn restart(&mut self) -> u64 {
        self.round = None;
        if self.wants_all {
            0
        } else {
            self.set.height.get()
        }
    }

    /// Begins the round of a verified decision.
    pub fn begin(&mut self, decision: &Decision) -> Result<(), Refusal> {
        if let Some(round) = self.round.take() {
            return Err(self.missing(round.complete.len()));
        }
        let Decision {
            height, state_root, ..
        } = *decision;
        if height < self.floor {
            let note = format!(
                "the proof is for height {height}, but the agent has seen height {}",
                self.floor
            );
            return Err(Refusal::new(Code::NodeOldProof, note));
        }
        let time_ms = decision.time_us.ms();
        self.round = Some(ReceivedRound {
            height,
            time_ms,
            state_root,
            complete: Vec::new(),
            open: None,
        });
        Ok(())
    }

    /// Adds the next page, and returns the new set after the last page of a round.
    pub fn add(&mut self, page: pb::SubtreeUpdate) -> Result<Option<RuleSet>, Refusal> {
        let Some(mut round) = self.round.take() else {
            return Err(Refusal::new(
                Code::StateProofForm,
                "the rows belong to no round",
            ));
        };
        let position = round.complete.len();
        let held = self
            .subtrees
            .get(position)
            .filter(|held| self.is_expected(held, &page.subtree));
        let held = held.ok_or_else(|| self.missing(position))?;
        let mut update = match round.open.take() {
            Some(update) if update.id == page.subtree && update.full == page.full => update,
            Some(_) => return Err(self.missing(position)),
            None => Update::open(held, &page, &round.state_root)?,
        };

        let more = page.more;
        if let Err(refusal) = update.add(held, page) {
            // The held rows may be the cause, for example after a damaged file.
            self.wants_all |= !update.full;
            return Err(refusal);
        }

        if more {
            round.open = Some(update);
        } else {
            self.check_own_record(&update)?;
            round.complete.push(update);
        }
        if round.complete.len() < self.subtrees.len() {
            self.round = Some(round);
            return Ok(None);
        }
        Ok(Some(self.accept(round)))
    }

    /// Returns whether a subtree is arriving, and has so far taken no more rows than a download of
    /// all its rows.
    pub(crate) fn is_downloading(&self) -> bool {
        let open = self.round.as_ref().and_then(|round| round.open.as_ref());
        open.is_some_and(|update| update.received <= update.proven.1)
    }

    /// The peers' id names the ticket, and a host that was given several tickets cannot know which
    /// one enrolled it. The agent's own record therefore identifies that subtree.
    fn is_expected(&self, held: &Subtree, id: &[u8]) -> bool {
        if Space::of(&held.id) == Some(Space::Rules) {
            return held.id == id;
        }
        Space::of(id) == Some(Space::Peers)
            && scope_of(id).map(tenant_of) == Some(tenant_of(&self.path))
    }

    fn check_own_record(&self, Update { id, tree, .. }: &Update) -> Result<(), Refusal> {
        let own = key_hash(&[id.as_slice(), self.path.as_bytes()].concat());
        if Space::of(id) == Some(Space::Peers) && tree.get(&own).is_none() {
            return Err(Refusal::new(
                Code::StateProofForm,
                "the peers are those of another ticket",
            ));
        }
        Ok(())
    }

    fn missing(&self, position: usize) -> Refusal {
        let name = match self.subtrees.get(position) {
            Some(held) if !held.id.is_empty() => keys::describe_subtree(&held.id),
            _ => "Peers".to_owned(),
        };
        Refusal::new(
            Code::StateProofForm,
            format!("the round lacks the subtree {name}"),
        )
    }

    fn accept(&mut self, round: ReceivedRound) -> RuleSet {
        let mut rules_changed = false;
        let mut peers_changed = false;
        for (held, update) in self.subtrees.iter_mut().zip(round.complete) {
            // A hashed key covers the id of its subtree, so equal roots mean equal rows.
            if held.tree.rows() == update.tree.rows() {
                continue;
            }
            if Space::of(&update.id) == Some(Space::Peers) {
                self.set.peers_subtree.clone_from(&update.id);
                peers_changed = true;
            } else {
                rules_changed = true;
            }
            held.apply(update);
        }

        let rows = || {
            self.subtrees
                .iter()
                .flat_map(|subtree| subtree.rows.values())
        };
        if rules_changed {
            self.set.rules = rows().filter_map(Row::rule).collect();
        }
        if peers_changed {
            self.set.peers = rows().filter_map(Row::peer).collect();
        }

        if rules_changed || self.set.height == Height::ZERO {
            self.set.changed_height = round.height;
        }
        self.set.height = round.height;
        self.set.time_ms = round.time_ms;
        self.floor = round.height;
        self.wants_all = false;
        self.set.clone()
    }
}

impl Row {
    fn decode(id: &[u8], value: &[u8]) -> Result<Self, Refusal> {
        let row = match Space::of(id) {
            Some(Space::Peers) => decode_canonical::<PeerRow>(value)
                .map(Arc::new)
                .map(Self::Peer),
            _ => decode_canonical::<FrozenRule>(value)
                .map(Arc::new)
                .map(Self::Rule),
        };
        row.map_err(|_| Refusal::new(Code::StateProofRoot, UNREADABLE))
    }

    fn bytes_max(id: &[u8]) -> usize {
        if Space::of(id) == Some(Space::Peers) {
            PEER_BYTES_MAX
        } else {
            RULE_BYTES_MAX
        }
    }

    fn rule(&self) -> Option<Arc<FrozenRule>> {
        if let Self::Rule(rule) = self {
            Some(Arc::clone(rule))
        } else {
            None
        }
    }

    fn peer(&self) -> Option<Arc<PeerRow>> {
        if let Self::Peer(peer) = self {
            Some(Arc::clone(peer))
        } else {
            None
        }
    }
}

impl Subtree {
    /// Rebuilds the tree of the stored rows that belong to the subtree `id`.
    fn restore(id: Key, set: &RuleSet) -> Self {
        let mut rows = BTreeMap::new();
        let mut leaves = BTreeMap::new();
        let mut add = |key: Key, value: Vec<u8>, row: Row| {
            let hash = key_hash(&key);
            rows.insert(hash, row);
            leaves.insert(hash, Some(value_hash(&value)));
        };
        if Space::of(&id) == Some(Space::Peers) {
            for peer in set.peers.iter() {
                let key = [id.as_slice(), peer.path.as_str().as_bytes()].concat();
                add(key, encode_canonical(&**peer), Row::Peer(Arc::clone(peer)));
            }
        }

        let scope = scope_of(&id).filter(|_| Space::of(&id) == Some(Space::Rules));
        for rule in set
            .rules
            .iter()
            .filter(|rule| Some(rule.scope.as_str()) == scope)
        {
            add(
                rule.effect().key(),
                encode_canonical(&**rule),
                Row::Rule(Arc::clone(rule)),
            );
        }
        let mut tree = SubtreeHashes::default();
        tree.update(leaves);
        Self { id, tree, rows }
    }

    fn apply(&mut self, update: Update) {
        if update.full || update.id != self.id {
            self.rows.clear();
        }
        for (hash, row) in update.changes {
            match row {
                Some(row) => self.rows.insert(hash, row),
                None => self.rows.remove(&hash),
            };
        }
        self.id = update.id;
        self.tree = update.tree;
    }
}

impl Update {
    /// Verifies the entry on the first page of a subtree.
    fn open(
        held: &Subtree,
        page: &pb::SubtreeUpdate,
        state_root: &Digest,
    ) -> Result<Self, Refusal> {
        let entry: EntryProof = decode_canonical(&page.entry)?;
        if entry.root(&page.subtree)? != *state_root {
            let name = keys::describe_subtree(&page.subtree);
            let note = format!(
                "the entry of the subtree {name} does not lead to the decision's state root"
            );
            return Err(Refusal::new(Code::StateProofRoot, note));
        }

        let proven = entry.rows();
        // Changes of another subtree than the held one apply to no rows.
        let (tree, allowance) = if page.full || held.id != page.subtree {
            (SubtreeHashes::default(), proven.1)
        } else {
            (
                held.tree.clone(),
                proven
                    .1
                    .saturating_add(held.rows.len() as u64 + PASSING_ROWS_MAX),
            )
        };
        let id = page.subtree.clone();
        let changes = BTreeMap::new();
        Ok(Self {
            id,
            full: page.full,
            proven,
            allowance,
            received: 0,
            tree,
            changes,
        })
    }

    /// Applies a page, and compares the root after the last page.
    fn add(&mut self, held: &Subtree, page: pb::SubtreeUpdate) -> Result<(), Refusal> {
        let count = page.rows.len() as u64;
        self.received += count;
        if self.received > self.allowance || (page.more && count == 0) {
            return Err(self.false_rows());
        }

        // Among changes, a later row replaces an earlier row with the same key. All rows name each
        // key once.
        let mut rows = BTreeMap::new();
        for pb::StateRow { key, value } in page.rows {
            let is_oversized =
                key.len() > STATE_KEY_BYTES_MAX || value.len() > Row::bytes_max(&self.id);
            let is_deleted = value == DELETED;
            let is_repeated = rows.insert(key, (!is_deleted).then_some(value)).is_some();
            if is_oversized || (self.full && (is_deleted || is_repeated)) {
                return Err(self.false_rows());
            }
        }

        let mut leaves = BTreeMap::new();
        for (key, value) in rows {
            if !key.starts_with(&self.id) {
                return Err(self.false_rows());
            }

            let hash = key_hash(&key);
            let leaf = value.as_deref().map(value_hash);
            let earlier = self.tree.get(&hash);
            if self.full && earlier.is_some() {
                return Err(self.false_rows());
            }
            if leaf == earlier {
                continue;
            }

            let row = match &value {
                None => None,
                // A second download of all rows shares the rows that the agent has.
                Some(_) if leaf == held.tree.get(&hash) => held.rows.get(&hash).cloned(),
                Some(value) => Some(Row::decode(&self.id, value)?),
            };
            self.changes.insert(hash, row);
            leaves.insert(hash, leaf);
        }

        self.tree.update(leaves);
        if page.more || self.tree.rows() == self.proven {
            Ok(())
        } else {
            Err(self.false_rows())
        }
    }

    fn false_rows(&self) -> Refusal {
        let name = keys::describe_subtree(&self.id);
        let count = self.proven.1;
        let note = format!(
            "the {name} differ from the {count} proven rows: a row was dropped, added or altered"
        );
        Refusal::new(Code::StateProofRoot, note)
    }
}
