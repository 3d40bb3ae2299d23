//! Property tests of the gateway's numbering under crashes, changed mappings and policies, expired records and lost
//! offsets. No two records may share a sequence number, and crashes may lose no record.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;

use cybermesh_gateway::{
    BacklogWatch, BatchKeys, Checkpoint, Counts, DenyClauses, Origin, Settings, Source, StartAt, Stream,
    StreamProgress, TRANSACTION_RECORDS_MAX, Watermarks, resume_point,
};
use cybermesh_ingest::source::Record;
use cybermesh_model::in_force::InForce;
use cybermesh_model::rows::{Mode, Policies, Terms};
use cybermesh_proto::event::{BareEvent, Demand};
use cybermesh_proto::genesis::Reach;
use cybermesh_proto::{Digest, Height, Kid};
use proptest::prelude::*;

/// One step of a test case.
#[derive(Clone, Copy, Debug)]
enum Step {
    /// A gateway starts and sends `batches` batches of `records` records. The gateway crashes after `sent`
    /// events of the last batch.
    Run { batches: usize, records: usize, sent: usize },
    /// The same, but the `deny` rules change after the first batch.
    RunIntoNewPolicy { batches: usize, records: usize, sent: usize },
    /// The configuration switches to the other mapping.
    Change,
    /// The `deny` rules change while no gateway runs.
    ChangePolicy,
    /// Records expire up to this distance beyond the committed offset.
    Expire(u64),
    /// The group loses its offsets after the chain has seen all sent events.
    LoseOffsets,
}

/// Returns a source that accepts only records with the JSON field `which`.
fn source(which: &str) -> Source {
    let text = format!(
        "network = 'n'\ntenant = 't'\n[[source]]\ntopic = 'ids'\nnumber = 0\nto = 'ai.anomalies.v1'
        [source.event]\ntype = 'A.B.v1'\nentity_kind = 'user'\nseverity_id = 1\nconfidence_bp = 1
        entity_value = '${{record.{which}}}'"
    );
    Settings::parse(&text).unwrap().sources.remove(0)
}

/// Returns rules that deny each event whose subject ends in 7.
fn deny_clauses() -> DenyClauses {
    let file = "policy: {name: p, version: '1', tenant: t, rules: [{name: r, action: deny, condition: 'subject.value.endsWith(\"7\")'}]}";
    let revision = Policies::default().next(cybermesh_policy::parse(file).unwrap().policy, Mode::Enabled);
    let terms = Terms {
        from: Height::ZERO,
        types: Default::default(),
        demand: Demand::AllKeys,
        standing_bp: 0,
        reach: Reach::OwnTenant,
        groups: Default::default(),
    };
    DenyClauses::new(&InForce::new([Policies { changes: 1, current: vec![revision] }]), "sensor", &terms)
}

struct Model {
    records: Vec<Record>,
    low: u64,
    sources: [Source; 2],
    rules: [DenyClauses; 2],
    committed: Option<(u64, String)>,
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
            Record { offset, value: Some(value), ..Record::default() }
        };
        let sources = [source("a"), source("b")];
        Self {
            records: (0..600).map(record).collect(),
            low: 0,
            sources,
            rules: [DenyClauses::default(), deny_clauses()],
            committed: None,
            sent: BTreeMap::new(),
        }
    }

    fn run(&mut self, batches: usize, records: usize, sent: usize, changes_policy: bool) {
        let (mapping, keys) = (&self.sources[0].mapping, &BatchKeys::default());
        let author = Origin::of_partition(Kid(Digest::ZERO), mapping, &self.rules[0], keys);
        let log = Watermarks { low: self.low, high: self.records.len() as u64 };
        let committed = self.committed.as_ref().map(|(offset, text)| (*offset, Checkpoint::parse(text)));
        let top = || Ok::<_, Infallible>(Some(self.sent.keys().next_back().copied().unwrap_or(0)));
        let resume = resume_point(committed, log, StartAt::Oldest, &author, top).unwrap().unwrap();
        let mut stream = Stream::new(0, author, resume.next_seq);
        if !resume.is_committed {
            self.committed = Some((resume.offset, stream.checkpoint().to_string()));
        }
        let mut next = usize::try_from(resume.offset).unwrap();
        for batch in 1..=batches {
            if changes_policy && batch == 2 {
                self.rules.reverse();
            }
            if stream.adopt(Origin::of_partition(Kid(Digest::ZERO), mapping, &self.rules[0], keys)) {
                self.committed = Some((next as u64, stream.checkpoint().to_string()));
            }
            let mut left = if batch == batches { sent } else { usize::MAX };
            let until = (next + records).min(self.records.len());
            for record in &self.records[next..until] {
                let Some(event) =
                    stream.next_events(mapping.events(record), mapping, &self.rules[0], keys).0.pop()
                else {
                    continue;
                };
                let Some(after) = left.checked_sub(1) else { return };
                left = after;
                self.sent.entry(stream.checkpoint().next_seq - 1).or_default().insert(event.bytes);
            }
            next = until;
            self.committed = Some((next as u64, stream.checkpoint().to_string()));
        }
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Run { batches, records, sent } => self.run(batches, records, sent, false),
            Step::RunIntoNewPolicy { batches, records, sent } => self.run(batches, records, sent, true),
            Step::ChangePolicy => self.rules.reverse(),
            Step::Change => self.sources.reverse(),
            Step::Expire(more) => {
                let committed = self.committed.as_ref().map_or(0, |(offset, _)| *offset);
                self.low = self.low.max((committed + more).min(self.records.len() as u64));
            }
            Step::LoseOffsets => self.committed = None,
        }
    }

    /// Returns the source records that were sent under each sequence number.
    fn sent_records(&self) -> BTreeMap<u64, BTreeSet<Vec<u8>>> {
        let payload = |event: &Vec<u8>| BareEvent::decode(event.clone()).unwrap().event().payload.to_vec();
        self.sent.iter().map(|(seq, events)| (*seq, events.iter().map(payload).collect())).collect()
    }
}

