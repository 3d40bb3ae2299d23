//! Tests publisher terms, reports and the confirmed cursor.

use cybermesh_effects::chain::BEGIN_MS;
use cybermesh_effects::items::{event, governance, signed};
use cybermesh_effects::system_items::{parameters, report, report_of, two_votes, validators};
use cybermesh_effects::{Account, Setup, TestChain, codes};
use cybermesh_executor::applied::Applied;
use cybermesh_executor::chain::SOURCES_FROM;
use cybermesh_executor::outbound::heads;
use cybermesh_executor::publisher::backlog;
use cybermesh_executor::rows::{Confirmed, Publisher, Reported, Runs, Space, keys};
use cybermesh_fixtures::fake::validator;
use cybermesh_proto::audit::{AuditEntry, AuditLeaf};
use cybermesh_proto::consensus::Item;
use cybermesh_proto::genesis::Bus;
use cybermesh_proto::wire::decode_canonical;
use cybermesh_proto::{Code, Epoch, Height};

const NOW: u64 = BEGIN_MS + 1000;
const AUDIT: u16 = 0;
const COMMITS: u16 = 1;
const EPOCHS: u16 = 3;
const EVENTS: u16 = 4;

fn kafka(accounts: &[&Account], n: usize) -> TestChain {
    let accounts = accounts.iter().map(|&one| one.clone()).collect();
    TestChain::new(&Setup { accounts, bus: Bus::Kafka, n, ..Setup::default() })
}

fn term(fixture: &TestChain) -> Publisher {
    fixture.row(&keys::single(Space::Publisher)).unwrap()
}

fn confirmed(fixture: &TestChain, topic: u16, partition: usize) -> u64 {
    let row: Confirmed = fixture.row(&keys::by_topic(Space::Confirmed, topic)).unwrap_or_default();
    row.ends.get(partition).copied().unwrap_or_default().seq
}

/// Returns the heads of all non-empty partitions, in the form of a report.
fn all_heads(fixture: &TestChain) -> Vec<(u16, u32, u64)> {
    let heads = heads(&fixture.chain, &fixture.store, fixture.epoch).unwrap();
    let of = |topic: &cybermesh_proto::consensus::TopicHeads| {
        let id = topic.topic;
        (0..)
            .zip(topic.seqs.iter())
            .map(move |(partition, seq)| (id, partition, seq.get()))
            .collect::<Vec<_>>()
    };
    heads.0.iter().flat_map(of).filter(|(_, _, seq)| *seq > 0).collect()
}

/// Returns a chain with ten event records in one partition, and that partition.
fn ten_records() -> (TestChain, u32) {
    let det = Account::producer("det-1", "acme");
    let mut fixture = kafka(&[&det], 4);
    let item_for = |seq| signed(&det, &event(&det, 0, seq, NOW, "mailbox", "x@y"));
    fixture.block(NOW, (1..=10).map(item_for).collect());
    let partition = all_heads(&fixture).into_iter().find(|(topic, _, _)| *topic == EVENTS).unwrap();
    assert_eq!(partition.2, 10);
    (fixture, partition.1)
}

fn empty_block(fixture: &mut TestChain, now: u64) -> Applied {
    fixture.batches(now, vec![vec![]])
}

#[test]
fn confirmed_cursor_follows_f_plus_one_reports_and_never_falls() {
    let (mut fixture, at) = ten_records();
    let mut report_seq = 0;
    let mut now = NOW;
    let mut send_report = |fixture: &mut TestChain, author, seq, expected| {
        (report_seq, now) = (report_seq + 1, now + 1);
        let item = report(fixture, author, report_seq, &[(EVENTS, at, seq)]);
        assert_eq!(fixture.block(now, vec![item]), [Code::ReportApplied]);
        assert_eq!(confirmed(fixture, EVENTS, at as usize), expected, "validator {author} reports {seq}");
    };
    send_report(&mut fixture, 0, 10, 0);
    send_report(&mut fixture, 1, 3, 3);
    send_report(&mut fixture, 2, 5, 5);
    send_report(&mut fixture, 2, 1, 5);
    send_report(&mut fixture, 1, 4, 5);
    send_report(&mut fixture, 3, 10, 10);
    send_report(&mut fixture, 0, 1, 10);
}

