//! Property tests of the gateway's numbering under crashes, changed mappings and policies, expired
//! records and lost offsets. No two records may share a sequence number, and crashes may lose no
//! record.

use std::collections::{BTreeMap, BTreeSet};

use cybermesh_kafka::source::Record;
use cybermesh_model::active_policies::ActivePolicies;
use cybermesh_model::rows::{Mode, Policies, Terms};
use cybermesh_producer::submitter::SubmitResult;
use cybermesh_producer::{RejectClauses, UnsignedEvent};
use cybermesh_proto::event::{BareEvent, Demand};
use cybermesh_proto::genesis::Reach;
use cybermesh_proto::{Code, Digest, Height, Kid};
use proptest::prelude::*;

use super::*;
use crate::window::WindowItem;
use crate::{Settings, Source};

/// One step of a test case.
#[derive(Clone, Copy, Debug)]
enum Step {
    /// A gateway starts and sends `batches` batches of `records` events. The gateway crashes after
    /// `sent` events of the last batch.
    Run {
        batches: usize,
        records: usize,
        sent: usize,
    },
    /// The same, but the `reject` clauses change after the first batch.
    RunIntoNewPolicy {
        batches: usize,
        records: usize,
        sent: usize,
    },
    /// A gateway starts, finishes one batch of this many events, and leaves.
    RunAndLeave(usize),
    /// The configuration switches to the other mapping.
    Change,
    /// The `reject` clauses change while no gateway runs.
    ChangePolicy,
    /// Records expire up to this distance beyond the committed offset.
    Expire(u64),
    /// The group loses its offsets after the chain has seen all sent events.
    LoseOffsets,
}

/// Returns a source that accepts only records with the JSON field `which`.
fn source(which: &str) -> Source {
    let text = format!(
        "network = 'n'\ntenant = 't'\n[[source]]\ntopic = 'ids'\nnumber = 0
        [source.event]\ntype = 'A.B.v1'\nentity_kind = 'user'\nseverity_id = 1\nconfidence_bp = 1
        entity_value = '${{record.{which}}}'"
    );
    Settings::parse(&text).unwrap().sources.remove(0)
}

/// Returns rules that reject each event whose subject ends in 7.
fn reject_clauses() -> RejectClauses {
    let file = "policy: {name: p, version: '1', tenant: t, rules: [{name: r, action: reject, condition: 'subject.value.endsWith(\"7\")'}]}";
    let revision =
        Policies::default().next(cybermesh_policy::parse(file).unwrap().policy, Mode::Enabled);
    let terms = Terms {
        from: Height::ZERO,
        types: Default::default(),
        demand: Demand::AllKeys,
        standing_bp: 0,
        reach: Reach::OwnTenant,
        groups: Default::default(),
    };
    RejectClauses::new(
        &ActivePolicies::new([Policies {
            changes: 1,
            current: vec![revision],
        }]),
        "detector",
        &terms,
    )
}

fn conditions(rules: RejectClauses) -> Conditions {
    let fingerprint = rules.fingerprint().to_owned();
    let check = Box::new(move |event: &UnsignedEvent| {
        rules.check(BareEvent::decode(event.bytes.clone())?.event())
    });
    Conditions {
        check,
        fingerprint,
        ..Conditions::default()
    }
}

struct Model {
    records: Vec<Record>,
    low: u64,
    sources: [Source; 2],
    rules: [RejectClauses; 2],
    committed: Option<Committed>,
    /// The commit with which the last gateway would leave after its last finished batch.
    parting: Option<Committed>,
    /// All events ever sent, by sequence number.
    sent: BTreeMap<u64, BTreeSet<Vec<u8>>>,
}

