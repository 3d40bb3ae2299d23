//! A chain that decides blocks on demand and keeps all their outbound records.

use std::collections::BTreeMap;

use cybermesh_effects::items::{event, governance, signed};
use cybermesh_effects::system_items::{parameters, validators};
use cybermesh_effects::{Account, Setup, TestChain};
use cybermesh_executor::applied::{Applied, OutboundBody};
use cybermesh_executor::outbound::{heads, leaf_of_item, name};
use cybermesh_executor::rows::{Confirmed, Publisher, Space, keys};
use cybermesh_fixtures::fake::validator;
use cybermesh_ingest::relay::{OutboundRecord, OutboxReader, StoreReadError};
use cybermesh_proto::commits::CommitsRecord;
use cybermesh_proto::consensus::{
    AttestationStatement, Decision, DecisionCertificate, EpochChange, Item, QuorumSignatures,
};
use cybermesh_proto::genesis::Bus;
use cybermesh_proto::keys::ValidatorSignature;
use cybermesh_proto::merkle::BlockTree;
use cybermesh_proto::message::pb::control::v1::{ControlRecord, Leaf};
use cybermesh_proto::receipt::DecisionProof;
use cybermesh_proto::wire::encode_canonical;
use cybermesh_proto::{Height, ValidatorIndex};
use cybermesh_verify::{Partition, Topics};
use prost::Message as _;

pub struct Chain {
    pub test_chain: TestChain,
    pub topics: Topics,
    pub now_ms: u64,
    det: Account,
    seq: u64,
    sent: BTreeMap<Height, Vec<OutboundRecord>>,
    heights: BTreeMap<(Partition, u64), Height>,
    decisions: BTreeMap<Height, (u64, Decision)>,
    /// The publisher term, the confirmed cursor and the time after each height.
    pub states: BTreeMap<Height, (Publisher, BTreeMap<Partition, u64>, u64)>,
    pub epoch_changes: Vec<(Height, EpochChange)>,
}

impl Chain {
    pub fn new() -> Self {
        let det = Account::producer("det-1", "acme");
        let test_chain =
            TestChain::new(&Setup { accounts: vec![det.clone()], bus: Bus::Kafka, ..Setup::default() });
        let topics = Topics::new(&test_chain.trusted).unwrap();
        // Terms are short, because most bugs show when the publisher changes.
        let short = parameters(&[("stall_cap_ms", 6000), ("stall_ms", 2000), ("term_ms", 3000)]);
        let short = governance(test_chain.chain.id, 50, 1, short, &["admin-1", "admin-2"]);
        let mut chain = Self {
            test_chain,
            topics,
            now_ms: cybermesh_effects::BEGIN_MS + 1000,
            det,
            seq: 0,
            sent: BTreeMap::new(),
            heights: BTreeMap::new(),
            decisions: BTreeMap::new(),
            states: BTreeMap::new(),
            epoch_changes: Vec::new(),
        };
        chain.block(1, vec![short]);
        chain
    }

    /// Replaces one validator, which ends the epoch.
    pub fn change_validators(&mut self) {
        let action = validators(&["node-4"], &[validator("node-5")]);
        let until = self.height().get() + 50;
        let change = governance(self.test_chain.chain.id, until, 2, action, &["admin-1", "admin-2"]);
        self.block(1, vec![change]);
        assert_eq!(self.epoch_changes.len(), 1);
    }

    pub fn height(&self) -> Height {
        self.test_chain.parent.height
    }

    /// Creates the next signed event, about the subject with this number.
    pub fn event(&mut self, subject: u64) -> Item {
        self.seq += 1;
        let value = format!("user-{subject}@example");
        signed(&self.det, &event(&self.det, 0, self.seq, self.now_ms, "mailbox", &value))
    }

    /// Advances the time by `ms`, then decides and certifies a block.
    pub fn block(&mut self, ms: u64, items: Vec<Item>) -> Applied {
        self.now_ms += ms;
        let epoch = self.test_chain.epoch;
        let applied = self.test_chain.batches(self.now_ms, vec![items.clone()]);
        let decision = &applied.decision;
        let height = decision.height;
        let mut sent = Vec::new();
        let mut last = None;
        if let Some(next) = &applied.next {
            let decision = decision.clone();
            let next = next.clone();
            let epoch_change = EpochChange { certificate: certificate(&decision), decision, next };
            let partition = self.topics.epochs();
            let seq = epoch.next().get();
            last = Some(OutboundRecord {
                traceparent: None,
                partition,
                seq,
                key: Vec::new(),
                value: encode_canonical(&epoch_change),
            });
            self.epoch_changes.push((height, epoch_change));
        }
        if !applied.outbound.is_empty() {
            let heads = heads(&self.test_chain.chain, &self.test_chain.store, epoch).unwrap();
            let seq =
                heads.0.iter().find(|one| one.topic == self.topics.commits().topic).unwrap().seqs[0].get();
            self.decisions.insert(height, (seq, decision.clone()));
            let decision_proof = DecisionProof::Certificate(certificate(decision));
            let record = CommitsRecord { decision: decision.clone(), decision_proof, heads };
            let partition = self.topics.commits();
            let value = encode_canonical(&record);
            sent.push(OutboundRecord { partition, seq, key: Vec::new(), value, traceparent: None });
            sent.extend(self.leaves(&items, &applied).into_iter().chain(last));
            self.heights.extend(sent.iter().map(|one| ((one.partition, one.seq), height)));
            self.sent.insert(height, sent);
        }
        let term = self.test_chain.row(&keys::single(Space::Publisher)).unwrap();
        let confirmed = |partition: Partition| {
            let row = self.test_chain.row::<Confirmed>(&keys::by_topic(Space::Confirmed, partition.topic));
            let end = row.and_then(|row| row.ends.get(partition.number as usize).copied());
            (partition, end.unwrap_or_default().seq)
        };
        self.states.insert(height, (term, self.topics.partitions().map(confirmed).collect(), self.now_ms));
        applied
    }