#[test]
fn reports_of_one_validator_confirm_nothing() {
    let (mut fixture, _) = ten_records();
    let ends = all_heads(&fixture);
    let items = (1..=200).map(|seq| report(&fixture, 3, seq, &ends)).collect();
    let applied = fixture.batches(NOW + 1, vec![items]);
    assert_eq!(codes(&applied), [Code::ReportApplied; 200]);
    let row = |topic| fixture.row::<Confirmed>(&keys::by_topic(Space::Confirmed, topic)).unwrap_or_default();
    assert!((0..8).all(|topic| row(topic).ends.iter().all(|end| end.seq == 0)));
    assert_eq!(term(&fixture).progressed, 0);
}

#[test]
fn reports_confirm_the_same_in_one_block_as_in_many() {
    let (mut one, at) = ten_records();
    let mut other = one.clone();
    let steps = [(0, 1, 4), (1, 1, 2), (0, 2, 9), (2, 1, 7), (1, 2, 8), (3, 1, 10)];
    let items: Vec<_> =
        steps.iter().map(|&(author, seq, end)| report(&one, author, seq, &[(EVENTS, at, end)])).collect();
    for item in items.iter().cloned() {
        one.block(NOW + 1, vec![item]);
    }
    other.block(NOW + 1, items);
    assert_eq!((confirmed(&one, EVENTS, at as usize), confirmed(&other, EVENTS, at as usize)), (9, 9));
    assert_eq!(term(&one).progressed, term(&other).progressed);
}

#[test]
fn reports_above_the_head_or_of_no_partition_leave_no_trace() {
    let (mut fixture, at) = ten_records();
    let most = i64::MAX as u64;
    let ends = [
        [(EVENTS, at, 11)],
        [(EVENTS, at, most)],
        [(EVENTS, 12, 0)],
        [(EVENTS, 4095, 0)],
        [(9, 0, 0)],
        [(31, 0, 0)],
        [(COMMITS, 1, 0)],
        [(COMMITS, 0, 2)],
        [(EPOCHS, 0, 1)],
        [(EPOCHS, 1, 0)],
    ];
    let plain = fixture.try_block(NOW + 1, vec![vec![]]);
    let (_, audit, _) = all_heads(&fixture)[0];
    for end in ends {
        let good_and_bad = [[(AUDIT, audit, 1)], end].concat();
        let applied = fixture.try_block(NOW + 1, vec![vec![report(&fixture, 0, 5, &good_and_bad)]]);
        assert_eq!(
            (codes(&applied)[0], &crate::effects_of(&applied)),
            (Code::ReportAhead, &plain.writes),
            "{end:?}"
        );
    }
    let exact = [(AUDIT, audit, 1), (COMMITS, 0, 1), (EPOCHS, 0, 0), (EVENTS, at, 10)];
    let item = report(&fixture, 0, 5, &exact);
    assert_eq!(
        fixture.block(NOW + 1, vec![item]),
        [Code::ReportApplied],
        "a report of the exact heads is accepted"
    );
}

#[test]
fn report_of_a_record_of_the_same_block_is_refused() {
    let det = Account::producer("det-1", "acme");
    let (mut fixture, at) = ten_records();
    let eleventh = signed(&det, &event(&det, 0, 11, NOW, "mailbox", "x@y"));
    let items = vec![eleventh, report(&fixture, 0, 1, &[(EVENTS, at, 11)])];
    assert_eq!(fixture.block(NOW + 1, items), [Code::EventApplied, Code::ReportAhead]);
    let item = report(&fixture, 0, 1, &[(EVENTS, at, 11)]);
    assert_eq!(fixture.block(NOW + 2, vec![item]), [Code::ReportApplied]);
}

#[test]
fn report_with_old_seq_wrong_epoch_or_unknown_author_is_stale() {
    let (mut fixture, at) = ten_records();
    let item_for = |fixture: &TestChain, author, seq| report(fixture, author, seq, &[(EVENTS, at, 1)]);
    let most = i64::MAX as u64;
    let items = vec![
        item_for(&fixture, 0, 0),
        item_for(&fixture, 0, 7),
        item_for(&fixture, 0, 7),
        item_for(&fixture, 0, 6),
        item_for(&fixture, 1, 1),
        item_for(&fixture, 4, 1),
        item_for(&fixture, 127, 1),
        report_of(&fixture, Epoch::new(1), 2, 1, &[]),
        report_of(&fixture, Epoch::new(most), 2, 1, &[]),
        item_for(&fixture, 3, most),
        item_for(&fixture, 3, most),
    ];
    let (good, stale) = (Code::ReportApplied, Code::ReportStale);
    assert_eq!(
        fixture.block(NOW + 1, items),
        [stale, good, stale, stale, good, stale, stale, stale, stale, good, stale]
    );
}

