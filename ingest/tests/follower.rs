//! Tests what a bridge's verifier takes from its node, and which positions the bridge reports and trusts.

use std::collections::{BTreeMap, BTreeSet};

use cybermesh_fixtures::fake::AcceptAll;
use cybermesh_ingest::relay::{
    Effect, HeightRecords, Input, OutboxReader, Position, Relay, Resume, Start, StoreReadError,
};
use cybermesh_proto::commits::{CommitsRecord, decode_value, encode_value};
use cybermesh_proto::consensus::{Decision, EpochChange, OutboxHeads};
use cybermesh_proto::receipt::DecisionProof;
use cybermesh_proto::{Digest, Epoch, Height, PROTOCOL_VERSION};
use cybermesh_verify::{Partition, RecordStatus};

use crate::common::chain::{Chain, certificate};

/// Returns a chain with events in eight blocks.
fn chain() -> Chain {
    let mut chain = Chain::new();
    for _ in 0..8 {
        let items = (0..4).map(|subject| chain.event(subject)).collect();
        chain.block(100, items);
    }
    chain
}

/// Returns the start of a bridge without positions, which answers for all records.
fn start(chain: &Chain) -> Start {
    Start {
        genesis: chain.test_chain.trusted.clone(),
        standing: chain.up_to(chain.height()).standing(1),
        saved: BTreeMap::new(),
        recreated: BTreeSet::new(),
        duty_since_ms: 0,
        seed: 0,
    }
}

fn relay(chain: &Chain, start: Start) -> Relay {
    Relay::new(start, chain.now_ms, &chain.up_to(chain.height()), &AcceptAll).unwrap()
}

fn read(chain: &Chain, relay: &mut Relay, partition: Partition, offset: u64, value: Vec<u8>) {
    let input = Input::Read(partition, offset, value);
    relay.step(chain.now_ms, input, &chain.up_to(chain.height()), &AcceptAll).unwrap();
}

/// Passes all commits records, or all other records, to the relay.
fn read_all(chain: &Chain, relay: &mut Relay, commits: bool) {
    let heads = chain.heads().into_iter();
    for (partition, head) in heads.filter(|(one, _)| (*one == chain.topics.commits()) == commits) {
        for seq in 1..=head {
            read(chain, relay, partition, seq, chain.record(partition, seq).unwrap().value.clone());
        }
    }
}

/// Verifies the buffered records, and refuses those without a proof. Returns the number of suspicious records.
fn settle(chain: &Chain, relay: &mut Relay, outbox: &dyn OutboxReader) -> Result<usize, StoreReadError> {
    relay.records().mark_pending();
    relay.records().expire_marked();
    let effects = relay.step(chain.now_ms, Input::Tick, outbox, &AcceptAll)?;
    Ok(effects.iter().filter(|effect| matches!(effect, Effect::Suspicious(_))).count())
}

fn present(relay: &Relay) -> BTreeMap<Partition, u64> {
    relay.present().into_iter().filter(|(_, seq)| *seq > 0).collect()
}

/// Returns a relay that has restarted after all commits records, and has the other records in its buffer.
fn restarted_after_the_commits(chain: &Chain) -> Relay {
    let commits = chain.topics.commits();
    let saved = [(commits, Position { seq: chain.heads()[&commits], offset: Some(100) })].into();
    let mut relay = relay(chain, Start { saved, ..start(chain) });
    read_all(chain, &mut relay, false);
    relay
}

#[test]
fn restarted_bridge_proves_older_records_with_the_roots_of_its_node() {
    let chain = chain();
    let mut relay = restarted_after_the_commits(&chain);
    assert_eq!(settle(&chain, &mut relay, &chain.up_to(chain.height())), Ok(0));
    assert_eq!(present(&relay), chain.heads());
}

#[test]
fn record_without_its_commits_record_is_refused_although_the_node_has_its_root() {
    let chain = chain();
    let mut relay = relay(&chain, start(&chain));
    read_all(&chain, &mut relay, false);
    assert!(settle(&chain, &mut relay, &chain.up_to(chain.height())).unwrap() > 0);
    assert_eq!(present(&relay), BTreeMap::new());
}

#[test]
fn certified_commits_record_that_contradicts_the_node_is_refused() {
    let forgeries: [fn(&mut Decision); 2] =
        [|decision| decision.outbox.root = Digest::ZERO, |decision| decision.tx.root = Digest::ZERO];
    let chain = chain();
    let (commits, outbox) = (chain.topics.commits(), chain.up_to(chain.height()));
    for forge in forgeries {
        let mut relay = relay(&chain, start(&chain));
        let mut forged: CommitsRecord = decode_value(&chain.record(commits, 1).unwrap().value).unwrap();
        forge(&mut forged.decision);
        forged.decision_proof = DecisionProof::Certificate(certificate(&forged.decision));
        read(&chain, &mut relay, commits, 0, encode_value(&forged));
        assert_eq!(settle(&chain, &mut relay, &outbox), Ok(1));
        read_all(&chain, &mut relay, true);
        read_all(&chain, &mut relay, false);
        assert_eq!(settle(&chain, &mut relay, &outbox), Ok(0));
        assert_eq!(present(&relay), chain.heads());
    }
}

