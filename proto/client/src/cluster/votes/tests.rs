//! Tests which answers stand, and reads numbers from the rows that the real executor writes.

use std::ops::RangeInclusive;

use cybermesh_effects::{Account, BEGIN_MS, Setup, TestChain, items};
use cybermesh_model::rows::{GROUPS_KEPT, Space};
use cybermesh_proto::consensus::Item;

use super::*;

const NOW_MS: u64 = BEGIN_MS + 1000;
const OWN: Number = Number::Own {
    outcome: Outcome::of(Code::EventApplied),
    height: 1,
};

type Numbers = Vec<Number>;

fn refused(code: Code) -> Vote<Numbers> {
    Vote::refused(Refusal::new(code, ""))
}

/// Returns the vote of a node whose history is too short to tell about an old number.
fn used(numbers: Numbers) -> Vote<Numbers> {
    let report = BundleReport {
        outcomes_since_ms: NOW_MS,
        ..BundleReport::default()
    };
    Vote::of_used(item(1..=2, "ann").bundle().unwrap(), numbers, &report)
}

/// The quorums of four nodes, of which one may lie.
const OF_FOUR: Quorums = Quorums {
    honest: 2,
    current: 3,
};

/// Returns how many of four nodes must give this answer before it stands.
fn nodes_needed(vote: Vote<Numbers>) -> usize {
    let mut votes = Votes::default();
    for node in 0..4 {
        if votes.add(node, vote.clone(), OF_FOUR).is_some() {
            return node + 1;
        }
    }
    panic!("{vote:?} never stands");
}

#[test]
fn proof_needs_one_node() {
    assert_eq!(nodes_needed(used(vec![OWN, Number::Taken])), 1);
}

#[test]
fn report_without_a_proof_needs_two_nodes() {
    assert_eq!(nodes_needed(used(vec![OWN, Number::Old])), 2);
    assert_eq!(nodes_needed(Vote::busy()), 2);
    assert_eq!(nodes_needed(refused(Code::QuotaExceeded)), 2);
}

#[test]
fn refusal_of_the_key_or_its_terms_needs_three_nodes() {
    assert_eq!(nodes_needed(refused(Code::AuthnDenyUnknownKey)), 3);
    assert_eq!(nodes_needed(refused(Code::AuthzDenyType)), 3);
    assert_eq!(nodes_needed(refused(Code::AuthzDenyLimits)), 3);
    assert_eq!(nodes_needed(refused(Code::EventCustody)), 3);
    assert_eq!(nodes_needed(refused(Code::AuthnDenyApiKey)), 3);
    assert_eq!(nodes_needed(refused(Code::GovernanceQuorum)), 3);
    assert_eq!(nodes_needed(refused(Code::TicketUsedUp)), 3);
}

#[test]
fn different_answers_do_not_add_up() {
    let mut votes = Votes::default();
    assert_eq!(votes.add(0, refused(Code::QuotaExceeded), OF_FOUR), None);
    assert_eq!(votes.add(1, refused(Code::EventSeqUsed), OF_FOUR), None);
    assert_eq!(votes.add(2, used(vec![Number::Old]), OF_FOUR), None);
    assert_eq!(votes.add(3, Vote::busy(), OF_FOUR), None);
}

#[test]
fn last_voter_cannot_replace_the_reported_codes() {
    let report = |name, code| Vote::reported_with(name, vec![Some(code)]);
    let mut votes = Votes::default();
    assert_eq!(
        votes.add(0, report("honest", Code::RedriveAttempt), OF_FOUR),
        None
    );
    assert_eq!(
        votes.add(1, report("liar", Code::RedriveRejected), OF_FOUR),
        None
    );
    assert_eq!(
        votes.add(2, report("honest", Code::RedriveAttempt), OF_FOUR),
        Some(Delivery::Decided("honest"))
    );
}

#[test]
fn node_counts_once_with_its_newest_answer() {
    let mut votes = Votes::default();
    assert_eq!(votes.add(0, refused(Code::QuotaExceeded), OF_FOUR), None);
    assert_eq!(
        votes.add(0, refused(Code::QuotaExceeded), OF_FOUR),
        None,
        "a repeat is no second vote"
    );

    assert_eq!(votes.add(0, Vote::busy(), OF_FOUR), None);
    assert_eq!(
        votes.add(1, refused(Code::QuotaExceeded), OF_FOUR),
        None,
        "node 0 has changed its answer"
    );
}

#[test]
fn only_contradicted_nodes_are_blamed() {
    let mut votes = Votes::default();
    assert_eq!(votes.add(0, Vote::busy(), OF_FOUR), None);
    assert_eq!(votes.add(3, refused(Code::QuotaExceeded), OF_FOUR), None);

    let blamed: Vec<_> = votes
        .against(&Delivery::Busy)
        .map(|(node, _)| node)
        .collect();
    assert_eq!(blamed, [3]);
}

fn producer() -> Account {
    Account::producer("det-1", "acme")
}

/// Returns a bundle with one event about `user` for each number.
fn item(seqs: RangeInclusive<u64>, user: &str) -> Item {
    let producer = producer();
    let stream = 3;
    let events: Vec<_> = seqs
        .map(|seq| items::event(&producer, stream, seq, NOW_MS, "user", user))
        .collect();
    items::bundle(&producer, &events)
}

fn single(seq: u64, user: &str) -> Item {
    item(seq..=seq, user)
}