impl Model {
    fn new() -> Self {
        // One mapping filters every third record, and the other mapping filters every fifth.
        let record = |offset: u64| {
            let a = if offset.is_multiple_of(3) { "x" } else { "a" };
            let b = if offset.is_multiple_of(5) { "x" } else { "b" };
            let value = format!(r#"{{"{a}":"{offset}","{b}":"{offset}"}}"#).into_bytes();
            Record {
                offset,
                value: Some(value),
                ..Record::default()
            }
        };
        let sources = [source("a"), source("b")];
        Self {
            records: (0..600).map(record).collect(),
            low: 0,
            sources,
            rules: [RejectClauses::default(), reject_clauses()],
            committed: None,
            parting: None,
            sent: BTreeMap::new(),
        }
    }

    fn run(&mut self, batches: usize, records: usize, sent: usize, changes_policy: bool) {
        let mapping = &self.sources[0].mapping;
        let origin = StreamOrigin {
            producer: Kid(Digest::ZERO),
            mapping: mapping.fingerprint(),
        };
        let log = self.low..=self.records.len() as u64;
        let highest_seq = self.sent.keys().next_back().copied().unwrap_or(0);
        let mut numbering = match &self.committed {
            Some(committed) => Numbering::resume(committed, &log, &origin).unwrap(),
            None => Numbering::begin(None, &log, &origin, StartAt::Oldest, highest_seq),
        };
        self.committed = Some(numbering.committed());
        self.parting = None;
        let mut window = numbering.window(0);
        let unread = self
            .records
            .iter()
            .filter(|record| record.offset >= numbering.offset);
        window.push(
            unread
                .map(|record| WindowItem::new(Location(0, record.offset + 1), record.clone()))
                .collect(),
        );

        for batch in 1..=batches {
            if changes_policy && batch == 2 {
                self.rules.reverse();
            }
            let conditions = conditions(self.rules[0].clone());
            if let Some(checkpoint) = numbering.next_checkpoint(&conditions, false) {
                window.cursor.checkpoint = checkpoint.clone();
                numbering.checkpoint = checkpoint;
                self.committed = Some(numbering.committed());
            }

            let count = window.map_next(mapping, records);
            if let Some((first, events)) = window.number(count, mapping, &conditions) {
                for (index, event) in events.into_iter().enumerate() {
                    if batch == batches && index == sent {
                        return;
                    }
                    self.sent.entry(event.seq).or_default().insert(event.bytes);
                }
                window.on_results(
                    first,
                    vec![
                        SubmitResult::Decided {
                            outcome: cybermesh_proto::Outcome::of(Code::EventApplied),
                            height: 1
                        };
                        records
                    ],
                );
            }

            let Some(finished) = window.take_finished() else {
                return;
            };
            numbering.offset = window.cursor.after.1;
            numbering.checkpoint.next_seq = finished.next_seq;
            self.committed = Some(numbering.committed());
            self.parting = numbering.parting(false);
        }
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Run {
                batches,
                records,
                sent,
            } => self.run(batches, records, sent, false),
            Step::RunIntoNewPolicy {
                batches,
                records,
                sent,
            } => self.run(batches, records, sent, true),
            Step::RunAndLeave(records) => {
                self.run(1, records, usize::MAX, false);
                self.committed = self.parting.take().or(self.committed.take());
            }
            Step::ChangePolicy => self.rules.reverse(),
            Step::Change => self.sources.reverse(),
            Step::Expire(more) => {
                let committed = self
                    .committed
                    .as_ref()
                    .map_or(0, |committed| committed.offset);
                self.low = self
                    .low
                    .max((committed + more).min(self.records.len() as u64));
            }
            Step::LoseOffsets => self.committed = None,
        }
    }

    /// Returns the source records that were sent under each sequence number.
    fn sent_records(&self) -> BTreeMap<u64, BTreeSet<Vec<u8>>> {
        let payload = |event: &Vec<u8>| {
            BareEvent::decode(event.clone())
                .unwrap()
                .event()
                .payload
                .to_vec()
        };
        self.sent
            .iter()
            .map(|(seq, events)| (*seq, events.iter().map(payload).collect()))
            .collect()
    }
}

fn run() -> impl Strategy<Value = Step> {
    let most = cybermesh_producer::BATCH_EVENTS_MAX;
    (1..4_usize, 1..=most, 0..=most).prop_map(|(batches, records, sent)| Step::Run {
        batches,
        records,
        sent,
    })
}

fn origin(mapping: &str) -> StreamOrigin {
    StreamOrigin {
        producer: Kid(Digest::ZERO),
        mapping: mapping.into(),
    }
}

#[test]
fn begin_applies_only_to_a_stream_that_the_chain_has_never_seen() {
    let starts = [0, 50].map(|highest_seq| {
        Numbering::begin(None, &(3..=9), &origin("m"), StartAt::Newest, highest_seq)
    });
    assert_eq!(
        starts.map(|start| (start.offset, start.checkpoint.next_seq)),
        [(9, 1), (3, 4147)]
    );
}

