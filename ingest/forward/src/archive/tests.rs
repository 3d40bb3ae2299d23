//! Tests of the archive's logic, on heights from the real executor. `make forward` tests the SQL.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use cybermesh_client::{Contents, ProvenHeight, RowChange, RowCursor, RowPage, RowSource, SourceError};
use cybermesh_effects::items::{event, id, signed, with_payload};
use cybermesh_effects::system_items::{report, two_votes};
use cybermesh_effects::{Account, BEGIN_MS, Setup, TestChain};
use cybermesh_executor::applied::OutboundBody;
use cybermesh_executor::outbound::{leaf_of_item, name};
use cybermesh_executor::rows::{Space, keys};
use cybermesh_fixtures::fake::{validator, validators};
use cybermesh_proto::consensus::{Decision, Item, ItemKind};
use cybermesh_proto::event::SignedEvent;
use cybermesh_proto::message::pb::control::v1::Leaf;
use cybermesh_proto::receipt::TxLeaf;
use cybermesh_proto::state_proof::key_hash;
use cybermesh_proto::{ChainId, Count, Digest, Height, ValidatorIndex};
use prost::Message as _;

use super::head::Head;
use super::mapping::{HeightRows, height_rows, snapshot_row, state_row};
use super::row_reader::{RowPlan, RowReader};
use super::tables::{SnapshotRow, TransactionRow, insert_statement};
use crate::sink::{Position, SinkError};

const NOW_MS: u64 = BEGIN_MS + 1000;

fn producer() -> Account {
    Account::producer("det-1", "acme")
}

fn new_chain() -> TestChain {
    TestChain::new(&Setup { accounts: vec![producer()], ..Setup::default() })
}

fn decide(chain: &mut TestChain, items: Vec<Item>) -> ProvenHeight {
    let header = chain.header(NOW_MS);
    let applied = chain.batches(NOW_MS, vec![items.clone()]);
    let leaves = applied.outbound.iter().map(|row| match &row.body {
        OutboundBody::Inline(bytes) => Leaf::decode(bytes.as_slice()).unwrap(),
        OutboundBody::Item { index } => {
            let index = *index as usize;
            let (key, value) =
                leaf_of_item(row.topic, &items[index], applied.items[index].outcome, NOW_MS).unwrap();
            Leaf { topic: name(row.topic).to_owned(), partition: row.partition, seq: row.seq, key, value }
        }
    });
    let leaves = leaves.collect();
    let items = items.into_iter().zip(&applied.items).zip(0..).map(|((item, decided), index)| TxLeaf {
        index: Count::new(index),
        author: ValidatorIndex::default(),
        outcome: decided.outcome,
        item,
    });
    let contents =
        Contents { items: items.collect(), qc: None, validators: Arc::new(validators(4)), changes: None };
    ProvenHeight { decision: applied.decision, header, leaves, contents: Some(contents) }
}

fn rows_of(proven: &ProvenHeight) -> HeightRows {
    height_rows(proven, proven.contents.as_ref().unwrap())
}

/// Returns a decision for each height from 0 to `last`, so that the index is the height.
fn decisions(last: u64) -> Vec<Decision> {
    let first = decide(&mut new_chain(), Vec::new()).decision;
    (0..=last).map(|height| Decision { height: Height::new(height), ..first.clone() }).collect()
}

