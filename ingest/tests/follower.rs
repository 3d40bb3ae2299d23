//! Tests when a follower takes the root of a height from its node's store.

use crate::common::chain::{Chain, certificate};
use cybermesh_fixtures::fake::AcceptAll;
use cybermesh_ingest::relay::{Follower, OutboundRecord, OutboxReader, StoreReadError};
use cybermesh_proto::commits::CommitsRecord;
use cybermesh_proto::consensus::Decision;
use cybermesh_proto::receipt::DecisionProof;
use cybermesh_proto::wire::{decode_canonical, encode_canonical};
use cybermesh_proto::{Digest, Height};
use cybermesh_verify::{LightClient, Partition, RecordVerifier};

/// Returns a chain with events in eight blocks, and a follower that keeps the roots of two heights.
fn setup() -> (Chain, Follower) {
    let mut chain = Chain::new();
    for _ in 0..8 {
        let items = (0..4).map(|subject| chain.event(subject)).collect();
        chain.block(100, items);
    }
    let from = chain.topics.partitions().map(|one| (one, Some(0)));
    let light_client = LightClient::new(chain.test_chain.trusted.clone());
    let follower = Follower::new(RecordVerifier::new(chain.topics.clone(), light_client, from, 2));
    (chain, follower)
}

/// Passes all commits records, or all other records, to the follower.
fn push(chain: &Chain, follower: &mut Follower, commits: bool) {
    let heads = chain.heads().into_iter();
    for (partition, head) in heads.filter(|(one, _)| (*one == chain.topics.commits()) == commits) {
        for seq in 1..=head {
            follower.records().push(partition, seq, chain.record(partition, seq).unwrap().value.clone());
        }
    }
}

/// Verifies the buffered records, and refuses those without a proof. Returns the number of suspicious records.
fn settle(follower: &mut Follower, store: &dyn OutboxReader) -> Result<usize, StoreReadError> {
    follower.records().mark_pending();
    follower.records().expire_marked();
    Ok(follower.verify(&AcceptAll, store)?.len())
}

/// Returns a follower that has consumed all commits records, and has the other records in its buffer.
fn after_flood_of_commits() -> (Chain, Follower) {
    let (chain, mut follower) = setup();
    push(&chain, &mut follower, true);
    assert_eq!(settle(&mut follower, &chain.up_to(chain.height())), Ok(0));
    push(&chain, &mut follower, false);
    (chain, follower)
}

#[test]
fn flood_of_commits_records_leaves_older_records_provable() {
    let (chain, mut follower) = after_flood_of_commits();
    assert_eq!(settle(&mut follower, &chain.up_to(chain.height())), Ok(0));
    assert_eq!(follower.records().behind(), []);
}

#[test]
fn follower_that_restarts_after_the_flood_proves_the_older_records() {
    let (chain, _) = setup();
    let commits = chain.topics.commits();
    let last = |one| (one, Some(if one == commits { chain.heads()[&commits] } else { 0 }));
    let light_client = LightClient::new(chain.test_chain.trusted.clone());
    let records =
        RecordVerifier::new(chain.topics.clone(), light_client, chain.topics.partitions().map(last), 2);
    let mut follower = Follower::new(records);
    push(&chain, &mut follower, false);
    assert_eq!(settle(&mut follower, &chain.up_to(chain.height())), Ok(0));
    assert_eq!(follower.last_seqs().values().sum::<u64>(), chain.heads().values().sum::<u64>());
}

#[test]
fn record_without_its_commits_record_is_refused_although_the_store_has_its_root() {
    let (chain, mut follower) = setup();
    push(&chain, &mut follower, false);
    assert!(settle(&mut follower, &chain.up_to(chain.height())).unwrap() > 0);
    assert!(follower.last_seqs().values().all(|seq| *seq == 0));
}

#[test]
fn certified_commits_record_that_contradicts_the_store_is_refused() {
    let forgeries: [fn(&mut Decision); 2] =
        [|decision| decision.outbox.root = Digest::ZERO, |decision| decision.tx.root = Digest::ZERO];
    for forge in forgeries {
        let (chain, mut follower) = setup();
        let commits = chain.topics.commits();
        let mut forged: CommitsRecord = decode_canonical(&chain.record(commits, 1).unwrap().value).unwrap();
        forge(&mut forged.decision);
        forged.decision_proof = DecisionProof::Certificate(certificate(&forged.decision));
        follower.records().push(commits, 0, encode_canonical(&forged));
        assert_eq!(settle(&mut follower, &chain.up_to(chain.height())), Ok(1));
        push(&chain, &mut follower, true);
        push(&chain, &mut follower, false);
        assert_eq!(settle(&mut follower, &chain.up_to(chain.height())), Ok(0));
        assert_eq!(follower.records().behind(), []);
    }
}

/// A store whose every read fails.
struct Failing(StoreReadError);

impl OutboxReader for Failing {
    fn next_height(&self, _: Height) -> Result<Option<Height>, StoreReadError> {
        Err(self.0.clone())
    }

    fn records(&self, _: Height) -> Result<Vec<OutboundRecord>, StoreReadError> {
        Err(self.0.clone())
    }

    fn height_of(&self, _: Partition, _: u64) -> Result<Option<Height>, StoreReadError> {
        Err(self.0.clone())
    }

    fn decision(&self, _: Height) -> Result<Option<(u64, Decision)>, StoreReadError> {
        Err(self.0.clone())
    }
}

#[test]
fn pruned_root_refuses_the_record_but_failed_store_stops_the_follower() {
    let (_, mut follower) = after_flood_of_commits();
    assert!(settle(&mut follower, &Failing(StoreReadError::Pruned)).unwrap() > 0);

    let (_, mut follower) = after_flood_of_commits();
    let fault = StoreReadError::Fault("input/output error".to_owned());
    assert_eq!(settle(&mut follower, &Failing(fault.clone())), Err(fault));
}