#[test]
fn owner_leaves_its_window_only_through_a_checkpoint_beyond_it() {
    let metadata = StreamCheckpoint {
        origin: origin("m/a"),
        next_seq: 10,
        had_geo: false,
    }
    .to_string();
    let committed = Committed {
        offset: 5,
        metadata,
    };
    for (mapping, fingerprint, highest_seq, has_lost_numbers, expected) in [
        ("m", "a", 4105, false, None),
        ("other", "a", 9, false, Some(4106)),
        ("m", "b", 9, false, Some(4106)),
        ("m", "a", 10, true, Some(4106)),
        ("m", "a", 4106, false, Some(8203)),
    ] {
        let numbering = Numbering::resume(&committed, &(0..=9), &origin(mapping)).unwrap();
        let conditions = Conditions {
            highest_seq,
            fingerprint: fingerprint.into(),
            ..Conditions::default()
        };
        let next = numbering.next_checkpoint(&conditions, has_lost_numbers);
        assert_eq!(next.map(|checkpoint| checkpoint.next_seq), expected);
    }
}

#[test]
fn orderly_restarts_leave_no_gap_whatever_changes_between_them() {
    let mut model = Model::new();
    for change in [
        Step::Change,
        Step::ChangePolicy,
        Step::Expire(20),
        Step::Change,
    ] {
        model.step(Step::RunAndLeave(30));
        model.step(change);
    }
    model.step(Step::RunAndLeave(30));
    assert!(model.sent.len() > 100);
    assert!(model.sent.keys().copied().eq(1..=model.sent.len() as u64));
}

#[test]
fn next_owner_without_the_mmdb_file_does_not_count_a_record_twice() {
    let metadata = StreamCheckpoint {
        origin: origin("m/a"),
        next_seq: 10,
        had_geo: true,
    }
    .to_string();
    let numbering = Numbering::resume(
        &Committed {
            offset: 5,
            metadata,
        },
        &(0..=9),
        &origin("m"),
    )
    .unwrap();
    let mut window = numbering.window(0);
    let value = Some(br#"{"types": ["A.B.v1"]}"#.to_vec());
    window.push(vec![WindowItem::new(
        Location(0, 6),
        Record {
            value,
            time_ms: 1,
            ..Record::default()
        },
    )]);

    let mapping = crate::window::tests::geo::mapping_in(None);
    let count = window.map_next(&mapping, 1);
    let (first, events) = window
        .number(count, &mapping, &Conditions::default())
        .unwrap();
    assert_eq!(events[0].seq, 10);
    assert!(window.on_results(first, vec![SubmitResult::NumberTaken]));
    assert_eq!(window.take_finished().unwrap().next_seq, 11);
}

proptest! {
    #[test]
    fn crashed_gateway_reproduces_identical_events(steps in prop::collection::vec(run(), 1..12)) {
        let mut model = Model::new();
        for step in steps {
            model.step(step);
        }
        model.run(20, 100, usize::MAX, false);
        prop_assert!(model.sent.values().all(|events| events.len() == 1), "one event for a number");
        prop_assert!(model.sent.keys().copied().eq(1..=model.sent.len() as u64), "no gap");
        let good = model.records.iter().filter(|record| record.offset % 3 != 0);
        let sent_records: Vec<_> = model.sent_records().into_values().flatten().collect();
        prop_assert!(good.map(|record| record.value.clone().unwrap()).eq(sent_records), "every record once, in order");
    }

    #[test]
    fn mapping_changes_and_lost_offsets_never_reuse_a_sequence_number(
        steps in prop::collection::vec(
            prop_oneof![4 => run(), 2 => (1..40_usize).prop_map(Step::RunAndLeave), 1 => Just(Step::Change), 1 => (0..90_u64).prop_map(Step::Expire), 1 => Just(Step::LoseOffsets)],
            1..20,
        )
    ) {
        let mut model = Model::new();
        for step in steps {
            model.step(step);
        }
        prop_assert!(model.sent_records().values().all(|records| records.len() == 1));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn changed_reject_clauses_never_reuse_a_sequence_number(
        steps in prop::collection::vec(
            prop_oneof![
                2 => run(),
                1 => Just(Step::ChangePolicy),
                1 => (1..40_usize).prop_map(Step::RunAndLeave),
                2 => (1..40_usize, 0..40_usize).prop_map(|(records, sent)| Step::RunIntoNewPolicy { batches: 2, records, sent }),
            ],
            1..12,
        )
    ) {
        let mut model = Model::new();
        for step in steps {
            model.step(step);
        }
        prop_assert!(model.sent_records().values().all(|records| records.len() == 1));
    }
}