fn run() -> impl Strategy<Value = Step> {
    let most = usize::try_from(TRANSACTION_RECORDS_MAX).unwrap();
    (1..4_usize, 1..=most, 0..=most).prop_map(|(batches, records, sent)| Step::Run { batches, records, sent })
}

#[test]
fn denied_event_is_not_signed_and_uses_no_number() {
    let (source, rules, keys) = (source("a"), deny_clauses(), &BatchKeys::default());
    let mut stream =
        Stream::new(0, Origin::of_partition(Kid(Digest::ZERO), &source.mapping, &rules, keys), 1);
    let mut next = |value: &str| {
        let record = Record { value: Some(value.into()), ..Record::default() };
        let (events, refusal) =
            stream.next_events(source.mapping.events(&record), &source.mapping, &rules, keys);
        (events.len(), refusal.map(|refusal| refusal.note.to_string()), stream.checkpoint().next_seq)
    };
    assert_eq!(next(r#"{"a":"7"}"#), (0, Some("policy t/p revision 1, clause r".into()), 1));
    assert_eq!(next(r#"{"b":"8"}"#), (0, None, 1));
    assert_eq!(next(r#"{"a":"8"}"#), (1, None, 2));
    assert_eq!(source.mapping.tally().counts(), Counts { events: 1, filtered: 1, refused: 1 });
}

#[test]
fn begin_applies_only_to_a_stream_that_the_chain_has_never_seen() {
    let origin = Origin { producer: Kid(Digest::ZERO), mapping: String::new() };
    let resume = |highest_seq| {
        let log = Watermarks { low: 3, high: 9 };
        let point = resume_point(None, log, StartAt::Newest, &origin, || Ok::<_, Infallible>(highest_seq));
        point.unwrap().map(|point| (point.offset, point.next_seq))
    };
    assert_eq!([resume(None), resume(Some(0)), resume(Some(50))], [None, Some((9, 1)), Some((3, 179))]);
}

#[test]
fn number_of_a_lagging_node_or_of_a_moving_stream_is_not_taken() {
    let mut watch = BacklogWatch::default();
    let mut observe = |highest_seq, decided_at_s: u64, read_at_s: u64| {
        watch.observe(StreamProgress {
            highest_seq,
            decided_at_ms: decided_at_s * 1000,
            read_at_ms: read_at_s * 1000,
        })
    };
    assert_eq!([observe(7, 50, 100), observe(7, 80, 110)], [None, None], "the node lags");
    assert_eq!([observe(500, 111, 111), observe(1000, 120, 120)], [None, None], "events are being decided");
    assert_eq!(observe(1000, 121, 140), None, "the chain stalls");
    assert_eq!(observe(1000, 141, 141), Some(1000));
}

proptest! {
    #[test]
    fn crashed_gateway_reproduces_identical_events(steps in prop::collection::vec(run(), 1..12)) {
        let mut model = Model::new();
        steps.into_iter().for_each(|step| model.step(step));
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
            prop_oneof![4 => run(), 1 => Just(Step::Change), 1 => (0..90_u64).prop_map(Step::Expire), 1 => Just(Step::LoseOffsets)],
            1..20,
        )
    ) {
        let mut model = Model::new();
        steps.into_iter().for_each(|step| model.step(step));
        prop_assert!(model.sent_records().values().all(|records| records.len() == 1));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn changed_deny_clauses_never_reuse_a_sequence_number(
        steps in prop::collection::vec(
            prop_oneof![
                2 => run(),
                1 => Just(Step::ChangePolicy),
                2 => (1..40_usize, 0..40_usize).prop_map(|(records, sent)| Step::RunIntoNewPolicy { batches: 2, records, sent }),
            ],
            1..12,
        )
    ) {
        let mut model = Model::new();
        steps.into_iter().for_each(|step| model.step(step));
        prop_assert!(model.sent_records().values().all(|records| records.len() == 1));
    }
}