#[test]
fn source_gap_is_logged_after_f_plus_one_reports() {
    let mut fixture = kafka(&[], 4);
    let mut report_seq = 0;
    let mut send_report = |author, until| {
        report_seq += 1;
        let item = report(&fixture, author, report_seq, &[(SOURCES_FROM + 1, 2, until)]);
        let applied = fixture.batches(NOW + report_seq, vec![vec![item]]);
        assert_eq!(codes(&applied), [Code::ReportApplied]);
        let leaves =
            applied.audit_leaves.iter().map(|leaf| decode_canonical::<AuditLeaf>(leaf).unwrap().entry);
        let found: Vec<_> = leaves
            .filter_map(|entry| match entry {
                AuditEntry::SourceGap(gap) => Some((gap.topic.to_string(), gap.partition, gap.until.get())),
                _ => None,
            })
            .collect();
        found
    };
    let gap = |until| vec![("ai.evidence.v1".to_owned(), 2, until)];
    assert_eq!(send_report(0, 900), [], "a single validator may be faulty or slow");
    assert_eq!(send_report(1, 500), gap(500));
    assert_eq!(send_report(1, 500), [], "once");
    assert_eq!(send_report(2, 700), gap(700));
    assert_eq!(term(&fixture).progressed, 0, "a source gap is not publisher progress");
}

#[test]
fn idle_chain_keeps_its_publisher_also_for_the_next_event() {
    let det = Account::producer("det-1", "acme");
    let mut fixture = kafka(&[&det], 4);
    empty_block(&mut fixture, NOW);
    let ends = all_heads(&fixture);
    fixture.block(NOW + 1, [0, 1].map(|author| report(&fixture, author, 1, &ends)).to_vec());
    for minute in 1..=3 {
        let applied = empty_block(&mut fixture, NOW + minute * 60_000);
        assert_eq!((term(&fixture).term, applied.due, applied.audit_leaves.len()), (1, None, 0));
    }
    let now = NOW + 600_000;
    fixture.block(now, vec![signed(&det, &event(&det, 0, 1, now, "mailbox", "x@y"))]);
    let applied = empty_block(&mut fixture, now + 1);
    assert_eq!((term(&fixture).term, applied.due.unwrap().get()), (1, (now + 1_500) * 1000));
}

#[test]
fn expired_term_passes_to_the_next_validator_while_records_wait() {
    let det = Account::producer("det-1", "acme");
    let mut fixture = kafka(&[&det], 4);
    let mut holders = Vec::new();
    let mut now = NOW;
    for number in 1..=6 {
        let applied = empty_block(&mut fixture, now);
        let (row, set) = (term(&fixture), fixture.trusted.genesis().validators.clone());
        assert_eq!((row.term, row.began_ms, row.epoch), (number, now, Epoch::ZERO));
        let leaf: AuditLeaf = decode_canonical(&applied.audit_leaves[0]).unwrap();
        let AuditEntry::Term(entry) = leaf.entry else { panic!("{leaf:?}") };
        assert_eq!((entry.term.get(), &entry.publisher), (number, &set.get(row.holder).unwrap().name));
        holders.push(row.holder.as_usize());
        // Two validators confirm all records at once, so no partition stalls.
        let ends = all_heads(&fixture);
        let reports = [0, 1].map(|author| report(&fixture, author, number, &ends));
        fixture.block(now + 1, reports.to_vec());
        assert_eq!(backlog(&fixture.chain, &fixture.store, fixture.epoch).unwrap(), 0);
        let end = now + 60_000;
        fixture.block(end - 2, vec![signed(&det, &event(&det, 0, number, now, "mailbox", "x@y"))]);
        assert_eq!(
            empty_block(&mut fixture, end - 1).due.unwrap().get(),
            end * 1000,
            "the result reports the end of the term"
        );
        assert_eq!(term(&fixture).term, number, "the term does not end early");
        now = end;
    }
    assert_eq!(holders, [1, 2, 3, 0, 1, 2]);
}

