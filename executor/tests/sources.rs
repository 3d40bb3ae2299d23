//! Tests the reports of sources, and the state of sources that send none.

use cybermesh_effects::items::{NETWORK, signed};
use cybermesh_effects::system_items::{renew, revoke};
use cybermesh_effects::{Account, codes};
use cybermesh_model::rows::{Funnel, SOURCES_MAX, SourceRow, Space, keys};
use cybermesh_proto::Code;
use cybermesh_proto::consensus::Item;
use cybermesh_proto::message::pb::event::v1::{Event, SourceProblem, SourceReport};
use cybermesh_proto::message::source_event;

use crate::fleet::{MINUTE, QUIET, changes};
use crate::silence::{changes_within, expect_after};
use crate::tenants::{HOUR, Tenants, account};

const SSHD: &str = "web/sshd";

fn item(tenants: &Tenants, signer: &Account, name: &str, report: SourceReport) -> Item {
    signed(
        signer,
        &tenants
            .chain
            .source_report(signer, name, report, tenants.now),
    )
}

fn alive(tenants: &Tenants, owner: &str, name: &str) -> Item {
    item(tenants, &account(owner), name, SourceReport::default())
}

/// Returns the report by which an owner retires its source [`SSHD`].
fn retirement(tenants: &Tenants, owner: &str) -> Item {
    item(
        tenants,
        &account(owner),
        SSHD,
        SourceReport {
            retired: true,
            ..SourceReport::default()
        },
    )
}

fn row(tenants: &Tenants) -> SourceRow {
    tenants.chain.row(&keys::source("a", "a-1", SSHD)).unwrap()
}

fn with_source() -> Tenants {
    let mut tenants = Tenants::new();
    let applied = tenants.decide(vec![alive(&tenants, "a-1", SSHD)]);
    assert_eq!(changes(&applied), ["a/a-1@web/sshd absent>healthy"]);
    tenants
}

#[test]
fn report_has_no_record_search_key_or_number_and_shows_a_lag() {
    let mut tenants = with_source();
    for (unread_age_ms, state) in [(5 * MINUTE + 1, "behind"), (5 * MINUTE, "healthy")] {
        tenants.now += MINUTE;
        let report = SourceReport {
            read: 9,
            filtered: 3,
            refused: 2,
            dropped: 1,
            unread_age_ms,
            ..SourceReport::default()
        };
        let applied = tenants.decide(vec![item(&tenants, &account("a-1"), SSHD, report)]);
        assert!(applied.outbound.is_empty() && applied.items[0].search_keys.is_none());
        assert_eq!(row(&tenants).state(), Some(state));

        let expected = Funnel {
            read: 9,
            filtered: 3,
            refused: 2,
            dropped: 1,
            ..Funnel::default()
        };
        assert_eq!(row(&tenants).funnel, expected);
    }
    assert_eq!(tenants.chain.rows(Space::Streams), []);
}

#[test]
fn dead_source_gets_stale_although_its_key_and_its_name_report_on() {
    let mut tenants = with_source();
    changes_within(&mut tenants, QUIET);
    let others = vec![
        alive(&tenants, "a-1", "web/zeek"),
        alive(&tenants, "a-analyst", SSHD),
    ];
    assert_eq!(codes(&tenants.decide(others)), [Code::AgentApplied; 2]);
    expect_after(&mut tenants, QUIET, "a/a-1@web/sshd healthy>stale");
}

#[test]
fn unreachable_source_stays_until_it_reports_or_its_key_ends() {
    let mut tenants = with_source();
    expect_after(&mut tenants, 2 * QUIET, "a/a-1@web/sshd healthy>stale");
    expect_after(&mut tenants, 4 * QUIET, "a/a-1@web/sshd stale>unreachable");

    let mut returned = tenants.clone();
    assert_eq!(
        returned.send(alive(&returned, "a-1", SSHD)),
        Code::AgentApplied
    );
    expect_after(&mut returned, 2 * QUIET, "a/a-1@web/sshd healthy>stale");

    // One block advances the agents' clock by at most 30 seconds.
    let almost_a_week = |tenants: &mut Tenants| {
        for _ in 1..7 * 24 * HOUR / 30_000 {
            tenants.now += 30_000;
            tenants.decide(Vec::new());
        }
    };
    almost_a_week(&mut tenants);
    tenants.now += 30_000;
    tenants.decide(Vec::new());
    assert_eq!(row(&tenants).state(), Some("unreachable"));

    tenants.govern(revoke(account("a-1").kid()));
    almost_a_week(&mut tenants);
    expect_after(&mut tenants, 30_000, "a/a-1@web/sshd unreachable>absent");
    assert_eq!(
        [Space::Sources, Space::AgentDue].map(|space| tenants.chain.rows(space).len()),
        [0, 0]
    );
}

#[test]
fn repeated_early_late_and_invalid_reports_are_refused() {
    let mut tenants = with_source();
    assert_eq!(
        tenants.send(alive(&tenants, "a-1", SSHD)),
        Code::AgentRepeated
    );
    tenants.now += 1;
    let held_back = alive(&tenants, "a-1", SSHD);
    assert_eq!(tenants.send(held_back.clone()), Code::AgentTooOften);
    tenants.now += QUIET;
    assert_eq!(tenants.send(held_back), Code::AgentClock);

    for name in ["sshd", "a/b/c", "x@web/sshd"] {
        assert_eq!(
            tenants.send(alive(&tenants, "a-1", name)),
            Code::AgentRequest,
            "{name}"
        );
    }
    let foreign = SourceReport {
        chain: vec![7; 32],
        ..SourceReport::default()
    };
    let event = source_event(
        NETWORK,
        "a",
        account("a-1").kid(),
        SSHD,
        tenants.now,
        &foreign,
    );
    assert_eq!(
        tenants.send(signed(&account("a-1"), &event)),
        Code::AgentRequest
    );
}

