//! What a chain sends out, as somebody saved it, and what may be done to it.

use cybermesh_proto::Count;
use cybermesh_proto::agree::{Decision, Outbox, OutboxHeads, TopicHeads};
use cybermesh_proto::commits::CommitsRecord;
use cybermesh_proto::genesis::TopicPartitions;
use cybermesh_proto::keys::Scheme;
use cybermesh_proto::merkle::BlockTree;
use cybermesh_proto::message::leaf_bytes;
use cybermesh_proto::message::pb::control::v1::{ControlRecord, Leaf, PolicyRule, Subject};
use cybermesh_proto::message::pb::event::v1::RuleAction;
use cybermesh_proto::receipt::Grounds;
use cybermesh_proto::wire::{List, encode_canonical};
use prost::Message as _;

use crate::chain::Chain;
use crate::cluster::{BEGINNING_US, genesis, members};

/// The places of topics in the genesis.
const TOPICS: [(&str, u16); 4] =
    [("control.commits.v1", 1), ("control.epochs.v1", 3), ("control.events.v1", 4), ("control.policy.v1", 6)];

/// A record in its place.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Kept {
    /// Its topic.
    pub topic: &'static str,
    /// Its partition.
    pub partition: u32,
    /// Its offset.
    pub offset: u64,
    /// Its value.
    pub value: Vec<u8>,
}

/// All that a chain has sent out.
pub struct Bus {
    /// Who decided it.
    pub chain: Chain,
    /// All records, in order.
    pub kept: Vec<Kept>,
    heads: OutboxHeads,
}

impl Bus {
    /// Four validators; `heights` heights, each with two records of events in partition 3 and one of a rule; then `epoch_changes`
    /// times a change of all validators and one more such height.
    #[must_use]
    pub fn new(heights: usize, epoch_changes: usize) -> Self {
        let first = members("node", 4);
        let mut genesis = genesis(&first, Scheme::Ed25519, &[]);
        // As many as the small broker inside stock clients has.
        let four =
            |one: &TopicPartitions| TopicPartitions { partitions: one.partitions.min(4), ..one.clone() };
        genesis.topics = List::new(genesis.topics.iter().map(four).collect()).unwrap();
        let chain = Chain::new(genesis, first);
        let topics = (0_u16..).zip(chain.genesis.genesis().topics.iter());
        let none = |partitions| List::new(vec![Count::ZERO; usize::try_from(partitions).unwrap()]).unwrap();
        let heads = topics.map(|(topic, one)| TopicHeads { topic, seqs: none(one.partitions) });
        let heads = OutboxHeads(List::new(heads.collect()).unwrap());
        let mut bus = Self { chain, kept: Vec::new(), heads };
        (0..heights).for_each(|_| bus.send());
        for epoch in 1..=epoch_changes {
            let epoch_change =
                encode_canonical(bus.chain.change_epoch(members(&format!("epoch-{epoch}"), 4)));
            bus.next("control.epochs.v1", 0);
            bus.keep("control.epochs.v1", 0, epoch_change);
            bus.send();
        }
        bus
    }

    fn send(&mut self) {
        let leaves: Vec<_> = [("control.events.v1", 3), ("control.events.v1", 3), ("control.policy.v1", 0)]
            .map(|(topic, partition)| {
                let seq = self.next(topic, partition);
                let value =
                    if topic == "control.policy.v1" { rule(seq) } else { format!("event {seq}").into() };
                Leaf { topic: topic.into(), partition, seq, key: b"acme\x00203.0.113.1".to_vec(), value }
            })
            .into();
        self.next("control.commits.v1", 0);
        let encoded: Vec<_> = leaves.iter().map(leaf_bytes).collect();
        let tree = BlockTree::new(encoded.iter().map(Vec::as_slice));
        let outbox = Outbox { count: Count::new(3), root: tree.root(), heads_hash: self.heads.hash() };
        let decision = Decision { outbox, ..self.chain.decide(Vec::new()).decision.clone() };
        let height = decision.height.get();
        let grounds = Grounds::Certificate(self.chain.certify(&decision));
        let commits = CommitsRecord { decision, grounds, heads: self.heads.clone() };
        self.keep("control.commits.v1", 0, encode_canonical(&commits));
        for (index, leaf) in leaves.into_iter().enumerate() {
            let path = tree.path(index).unwrap().iter().map(|step| step.as_bytes().to_vec()).collect();
            let (topic, partition) =
                (TOPICS.iter().find(|one| one.0 == leaf.topic).unwrap().0, leaf.partition);
            let index = u64::try_from(index).unwrap();
            let record = ControlRecord { leaf: Some(leaf), height, index, path };
            self.keep(topic, partition, record.encode_to_vec());
        }
    }

    fn next(&mut self, topic: &str, partition: u32) -> u64 {
        let place = TOPICS.iter().find(|one| one.0 == topic).unwrap().1;
        let mut topics = self.heads.0.to_vec();
        let topic = &mut topics[usize::from(place)];
        let mut seqs = topic.seqs.to_vec();
        let seq = &mut seqs[usize::try_from(partition).unwrap()];
        *seq = Count::new(seq.get() + 1);
        let next = seq.get();
        topic.seqs = List::new(seqs).unwrap();
        self.heads = OutboxHeads(List::new(topics).unwrap());
        next
    }

    fn keep(&mut self, topic: &'static str, partition: u32, value: Vec<u8>) {
        let offset = self.kept.iter().filter(|one| (one.topic, one.partition) == (topic, partition)).count();
        self.kept.push(Kept { topic, partition, offset: u64::try_from(offset).unwrap(), value });
    }
}

/// An address is denied to everybody; every third time, that is lifted again.
fn rule(seq: u64) -> Vec<u8> {
    let number = if seq.is_multiple_of(3) { seq - 1 } else { seq };
    let subject = Subject { kind: "ip".into(), value: format!("203.0.113.{number}") };
    let rule = PolicyRule {
        subject: Some(subject),
        action: RuleAction::Deny.into(),
        scope: "*".into(),
        automatic: true,
        lifted: number < seq,
        priority: 100,
        made_at_ms: BEGINNING_US / 1000,
        // The year 2255.
        expires_at_ms: 9_000_000_000_000,
        reason: "for a test".into(),
        rests_on: Vec::new(),
    };
    rule.encode_to_vec()
}

/// The file that `kcat -f '%t %p %o %S\n%s\n'` makes of them.
#[must_use]
pub fn saved(kept: &[Kept]) -> Vec<u8> {
    let one = |Kept { topic, partition, offset, value }: &Kept| {
        let head = format!("{topic} {partition} {offset} {}\n", value.len());
        [head.as_bytes(), value, b"\n"].concat()
    };
    kept.iter().flat_map(one).collect()
}