#[test]
fn stall_ends_the_term_and_doubles_the_timeout() {
    let mut fixture = kafka(&[], 4);
    let longer = parameters(&[("stall_cap_ms", 7_000), ("term_ms", 86_400_000)]);
    let item = governance(fixture.chain.id, 50, 1, longer, &["admin-1", "admin-2"]);
    fixture.block(NOW, vec![item]);
    let mut began = NOW;
    for (number, timeout) in [(1, 1_500), (2, 3_000), (3, 6_000), (4, 7_000), (5, 7_000)] {
        let row = term(&fixture);
        assert_eq!((row.term, row.began_ms, row.stall_ms), (number, began, timeout));
        let applied = empty_block(&mut fixture, began + timeout - 1);
        assert_eq!((term(&fixture).term, applied.due.unwrap().get()), (number, (began + timeout) * 1000));
        began += timeout;
        empty_block(&mut fixture, began);
    }
    assert_eq!(term(&fixture).term, 6);
    // Progress in any partition resets the timeout for this term and the next term.
    let ends = [(COMMITS, 0, 1)];
    let reports = [0, 1].map(|author| report(&fixture, author, 1, &ends));
    fixture.block(began + 500, reports.to_vec());
    assert_eq!((term(&fixture).progressed, term(&fixture).stall_ms), (1, 1_500));
    empty_block(&mut fixture, began + 1_499);
    assert_eq!(term(&fixture).term, 6);
    empty_block(&mut fixture, began + 1_500);
    let row = term(&fixture);
    assert_eq!(
        (row.term, row.stall_ms, row.progressed),
        (7, 1_500, 0),
        "another partition stalled throughout"
    );
}

#[test]
fn stall_timeout_starts_when_the_head_passes_the_cursor() {
    let det = Account::producer("det-1", "acme");
    let mut fixture = kafka(&[&det], 4);
    empty_block(&mut fixture, NOW);
    let reports = |fixture: &TestChain, seq| {
        let ends = all_heads(fixture);
        [0, 1].map(|author| report(fixture, author, seq, &ends)).to_vec()
    };
    let items = reports(&fixture, 1);
    fixture.block(NOW + 1, items);
    empty_block(&mut fixture, NOW + 30_000);
    assert_eq!(term(&fixture).term, 1, "no record is unconfirmed");
    let item_for = |seq| signed(&det, &event(&det, 0, seq, NOW, "mailbox", "x@y"));
    let applied = fixture.batches(NOW + 31_000, vec![vec![item_for(1)]]);
    assert_eq!(applied.due.unwrap().get(), (NOW + 32_500) * 1000);
    // A second record does not restart the stall timer. An advance of the cursor restarts the timer.
    fixture.block(NOW + 31_500, vec![item_for(2)]);
    let items = reports(&fixture, 2);
    let applied = fixture.batches(NOW + 32_000, vec![[items, vec![item_for(3)]].concat()]);
    assert_eq!(applied.due.unwrap().get(), (NOW + 33_500) * 1000);
    empty_block(&mut fixture, NOW + 33_499);
    assert_eq!(term(&fixture).term, 1);
    empty_block(&mut fixture, NOW + 33_500);
    assert_eq!(term(&fixture).term, 2);
}

#[test]
fn validators_in_quarantine_do_not_publish() {
    let mut fixture = kafka(&[], 4);
    let offenses = [1, 3].map(|author| two_votes(&fixture, author, 0, 3));
    fixture.block(NOW, offenses.to_vec());
    let mut holders = Vec::new();
    for number in 1..=6 {
        empty_block(&mut fixture, NOW + number * 60_000);
        holders.push(term(&fixture).holder.as_usize());
    }
    assert_eq!(holders, [0, 2, 0, 2, 0, 2]);
    let rest = [0, 2].map(|author| two_votes(&fixture, author, 0, 3));
    fixture.block(NOW + 400_000, rest.to_vec());
    for number in 7..=10 {
        empty_block(&mut fixture, NOW + number * 60_000);
        holders.push(term(&fixture).holder.as_usize());
    }
    assert_eq!(
        holders[6..].iter().collect::<std::collections::BTreeSet<_>>().len(),
        4,
        "all validators take turns when all are quarantined"
    );
}

