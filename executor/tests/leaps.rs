//! The clocks leap forward and are corrected. A chain that continues the old one at the present
//! blocks again.

use cybermesh_effects::system_items::renew;
use cybermesh_fixtures::fake::key_list;
use cybermesh_model::rows::{Mode, RuleAction, Space};
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_proto::{Code, TimeUs};

use crate::policies::ssh;
use crate::site::{DAY, EVE, HOUR, MINUTE, SECOND, Site, account, on_failure};
use crate::years::continued_at;

const YEAR: u64 = 365 * DAY;
const BLOCK: &str = "count: 3, within: 1m, action: block, for: 10m";

/// Returns a site with rows of nearly every kind that has a time, all made after a leap.
fn leapt(leap_ms: u64) -> Site {
    let mut site = Site::with(&format!(
        "share_with: [globex], quotas: [{{per: producer, events: 9/min}}], {}",
        on_failure(BLOCK)
    ));
    site.wait(leap_ms);
    site.set_policy(
        "acme/asks",
        &on_failure("action: propose, for: 2h"),
        Mode::Enabled,
    );
    site.fail_logins("203.0.113.1", 3);
    site.fail_logins("203.0.113.2", 2);
    site.make("cy", "Deny", "acme", "203.0.113.3");
    site.make("cy", "Deny", "acme", EVE);
    site.lift("cy", RuleAction::Deny, "acme", EVE);
    site.govern(renew(account("det-2").kid(), &key_list("successor"), HOUR));
    site
}

/// Continues the chain with a genesis of this time.
fn recover(site: &mut Site, now_ms: u64) {
    site.chain = continued_at(
        &site.chain,
        site.last.decision.clone(),
        TimeUs::new(now_ms * 1000),
    );
    site.now = now_ms;
}

#[test]
fn chain_that_is_ahead_blocks_nobody_until_it_is_recovered_at_the_present() {
    let mut site = leapt(YEAR);
    site.fail_logins_ago("203.0.113.9", &[YEAR; 3]);
    assert_eq!(site.ruled_subjects(), ["203.0.113.1", "203.0.113.3"]);

    let present_ms = site.now - YEAR;
    recover(&mut site, present_ms);
    site.fail_logins("203.0.113.9", 3);
    site.fail_logins(EVE, 3);
    assert_eq!(
        site.ruled_subjects(),
        ["203.0.113.1", "203.0.113.3", EVE, "203.0.113.9"],
        "the lift no longer shields"
    );
    site.fail_logins("203.0.113.2", 1);
    assert_eq!(
        site.rules().len(),
        4,
        "counts of the future fire no counter"
    );
}

#[test]
fn recovered_rows_keep_their_remaining_lifetimes_and_all_expire() {
    let mut site = leapt(YEAR);
    let present_ms = site.now - YEAR;
    recover(&mut site, present_ms);

    let [by_policy, by_operator] = site.rules().try_into().unwrap();
    assert_eq!(by_policy.made_ms, present_ms);
    assert_eq!(by_policy.expires_ms, present_ms + 10 * MINUTE);
    assert_eq!(by_operator.made_ms, present_ms);
    assert_eq!(by_operator.expires_ms, present_ms + HOUR);
    assert!(
        site.pending_rules()
            .iter()
            .all(|pending| pending.rule.expires_ms == present_ms + 2 * HOUR)
    );
    let usages = site.all::<cybermesh_model::rows::Usage>();
    let mut of_findings = usages.iter().filter(|usage| !usage.account.is_for_commands);
    let meter = of_findings.find_map(|usage| usage.events).unwrap();
    assert_eq!(meter.used(present_ms), 5);

    // The overlap of the renewed key still lasts an hour.
    site.wait(HOUR - 1);
    let event = site.event("det-2", "203.0.113.4");
    assert_eq!(site.send(&[event]), [Code::EventApplied]);
    site.wait(1);
    let event = site.event("det-2", "203.0.113.4");
    assert_eq!(site.send(&[event]), [Code::AuthnDenyRevoked]);

    site.wait(2 * DAY);
    for space in [Space::Rules, Space::Pending, Space::Budgets, Space::Offers] {
        assert_eq!(site.chain.rows(space), [], "{space:?}");
    }
    assert_eq!(
        site.chain.rows(Space::Due).len(),
        site.chain.rows(Space::Markers).len()
    );
}

#[test]
fn recovery_without_a_leap_changes_no_time() {
    let mut site = leapt(MINUTE);
    let spaces = [
        Space::Due,
        Space::Budgets,
        Space::Offers,
        Space::Pending,
        Space::Subjects,
        Space::Usage,
        Space::Conduct,
    ];
    let before = spaces.map(|space| site.chain.rows(space));
    assert!(before.iter().all(|rows| !rows.is_empty()));

    let later_ms = site.now + HOUR;
    recover(&mut site, later_ms);
    assert_eq!(spaces.map(|space| site.chain.rows(space)), before);
}

#[test]
fn backdated_offence_leaves_the_newer_counts_of_other_keys() {
    let mut site = Site::with(&ssh(3));
    site.fail_logins_ago(EVE, &[2 * SECOND, SECOND]);
    let backdated = [(); 3].map(|()| Event {
        created_at_ms: site.now - 10 * MINUTE,
        ..site.event("det-2", EVE)
    });
    site.apply(&backdated);
    assert_eq!(site.rules(), []);
    assert_eq!(site.activity("acme/ssh").late, 1);

    site.fail_logins(EVE, 1);
    assert_eq!(site.ruled_subjects(), [EVE]);
}
