//! Fills a spool from true and false streams of records.

use cybermesh_fixtures::bus::Bus;
use cybermesh_proto::commits::decode_value;
use cybermesh_proto::receipt::DecisionProof;
use cybermesh_proto::wire::encode_canonical;
use tempfile::TempDir;

use super::*;

/// A chain of five heights with three records each, of which the last height is in a second epoch.
struct Fixture {
    bus: Bus,
    topics: Topics,
    /// The records by height, newest first.
    heights: Vec<Records>,
    folder: TempDir,
}

impl Fixture {
    fn new() -> Self {
        let bus = Bus::new(4, 1);
        let records = bus.published.iter().filter(|record| record.topic != "control.epochs.v1");
        let records =
            Records::from_iter(records.map(|record| match decode_value::<CommitsRecord>(&record.value) {
                Ok(commit) => encode_canonical(&commit),
                Err(_) => record.value.clone(),
            }));
        let heights = records.chunks(4).rev().map(<[_]>::to_vec).collect();
        Self { topics: Topics::new(&bus.chain.genesis), bus, heights, folder: TempDir::new().unwrap() }
    }

    fn commit(&self, index: usize) -> CommitsRecord {
        decode_canonical(&self.heights[index][0]).unwrap()
    }

    fn height(&self, index: usize) -> Option<Height> {
        Some(self.commit(index).decision.height)
    }

    fn client(&self) -> LightClient {
        let mut client = LightClient::new(self.bus.chain.genesis.clone());
        client.enter(&self.bus.chain.epoch_changes[0], &Fast).unwrap();
        client
    }

    /// Opens the spool below the stores that begin after the height with this index.
    fn load(&self, index: usize) -> Spool {
        let spool = Spool::new(self.folder.path().join("spool"), self.topics.clone());
        spool.load(self.commit(index).decision.hash(), || Ok(self.client()), || false).unwrap();
        spool
    }

    fn filled(&self) -> Spool {
        let spool = self.load(0);
        let (mut collector, mut client) = (Collector::new(self.commit(0).decision.hash()), self.client());
        for bytes in self.heights.concat() {
            if let Some(records) = collector.push(bytes, &mut client).unwrap() {
                spool.append(&records).unwrap();
            }
        }
        spool
    }

    fn file_bytes(&self) -> Option<u64> {
        fs::metadata(self.folder.path().join("spool")).ok().map(|file| file.len())
    }
}

#[test]
fn spool_finds_each_record_and_shrinks_from_its_oldest_height() {
    let fixture = Fixture::new();
    let spool = fixture.filled();
    let events = Partition { topic: fixture.topics.index_of("control.events.v1").unwrap(), number: 3 };
    let found = |seqs: [u64; 4]| seqs.map(|seq| spool.height_of(events, seq).unwrap());
    assert_eq!(found([2, 3, 10, 11]), [fixture.height(4), fixture.height(3), fixture.height(0), None]);
    let (commit, records) = spool.records(fixture.height(2).unwrap()).unwrap().unwrap();
    assert_eq!((commit, records.as_slice()), (fixture.commit(2), &fixture.heights[2][1..]));

    spool.release(|heads| events.head(heads) <= 5).unwrap();
    assert_eq!(found([1, 4, 5, 7]), [None, None, fixture.height(2), fixture.height(1)]);
    assert_eq!(spool.start(), Some((fixture.commit(2), fixture.commit(3).heads)));
    assert_eq!(fixture.file_bytes(), Some(spool.bytes()));
    spool.release(|_| true).unwrap();
    assert_eq!((spool.oldest(), fixture.file_bytes()), (None, None));
}

#[test]
fn restart_keeps_the_complete_heights_before_a_torn_end() {
    let fixture = Fixture::new();
    let spool = fixture.filled();
    assert_eq!(fixture.load(0).oldest(), fixture.height(4));
    spool.with_file(|file| file.set_len(spool.bytes() - 1)).unwrap();
    let spool = fixture.load(0);
    assert_eq!((spool.oldest(), Some(spool.bytes())), (fixture.height(3), fixture.file_bytes()));
}

#[test]
fn spool_that_does_not_reach_the_stores_is_deleted() {
    let fixture = Fixture::new();
    drop(fixture.filled());
    assert_eq!((fixture.load(1).oldest(), fixture.file_bytes()), (None, None));
}

#[test]
fn skipped_forged_and_unproven_records_are_refused_and_the_true_ones_still_pass() {
    let fixture = Fixture::new();
    let (mut collector, mut client) = (Collector::new(fixture.commit(1).decision.hash()), fixture.client());
    let mut push = |bytes: &[u8]| collector.push(bytes.to_vec(), &mut client).map_err(|refusal| refusal.code);
    let (wanted, older) = (&fixture.heights[1], &fixture.heights[2]);
    assert_eq!(push(&older[0]), Err(Code::RecordLink), "a certificate does not replace the link");
    let DecisionProof::Certificate(other) = fixture.commit(2).decision_proof else {
        panic!("no certificate")
    };
    let unproven = CommitsRecord { decision_proof: DecisionProof::Certificate(other), ..fixture.commit(1) };
    assert!(push(&encode_canonical(&unproven)).is_err());
    assert_eq!(push(&wanted[0]), Ok(None));
    assert_eq!(push(&wanted[2]), Err(Code::RecordOrder));
    assert_eq!(push(&older[1]), Err(Code::RecordHeight));
    let mut forged = wanted[1].clone();
    *forged.last_mut().unwrap() ^= 1;
    assert!(push(&forged).is_err());
    assert_eq!([push(&wanted[1]), push(&wanted[2])], [Ok(None), Ok(None)]);
    assert!(push(&older[0]).is_err(), "the height is incomplete");
    assert_eq!(push(&wanted[3]), Ok(Some(wanted.clone())));
}