/// Executes `decided`, and reads the numbers of `asked`, whose events a node has all reported as
/// applied.
fn numbers(decided: &[Item], asked: &Item) -> Vec<Number> {
    let mut chain = TestChain::new(&Setup {
        accounts: vec![producer()],
        ..Setup::default()
    });
    let decision = chain
        .batches(NOW_MS, decided.chunks(128).map(<[Item]>::to_vec).collect())
        .decision;

    let stream = StreamRows::of(asked.bundle().unwrap());
    let stored = [Space::Streams, Space::Marks, Space::Chunks]
        .into_iter()
        .flat_map(|space| chain.rows(space));
    let values = stored
        .filter(|(key, _)| stream.keys().contains(key))
        .collect();
    let rows = Rows {
        decision,
        faults: 1,
        event_bytes_max: 0,
        values,
    };

    let outcomes = (0..256)
        .map(|position| (position, (Outcome::of(Code::EventApplied), 1)))
        .collect();
    stream
        .numbers(
            &rows,
            &BundleReport {
                outcomes,
                ..BundleReport::default()
            },
        )
        .unwrap()
}

/// Asks about six events of Ann's from the number `first` on, of which the chain has applied two.
#[track_caller]
fn assert_outcome_counts_only_with_the_mark(first: u64) {
    let decided = [
        single(first, "ann"),
        // Bob takes this number before Ann.
        single(first + 1, "bob"),
        single(first + 1, "ann"),
        // The next number stays a hole, which has the mark 0.
        single(first + 3, "ann"),
        single(first + 4, "bob"),
    ];

    let found = numbers(&decided, &item(first..=first + 5, "ann"));
    assert_eq!(
        found,
        [
            OWN,
            Number::Taken,
            Number::Unused,
            OWN,
            Number::Taken,
            Number::Unused
        ]
    );
}

#[test]
fn reported_outcome_counts_only_with_the_mark_at_the_start_of_a_stream() {
    assert_outcome_counts_only_with_the_mark(1);
}

#[test]
fn reported_outcome_counts_only_with_the_mark_across_two_groups() {
    assert_ne!(group_of(30), group_of(35));
    assert_outcome_counts_only_with_the_mark(30);
}

#[test]
fn reported_outcome_counts_only_with_the_mark_across_two_chunks() {
    assert_ne!(Chunk::place(1022).0, Chunk::place(1027).0);
    assert_outcome_counts_only_with_the_mark(1022);
}

/// Uses the numbers 32 and 33, and then jumps to this many further groups. Returns the states of
/// the numbers 31 to 33.
fn numbers_after_jumps(jumps: u64) -> Vec<Number> {
    let mut decided = vec![item(32..=33, "ann")];
    for jump in 1..=jumps {
        decided.push(single(jump << 30, "ann"));
    }
    numbers(&decided, &item(31..=33, "ann"))
}

#[test]
fn marks_survive_jumps_until_newer_groups_displace_them() {
    assert_eq!([group_of(32), group_of(33)], [0, 1]);

    assert_eq!(
        numbers_after_jumps(GROUPS_KEPT - 2),
        [Number::Unused, OWN, OWN]
    );
    assert_eq!(
        numbers_after_jumps(GROUPS_KEPT - 1),
        [Number::Unused, Number::Old, OWN]
    );
}

/// The value of `outcomes_since_ms` for a node that has pruned no outcome.
const WHOLE_HISTORY: u64 = 0;

/// Returns whether a node's report about an event from [`NOW_MS`] means that its number was closed.
fn is_closed(number: Number, reported: Option<Code>, outcomes_since_ms: u64) -> bool {
    let mut report = BundleReport {
        outcomes_since_ms,
        ..BundleReport::default()
    };
    if let Some(code) = reported {
        report.outcomes.insert(0, (Outcome::of(code), 1));
    }

    let vote = Vote::of_used(single(1, "ann").bundle().unwrap(), vec![number], &report);
    vote.delivery
        .agrees_with(&refused(Code::EventSeqUsed).delivery)
}

#[test]
fn old_number_is_closed_if_a_history_that_reaches_the_event_lacks_it() {
    assert!(is_closed(Number::Old, None, WHOLE_HISTORY));
    assert!(is_closed(Number::Old, Some(Code::EventSeqUsed), NOW_MS - 1));
}

#[test]
fn old_number_is_not_closed_if_the_outcome_may_be_pruned() {
    assert!(!is_closed(Number::Old, None, NOW_MS));
}

#[test]
fn number_is_not_closed_if_the_event_has_an_outcome_or_a_mark() {
    assert!(!is_closed(
        Number::Old,
        Some(Code::EventApplied),
        WHOLE_HISTORY
    ));
    assert!(!is_closed(OWN, None, WHOLE_HISTORY));
}

#[test]
fn last_voter_can_neither_lengthen_the_wait_nor_hide_the_event_at_fault() {
    let quota = Refusal::new(Code::QuotaExceeded, "");
    let honest = Vote::<()>::refused(Refusal {
        retry_after_ms: Some(600),
        event: Some(3),
        ..quota.clone()
    });
    let lie = Vote::<()>::refused(Refusal {
        retry_after_ms: Some(10_000),
        event: None,
        ..quota
    });

    let mut votes = Votes::default();
    assert_eq!(votes.add(0, honest.clone(), OF_FOUR), None);
    assert_eq!(votes.add(1, lie, OF_FOUR), Some(honest.delivery));
}