#[test]
fn only_its_owner_retires_a_source_and_no_copy_brings_it_back() {
    let mut tenants = with_source();
    let copy = alive(&tenants, "a-1", SSHD);
    tenants.now += 1;
    assert_eq!(
        tenants.send(retirement(&tenants, "a-2")),
        Code::SourceUnknown
    );
    assert_eq!(
        changes(&tenants.decide(vec![retirement(&tenants, "a-1")])),
        ["a/a-1@web/sshd healthy>absent"]
    );
    assert_eq!(row(&tenants).state(), None);
    assert_eq!(tenants.send(copy.clone()), Code::AgentRepeated);

    assert_eq!(changes_within(&mut tenants, 10 * MINUTE), [""; 0]);
    assert_eq!(tenants.send(copy), Code::AgentClock);
    assert_eq!(tenants.chain.rows(Space::Sources), []);
}

#[test]
fn operator_retires_a_source_of_another_owner_but_a_detector_does_not() {
    let mut tenants = with_source();
    tenants.now += 1;
    let mut send = |signer: &str, retired| {
        let report = SourceReport {
            retired,
            owner: "a-1".into(),
            ..SourceReport::default()
        };
        tenants.send(item(&tenants, &account(signer), SSHD, report))
    };
    assert_eq!(send("a-2", true), Code::AgentRequest);
    assert_eq!(send("a-operator", false), Code::AgentRequest);
    assert_eq!(send("b-operator", true), Code::SourceUnknown);
    assert_eq!(send("a-operator", true), Code::AgentApplied);
    assert_eq!(row(&tenants).state(), None);
}

#[test]
fn refusals_fail_a_source_only_until_its_settings_have_made_an_event() {
    let mut tenants = with_source();
    let mut state = |problem: SourceProblem, settings, last_event_ms| {
        tenants.now += MINUTE;
        let report = SourceReport {
            problem: problem.into(),
            settings,
            last_event_ms,
            ..SourceReport::default()
        };
        tenants.send(item(&tenants, &account("a-1"), SSHD, report));
        row(&tenants).state().unwrap()
    };
    assert_eq!(state(SourceProblem::Refusing, 1, 0), "failing");
    assert_eq!(state(SourceProblem::Refusing, 1, 5), "degraded");
    assert_eq!(state(SourceProblem::Format, 1, 0), "degraded", "restarted");
    assert_eq!(state(SourceProblem::Input, 1, 0), "failing");
    assert_eq!(
        state(SourceProblem::Format, 2, 0),
        "failing",
        "reconfigured"
    );
    assert_eq!(state(SourceProblem::Unspecified, 2, 0), "healthy");
}

#[test]
fn renewed_key_continues_the_row() {
    let mut tenants = with_source();
    let renewed = account("a-renewed");
    tenants.govern(renew(account("a-1").kid(), &renewed.key.key_list, 10));
    tenants.now += MINUTE;
    assert_eq!(
        tenants.send(item(&tenants, &renewed, SSHD, SourceReport::default())),
        Code::AgentApplied
    );
    assert_eq!(row(&tenants).kid, renewed.kid());
    assert_eq!(tenants.chain.rows(Space::Sources).len(), 1);
}

#[test]
fn owner_with_too_many_sources_blocks_only_its_own_new_ones() {
    let mut tenants = with_source();
    let items = (1..SOURCES_MAX)
        .map(|number| alive(&tenants, "a-1", &format!("web/{number}")))
        .collect();
    assert_eq!(
        codes(&tenants.decide(items)),
        [Code::AgentApplied; SOURCES_MAX - 1]
    );

    tenants.now += MINUTE;
    assert_eq!(
        tenants.send(alive(&tenants, "a-1", "web/new")),
        Code::SourceTooMany
    );
    assert_eq!(
        tenants.send(alive(&tenants, "a-1", SSHD)),
        Code::AgentApplied
    );
    assert_eq!(
        tenants.send(alive(&tenants, "a-2", "web/new")),
        Code::AgentApplied
    );

    tenants.now += 1;
    assert_eq!(
        tenants.send(retirement(&tenants, "a-1")),
        Code::AgentApplied
    );
    changes_within(&mut tenants, 10 * MINUTE);
    let items = vec![
        alive(&tenants, "a-1", "web/new"),
        alive(&tenants, "a-1", "web/newer"),
    ];
    assert_eq!(
        codes(&tenants.decide(items)),
        [Code::AgentApplied, Code::SourceTooMany]
    );
}

#[test]
fn longest_report_fits_but_a_padded_one_is_refused() {
    let mut tenants = Tenants::new();
    let most = i64::MAX as u64;
    let report = SourceReport {
        read: most,
        filtered: most,
        refused: most,
        dropped: most,
        unread_age_ms: most,
        events: most,
        last_read_ms: most,
        last_event_ms: most,
        last_refused_ms: most,
        settings: most,
        problem: SourceProblem::Stalled.into(),
        detail: "x".repeat(240),
        passive: true,
        ..SourceReport::default()
    };
    let (signer, name, text) = (
        account("a-1"),
        format!("{0}/{0}", "x".repeat(64)),
        "x".repeat(256),
    );
    let event = tenants
        .chain
        .source_report(&signer, &name, report, tenants.now);
    let longest = Event {
        device_id: text.clone(),
        ..event
    };
    let padded = Event {
        title: text,
        resource: format!("urn:{}", "x".repeat(250)),
        ..longest.clone()
    };
    assert_eq!(tenants.send(signed(&signer, &padded)), Code::AgentRequest);
    assert_eq!(tenants.send(signed(&signer, &longest)), Code::AgentApplied);
}