#[test]
fn repeated_event_has_one_row_that_restores_the_item() {
    let finding = event(&producer(), 0, 1, NOW_MS, "ip", "10.0.0.5");
    let finding = with_payload(finding, "text/plain", b"a\0b".to_vec());
    let item = signed(&producer(), &finding);
    let rows = rows_of(&decide(&mut new_chain(), vec![item.clone(), item.clone()]));

    assert_eq!(rows.block.tx_count, 2);
    assert_eq!(rows.block.proposer_id.unwrap(), validator("node-1").ed25519.0);
    let [row]: [TransactionRow; 1] = rows.transactions.try_into().unwrap();
    assert_eq!(
        (row.idx, row.r#type.as_str(), row.outcome.as_str()),
        (0, "Anomaly.Found.v1", "event.applied")
    );
    assert_eq!(row.tx_id.unwrap(), id(&finding).0.as_bytes());
    assert_eq!(row.producer_id, Some(producer().kid().to_string()));
    assert_eq!(row.created_at, Some(SystemTime::UNIX_EPOCH + Duration::from_millis(NOW_MS)));
    assert_eq!(
        [SignedEvent::assemble(row.payload, Vec::new()), row.signature.unwrap()].concat(),
        item.bytes()
    );
}

#[test]
fn huge_time_and_undecodable_items_give_nulls() {
    let item = signed(&producer(), &event(&producer(), 0, 1, (1 << 53) - 1, "ip", "10.0.0.5"));
    let mut proven = decide(&mut new_chain(), vec![item]);
    for (index, kind) in [(1, ItemKind::Event), (2, ItemKind::Report)] {
        let item = kind.item(vec![0, 255]).unwrap();
        let leaf =
            TxLeaf { index: Count::new(index), author: ValidatorIndex::default(), outcome: u16::MAX, item };
        proven.contents.as_mut().unwrap().items.push(leaf);
    }
    let [dated, first, second]: [TransactionRow; 3] = rows_of(&proven).transactions.try_into().unwrap();
    assert_eq!((dated.created_at, dated.outcome.as_str()), (None, "event.dated_ahead"));
    for row in [first, second] {
        assert_eq!((row.tx_id, row.payload, row.outcome.as_str()), (None, vec![0, 255], "65535"));
    }
}

#[test]
fn evidence_and_reports_name_their_parties() {
    let mut chain = new_chain();
    let mut capture = event(&producer(), 0, 1, NOW_MS, "ip", "10.0.0.5");
    capture.r#type = "Evidence.Captured.v1".into();
    let items = vec![two_votes(&chain, 2, 0, 7), signed(&producer(), &capture), report(&chain, 3, 1, &[])];
    let rows = rows_of(&decide(&mut chain, items));

    assert_eq!(rows.transactions[2].producer_id, Some(validator("node-4").ed25519.to_string()));
    let of_type = |kind: &str| rows.evidence.iter().find(|row| row.r#type == kind).cloned().unwrap();
    let votes = of_type("equivocation.votes");
    assert_eq!((votes.view, votes.status.as_str()), (Some(7), "evidence.applied"));
    assert_eq!(votes.offender_id.unwrap(), validator("node-3").ed25519.0);
    assert_eq!(votes.reporter_id.unwrap(), validator("node-1").ed25519.0);
    let captured = of_type("Evidence.Captured.v1");
    assert_eq!(captured.offender_id, None);
    assert_eq!(captured.reporter_id.unwrap(), producer().kid().0.as_bytes());
}

#[test]
fn empty_blocks_have_distinct_state_roots() {
    let mut chain = new_chain();
    let [first, second] = [(); 2].map(|()| snapshot_row(&decide(&mut chain, Vec::new()).decision, true));
    assert_ne!(first.state_root, second.state_root);
    assert!(first.meta.starts_with(r#"{"rows":true,"#), "{}", first.meta);
}

#[test]
fn state_rows_are_named_by_space_and_hashed_key() {
    let decision = &decisions(3)[3];
    let row = |space| state_row(decision, keys::single(space), None);
    let rule = row(Space::Rules).unwrap();
    assert_eq!((rule.namespace.as_str(), rule.version), ("rules", 3));
    assert_eq!(rule.key_hash, key_hash(&keys::single(Space::Rules)).as_bytes());
    assert_eq!(row(Space::Subjects).unwrap().namespace, "scores");
    assert_eq!(row(Space::Keys), None);
}

#[test]
fn second_row_of_an_insert_continues_the_parameters() {
    let text = insert_statement::<SnapshotRow>(2);
    assert!(text.contains("CAST($4 AS TEXT)), (CAST($5 AS BYTEA)"), "{text}");
}

#[test]
fn other_block_or_chain_conflicts_but_a_gap_does_not() {
    let mut chain = new_chain();
    let [first, mut second, mut third] = [(); 3].map(|()| decide(&mut chain, Vec::new()));
    let head = Head::after(&first.decision, true);
    let conflicts = |result: Result<(), SinkError>| matches!(result, Err(SinkError::Conflict(_)));

    assert_eq!(head.check_position(head.position), Ok(()));
    assert_eq!(head.check_position(None), Err(SinkError::Moved));
    assert!(conflicts(head.check_position(Some(Position { height: Height::new(1), block: Digest::ZERO }))));

    assert!(conflicts(head.check_next(&second)));
    second.header.parent = first.decision.block;
    assert_eq!(head.check_next(&second), Ok(()));
    assert!(head.has_rows_before(&second.decision));
    assert!(!Head::after(&first.decision, false).has_rows_before(&second.decision));

    assert_eq!(head.check_next(&third), Ok(()));
    assert!(!head.has_rows_before(&third.decision));
    third.decision.chain = ChainId(Digest::ZERO);
    assert!(conflicts(head.check_next(&third)));
}

/// Nodes that keep the states from `oldest` on, and prune `step` more heights after each page.
struct PruningNodes {
    oldest: u64,
    step: u64,
}

fn change_at(height: u64) -> Vec<RowChange> {
    vec![RowChange { key: height.to_be_bytes().to_vec(), value: None }]
}

impl RowSource for PruningNodes {
    async fn changes(&mut self, decisions: &[Decision]) -> Result<Vec<Vec<RowChange>>, SourceError> {
        if decisions[0].height.get() <= self.oldest {
            return Err(SourceError::Pruned { oldest: Height::new(self.oldest) });
        }
        Ok(decisions.iter().take(2).map(|decision| change_at(decision.height.get())).collect())
    }

    async fn page(&mut self, decision: &Decision, from: Option<RowCursor>) -> Result<RowPage, SourceError> {
        if decision.height.get() < self.oldest {
            return Err(SourceError::Pruned { oldest: Height::new(self.oldest) });
        }
        self.oldest += self.step;
        Ok(RowPage { rows: Vec::new(), next: from.is_none().then_some(RowCursor(Digest::ZERO)) })
    }
}

#[tokio::test]
async fn pruned_heights_are_skipped_then_loaded_then_followed() {
    let all = decisions(8);
    let mut reader = RowReader::new(PruningNodes { oldest: 3, step: 0 });
    assert_eq!(reader.plan(&all[1..], true).await, Ok(RowPlan::Skip));
    assert_eq!(reader.plan(&all[2..], false).await, Ok(RowPlan::Skip));
    assert!(matches!(reader.plan(&all[3..], false).await, Ok(RowPlan::Load(_))));
    // A failed transaction repeats height 4, and another process stores height 7.
    for height in [4, 4, 5, 6, 8] {
        assert_eq!(reader.plan(&all[height as usize..], true).await, Ok(RowPlan::Changes(change_at(height))));
    }
}

#[tokio::test]
async fn load_ends_although_pruning_overtakes_it() {
    let all = decisions(2000);
    let mut reader = RowReader::new(PruningNodes { oldest: 1, step: 200 });
    for height in 1..all.len() {
        if let RowPlan::Load(page) = reader.plan(&all[height..], false).await.unwrap()
            && reader.page(&all[height], page.next).await.unwrap().is_some()
        {
            return;
        }
    }
    panic!("no load ended");
}