#[test]
fn retired_keys_prove_no_later_height_although_kafka_lacks_their_epoch_change() {
    let mut chain = chain();
    chain.change_validators();
    let (commits, end) = (chain.topics.commits(), chain.height());
    let head = chain.heads()[&commits];
    let saved = [(commits, Position { seq: head - 1, offset: Some(0) })].into();
    let mut relay = relay(&chain, Start { saved, ..start(&chain) });
    let mut forged: CommitsRecord = decode_value(&chain.record(commits, head).unwrap().value).unwrap();
    forged.decision.height = end.next();
    forged.decision.next_validator_set_hash = forged.decision.validator_set_hash;
    forged.decision_proof = DecisionProof::Certificate(certificate(&forged.decision));
    read(&chain, &mut relay, commits, 0, encode_value(&forged));
    assert_eq!(settle(&chain, &mut relay, &chain.up_to(end)), Ok(1));
    assert_eq!(relay.present()[&commits], head - 1);
}

#[test]
fn saved_position_above_the_head_is_ignored_with_its_offset() {
    let chain = chain();
    let commits = chain.topics.commits();
    let saved = [(commits, Position { seq: chain.heads()[&commits] + 1, offset: Some(7) })].into();
    let relay = relay(&chain, Start { saved, ..start(&chain) });
    assert_eq!((relay.present()[&commits], relay.resume(commits)), (0, Resume::Since(0)));
}

#[test]
fn bridge_ahead_of_its_node_reports_a_position_once_the_node_has_reached_it() {
    let chain = chain();
    let (commits, behind, outbox) =
        (chain.topics.commits(), chain.up_to(Height::new(2)), chain.up_to(chain.height()));
    let mut relay = relay(&chain, Start { standing: behind.standing(1), ..start(&chain) });
    read_all(&chain, &mut relay, true);
    assert_eq!(settle(&chain, &mut relay, &behind), Ok(0));
    assert_eq!(relay.positions()[&commits], Position { seq: 0, offset: None });

    relay.step(chain.now_ms, Input::Certified(outbox.standing(1)), &outbox, &AcceptAll).unwrap();
    assert_eq!(settle(&chain, &mut relay, &outbox), Ok(0));
    let seq = chain.heads()[&commits];
    assert_eq!(relay.positions()[&commits], Position { seq, offset: Some(seq + 1) });
}

#[test]
fn recreated_commits_log_begins_with_the_proof_of_the_oldest_missing_record() {
    let chain = chain();
    let (commits, outbox) = (chain.topics.commits(), chain.up_to(chain.height()));
    let position = |partition| {
        let height = if partition == commits { chain.height() } else { Height::new(4) };
        (partition, Position { seq: chain.head_at(partition, height), offset: Some(9) })
    };
    let saved = chain.topics.partitions().map(position).collect();
    let start = Start { saved, recreated: [commits].into(), ..start(&chain) };
    let relay = Relay::new(start, chain.now_ms + 3_600_000, &outbox, &AcceptAll).unwrap();
    let seq = chain.head_at(commits, Height::new(4));
    assert_eq!(relay.positions()[&commits], Position { seq, offset: Some(0) });
}

/// A node whose every answer is an error.
struct Failing(StoreReadError);

impl OutboxReader for Failing {
    fn records(&self, _: Height) -> Result<Vec<HeightRecords>, StoreReadError> {
        Err(self.0.clone())
    }

    fn epoch_change(&self, _: Epoch) -> Result<Option<EpochChange>, StoreReadError> {
        Err(self.0.clone())
    }

    fn height_of(&self, _: Partition, _: u64) -> Result<Option<Height>, StoreReadError> {
        Err(self.0.clone())
    }

    fn decision(&self, _: Height) -> Result<Option<(u64, Decision)>, StoreReadError> {
        Err(self.0.clone())
    }

    fn heads_at(&self, _: u64) -> Result<(Height, OutboxHeads), StoreReadError> {
        Err(self.0.clone())
    }
}

#[test]
fn certified_upgrade_stops_an_old_bridge_but_the_claim_of_a_record_does_not() {
    let mut chain = chain();
    // This bridge starts before the end of the epoch, so it learns that end only from the topic.
    let mut old = relay(&chain, start(&chain));
    chain.change_validators();
    let event = chain.event(0);
    chain.block(100, vec![event]);
    let (commits, epochs, outbox) =
        (chain.topics.commits(), chain.topics.epochs(), chain.up_to(chain.height()));
    let mut claim = chain.record(commits, 1).unwrap().value.clone();
    // This byte is the format of the record's decision.
    claim[2] += 1;
    let mut relay = relay(&chain, start(&chain));
    read(&chain, &mut relay, commits, 0, claim);
    assert_eq!(settle(&chain, &mut relay, &outbox), Ok(1));

    let mut upgrade: EpochChange = decode_value(&chain.record(epochs, 1).unwrap().value).unwrap();
    upgrade.decision.next_protocol_version = PROTOCOL_VERSION + 1;
    upgrade.certificate = certificate(&upgrade.decision);
    let entered = old.records().check(epochs, 0, encode_value(&upgrade), &AcceptAll).unwrap();
    assert_eq!(entered.status, RecordStatus::Next);
    let newest = chain.record(commits, chain.heads()[&commits]).unwrap().value.clone();
    read(&chain, &mut old, commits, 0, newest);
    let stopped = settle(&chain, &mut old, &outbox);
    assert!(matches!(stopped, Err(StoreReadError::TooNew(_))), "{stopped:?}");
}

#[test]
fn pruned_root_refuses_the_record_but_failed_node_stops_the_relay() {
    let chain = chain();
    let mut relay = restarted_after_the_commits(&chain);
    assert!(settle(&chain, &mut relay, &Failing(StoreReadError::Pruned)).unwrap() > 0);

    let mut relay = restarted_after_the_commits(&chain);
    let fault = StoreReadError::Fault("input/output error".to_owned());
    assert_eq!(settle(&chain, &mut relay, &Failing(fault.clone())), Err(fault));
}