#[test]
fn epoch_change_starts_a_term_and_drops_reports_of_removed_validators() {
    let (mut fixture, at) = ten_records();
    let all = |fixture: &TestChain, author, seq| report(fixture, author, seq, &[(EVENTS, at, 10)]);
    let items = vec![all(&fixture, 3, 1)];
    fixture.block(NOW + 1, items);
    let action = validators(&["node-4"], &[validator("node-5"), validator("node-6")]);
    let change = governance(fixture.chain.id, 50, 1, action, &["admin-1", "admin-2"]);
    let gone = validator("node-4");
    let items = vec![change, all(&fixture, 3, 2), report(&fixture, 0, 1, &[(EVENTS, at, 6)])];
    let codes = fixture.block(NOW + 2, items);
    assert_eq!(codes, [Code::GovernanceApplied, Code::ReportStale, Code::ReportApplied]);
    assert_eq!(confirmed(&fixture, EVENTS, at as usize), 0, "a removed validator confirms nothing");
    assert_eq!(fixture.row::<Reported>(&keys::by_validator(Space::Reported, &gone)), None);
    assert_eq!(fixture.row::<Runs>(&keys::runs(&gone, EVENTS)), None);
    assert_eq!(term(&fixture).term, 1);
    empty_block(&mut fixture, NOW + 3);
    let row = term(&fixture);
    assert_eq!((row.term, row.epoch, row.began_ms, row.holder.as_usize()), (2, Epoch::new(1), NOW + 3, 2));
    // Index 3 is now a new validator, whose report numbers start over. The remaining validators keep their
    // numbers.
    let items = vec![all(&fixture, 3, 1), report(&fixture, 0, 1, &[(EVENTS, at, 10)])];
    assert_eq!(fixture.block(NOW + 4, items), [Code::ReportApplied, Code::ReportStale]);
    assert_eq!(confirmed(&fixture, EVENTS, at as usize), 6);
}

#[test]
fn only_reports_of_the_next_set_confirm_the_cursor() {
    let (mut fixture, at) = ten_records();
    let item_for = |fixture: &TestChain, author, seq, end| report(fixture, author, seq, &[(EVENTS, at, end)]);
    let action = validators(&["node-1", "node-2"], &[validator("node-5"), validator("node-6")]);
    let change = governance(fixture.chain.id, 50, 1, action, &["admin-1", "admin-2"]);
    let items =
        vec![item_for(&fixture, 0, 1, 10), item_for(&fixture, 1, 1, 10), change, item_for(&fixture, 2, 1, 3)];
    fixture.block(NOW + 1, items);
    assert_eq!(confirmed(&fixture, EVENTS, at as usize), 0, "removed validators do not count towards f+1");
}

#[test]
fn without_a_bus_there_are_no_terms_and_no_reports() {
    let mut fixture = TestChain::new(&Setup::default());
    let item = report(&fixture, 0, 1, &[]);
    let applied = fixture.batches(NOW, vec![vec![item]]);
    assert_eq!((codes(&applied)[0], applied.due, applied.audit_leaves.len()), (Code::ReportNoBus, None, 0));
    assert_eq!(fixture.row::<Publisher>(&keys::single(Space::Publisher)), None);
    assert_eq!(backlog(&fixture.chain, &fixture.store, fixture.epoch).unwrap(), 0);
}

#[test]
fn backlog_counts_unconfirmed_records() {
    let (mut fixture, at) = ten_records();
    let ahead = |fixture: &TestChain| backlog(&fixture.chain, &fixture.store, fixture.epoch).unwrap();
    let all: u64 = all_heads(&fixture).iter().map(|(_, _, seq)| seq).sum();
    assert_eq!((ahead(&fixture), all), (12, 12), "ten events, the term's audit leaf, one height with leaves");
    let reports: Vec<Item> = [1, 2].map(|author| report(&fixture, author, 1, &[(EVENTS, at, 7)])).to_vec();
    fixture.block(NOW + 1, reports);
    assert_eq!(ahead(&fixture), 5);
}

#[test]
fn times_at_their_limits_begin_and_end_terms() {
    let mut fixture = kafka(&[], 4);
    let far = ((1_u64 << 63) - 1) / 1000;
    for (now, number) in [(0, 1), (1, 1), (NOW, 2), (1 << 53, 3), (far - 1, 4), (far, 4)] {
        let applied = empty_block(&mut fixture, now);
        assert_eq!(term(&fixture).term, number, "at {now}");
        assert!(applied.due.is_some() && applied.decision.height > Height::ZERO);
    }
}