    fn leaves(&self, items: &[Item], applied: &Applied) -> Vec<OutboundRecord> {
        let hashes: Vec<_> = applied.outbound.iter().map(|row| row.leaf_hash).collect();
        let tree = BlockTree::of_hashes(&hashes);
        let leaf = |(index, row): (usize, &cybermesh_executor::applied::OutboundRow)| {
            let leaf = match &row.body {
                OutboundBody::Inline(bytes) => Leaf::decode(bytes.as_slice()).unwrap(),
                OutboundBody::Item { index } => {
                    let item = &items[*index as usize];
                    let decided = &applied.items[*index as usize];
                    let (key, value) = leaf_of_item(row.topic, item, decided.outcome, self.now_ms).unwrap();
                    Leaf { topic: name(row.topic).into(), partition: row.partition, seq: row.seq, key, value }
                }
            };
            let path = tree.path(index).unwrap().iter().map(|step| step.as_bytes().to_vec()).collect();
            let key = leaf.key.clone();
            let height = applied.decision.height.get();
            let record = ControlRecord { leaf: Some(leaf), height, index: index as u64, path };
            let partition = Partition { topic: row.topic, number: row.partition };
            OutboundRecord { partition, seq: row.seq, key, value: record.encode_to_vec(), traceparent: None }
        };
        applied.outbound.iter().enumerate().map(leaf).collect()
    }

    /// Returns the outbox of a node that knows the chain up to `height`.
    pub const fn up_to(&self, height: Height) -> ChainView<'_> {
        ChainView { chain: self, height }
    }

    /// Returns the highest sequence number of each partition.
    pub fn heads(&self) -> BTreeMap<Partition, u64> {
        // The keys ascend, so each partition's highest number overwrites the others.
        self.heights.keys().copied().collect()
    }

    /// Returns the records that must be on the broker before this one: the earlier epoch changes and the commits
    /// record of its height, or all earlier records for an epoch change.
    pub fn needed_by(&self, partition: Partition, seq: u64) -> Vec<(Partition, u64)> {
        let (commits, epochs) = (self.topics.commits(), self.topics.epochs());
        let height = self.heights[&(partition, seq)];
        let is_needed = |(one, _): (Partition, u64), at: Height| {
            if one == epochs { at < height } else { partition == epochs || (one == commits && at == height) }
        };
        let earlier = self.heights.iter().filter(|(one, at)| **at <= height && **one != (partition, seq));
        earlier.filter(|(one, at)| is_needed(**one, **at)).map(|(one, _)| *one).collect()
    }

    /// Returns the record with this sequence number, as a node's API would.
    pub fn record(&self, partition: Partition, seq: u64) -> Option<&OutboundRecord> {
        let height = self.heights.get(&(partition, seq))?;
        self.sent[height].iter().find(|one| (one.partition, one.seq) == (partition, seq))
    }
}

/// Builds a certificate with dummy signatures from three of four validators.
pub fn certificate(decision: &Decision) -> DecisionCertificate {
    let AttestationStatement { epoch, view, height, decision, .. } = AttestationStatement::of(decision);
    let by = |index| (ValidatorIndex::new(index).unwrap(), ValidatorSignature::new(vec![0; 64]).unwrap());
    let attestations = QuorumSignatures::new((0..3).map(by).collect()).unwrap();
    DecisionCertificate { epoch, view, height, decision, attestations }
}

pub struct ChainView<'a> {
    chain: &'a Chain,
    height: Height,
}

impl OutboxReader for ChainView<'_> {
    fn next_height(&self, from: Height) -> Result<Option<Height>, StoreReadError> {
        Ok(self.chain.sent.range(from..).next().map(|(height, _)| *height).filter(|one| *one <= self.height))
    }

    fn records(&self, height: Height) -> Result<Vec<OutboundRecord>, StoreReadError> {
        Ok(self.chain.sent.get(&height).cloned().unwrap_or_default())
    }

    fn height_of(&self, partition: Partition, seq: u64) -> Result<Option<Height>, StoreReadError> {
        Ok(self.chain.heights.get(&(partition, seq)).copied().filter(|one| *one <= self.height))
    }

    fn decision(&self, height: Height) -> Result<Option<(u64, Decision)>, StoreReadError> {
        Ok(self.chain.decisions.get(&height).cloned().filter(|_| height <= self.height))
    }
}
