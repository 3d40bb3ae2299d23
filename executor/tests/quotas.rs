//! Tests how the chain counts the usage of quotas.

use cybermesh_effects::system_items::set_groups;
use cybermesh_model::active_policies::ActivePolicies;
use cybermesh_model::rows::{Account, Meter, Mode, RuleAction, Usage, keys};
use cybermesh_proto::Code;
use cybermesh_proto::message::pb::event::v1::Event;

use crate::site::{EVE, HOUR, MINUTE, SECOND, Site, account, on_failure};

const SEVEN: &str = "quotas: [{per: producer, events: 7/min}]";

/// Returns the rows of the policies' quotas, without those of the default quota.
fn of_policies(site: &Site) -> Vec<Usage> {
    let mut rows = site.all::<Usage>();
    rows.retain(|usage| !usage.account.is_default());
    rows
}

/// Returns the bytes that a key has used of the default quota.
fn default_used(site: &Site, name: &str) -> Option<u64> {
    let key = keys::usage("acme", &Account::default_of(account(name).kid()));
    Some(site.chain.row::<Usage>(&key)?.bytes?.recent(site.now).0)
}

/// Lists the used events of each account, as `POLICY POSITION HOLDER: USED`, ascending.
fn used(site: &Site) -> Vec<String> {
    let mut lines = Vec::new();
    for usage in of_policies(site) {
        let holder = ["det", "det-2", "globex"]
            .into_iter()
            .find(|name| Some(account(name).kid()) == usage.account.kid)
            .unwrap_or("all");
        let used = usage.events.unwrap().used(site.now);
        lines.push(format!(
            "{} {} {holder}: {used}",
            usage.account.policy, usage.account.quota
        ));
    }
    lines.sort();
    lines
}

fn meter(site: &Site) -> Meter {
    of_policies(site)[0].events.unwrap()
}

#[test]
fn whole_amount_fits_at_once_and_returns_evenly() {
    let mut site = Site::with(SEVEN);
    site.fail_logins(EVE, 6);
    assert_eq!(meter(&site).used(site.now), 6);
    assert_eq!(meter(&site).wait_ms(1, site.now), 0);
    site.fail_logins(EVE, 1);
    assert_eq!(
        meter(&site).wait_ms(1, site.now),
        8572,
        "a seventh of a minute, rounded up"
    );

    assert_eq!(meter(&site).used(site.now), 7);
    assert_eq!(meter(&site).used(site.now + 30 * SECOND), 4);
    assert_eq!(meter(&site).used(site.now + MINUTE), 0);

    site.wait(HOUR);
    site.fail_logins(EVE, 7);
    assert_eq!(
        meter(&site).used(site.now),
        7,
        "an idle hour saves nothing up"
    );
}

#[test]
fn executor_applies_events_beyond_the_quota_and_the_producer_repays_the_debt() {
    let mut site = Site::with("quotas: [{per: producer, events: 10/min}]");
    site.fail_logins(EVE, 40);
    assert_eq!(meter(&site).used(site.now), 40);
    assert_eq!(site.last.items.len(), 40);

    // The debt of 30 events takes three minutes, and the next event takes six seconds.
    assert_eq!(meter(&site).wait_ms(1, site.now), 3 * MINUTE + 6 * SECOND);
}

#[test]
fn applied_finding_pays_its_share_of_the_signatures_and_a_dead_letter_or_evidence_pays_all() {
    let mut site = Site::with("quotas: [{per: tenant, bytes: 50GiB/30d}]");
    let mut events = [(); 8].map(|()| site.event("det", EVE));
    let (rejected, evidence, applied) = (2, 5, [0, 1, 3, 4, 6, 7]);
    events[rejected].created_at_ms += HOUR;
    events[evidence].r#type = "Evidence.Attach.v1".into();
    let item = cybermesh_effects::items::bundle(&account("det"), &events);
    let signed = item.bundle().unwrap().events();
    let shares: u64 = applied.iter().map(|nth| signed[*nth].charged_bytes()).sum();
    let copies = (signed[rejected].encode().len() + signed[evidence].encode().len()) as u64;
    assert!(shares < item.bytes().len() as u64);
    site.block(vec![item]);
    let [usage]: [Usage; 1] = of_policies(&site).try_into().unwrap();
    assert_eq!(usage.events, None);
    assert_eq!(usage.bytes.unwrap().used(site.now), shares + copies);
}

#[test]
fn only_an_event_that_uses_its_sequence_number_is_charged() {
    let mut site = Site::with(&format!("{SEVEN}, {}", on_failure("action: reject")));
    site.set("chunks_max", 1);
    let denied = site.event("det", EVE);
    let ahead = Event {
        seq: 1 << 20,
        created_at_ms: site.now + HOUR,
        ..site.event("det", EVE)
    };
    assert_eq!(
        site.send(&[denied.clone(), ahead]),
        [Code::PolicyDenied, Code::EventDatedAhead]
    );
    let taken = Event {
        severity_id: 2,
        ..denied.clone()
    };
    let beyond = Event {
        seq: 1 << 40,
        ..denied.clone()
    };
    assert_eq!(
        site.send(&[denied, taken, beyond]),
        [
            Code::EventSeqUsed,
            Code::EventSeqTaken,
            Code::EventWindowFull
        ]
    );
    assert_eq!(used(&site), ["acme/ssh 0 det: 2"]);
}

#[test]
fn backdated_event_is_charged_at_the_time_of_its_block() {
    let mut site = Site::with(SEVEN);
    site.fail_logins_ago(EVE, &[HOUR; 3]);
    assert_eq!(used(&site), ["acme/ssh 0 det: 3"]);
}

#[test]
fn command_is_charged_to_its_key_apart_from_the_findings() {
    let mut site = Site::with("quotas: [{per: tenant, events: 7/min}]");
    assert_eq!(site.make("cy", "Deny", "globex", EVE), Code::RuleScope);
    let [
        Usage {
            account: holder,
            events,
            ..
        },
    ]: [Usage; 1] = of_policies(&site).try_into().unwrap();
    assert_eq!(holder.kid, Some(account("cy").kid()));
    assert!(holder.is_for_commands);
    assert_eq!(events.unwrap().used(site.now), 1);
}

#[test]
fn command_that_succeeds_is_charged_but_a_lift_is_not() {
    let mut site = Site::with(SEVEN);
    assert_eq!(site.make("cy", "Deny", "acme", EVE), Code::EventApplied);
    assert_eq!(meter(&site).used(site.now), 1);
    let (before, bytes) = (site.all::<Usage>(), default_used(&site, "cy"));
    assert!(bytes > Some(100), "{bytes:?}");

    assert_eq!(
        site.lift("cy", RuleAction::Deny, "acme", EVE),
        Code::EventApplied
    );
    assert_eq!(site.all::<Usage>(), before);
}

#[test]
fn default_quota_is_charged_unless_the_quota_of_the_producer_limits_bytes() {
    for (quota, is_charged) in [
        ("per: producer, events: 7/min", true),
        ("per: tenant, bytes: 1GiB/h", true),
        ("per: producer, bytes: 1TiB/h", false),
    ] {
        let mut site = Site::with(&format!("quotas: [{{{quota}}}]"));
        let item = cybermesh_effects::items::bundle(&account("det"), &[site.event("det", EVE)]);
        let bytes = item.bundle().unwrap().first().charged_bytes();
        site.block(vec![item]);
        assert_eq!(
            default_used(&site, "det"),
            is_charged.then_some(bytes),
            "{quota}"
        );
    }
}

#[test]
fn first_matching_quota_wins_for_the_producer_and_for_the_tenant() {
    let mut site = Site::with(
        r#"quotas: [{condition: '"bulk" in producer.groups', per: producer, events: 500/min},
            {per: producer, events: 100/min}, {per: tenant, events: 1000/min}, {per: tenant, events: 1/min}]"#,
    );
    site.govern(set_groups(&account("det-2"), &["bulk"]));
    let events = ["det", "det-2", "det-2"].map(|name| site.event(name, EVE));
    site.apply(&events);
    assert_eq!(
        used(&site),
        [
            "acme/ssh 0 det-2: 2",
            "acme/ssh 1 det: 1",
            "acme/ssh 2 all: 3"
        ]
    );
}

#[test]
fn own_quota_and_weight_win_over_those_of_all_tenants_and_tenants_count_apart() {
    let mut site = Site::with(&format!("weight: 3, {SEVEN}"));
    site.enable(
        "*/all",
        "weight: 2, quotas: [{per: producer, events: 9/min}, {per: tenant, events: 9/min}]",
    );
    let events = ["det", "globex", "globex"].map(|name| site.event(name, EVE));
    site.apply(&events);
    assert_eq!(
        used(&site),
        [
            "*/all 0 globex: 2",
            "*/all 1 all: 1",
            "*/all 1 all: 2",
            "acme/ssh 0 det: 1"
        ]
    );
    assert_eq!(
        ActivePolicies::read(&site.chain.store, "acme")
            .unwrap()
            .weight(),
        3
    );
    assert_eq!(
        ActivePolicies::read(&site.chain.store, "globex")
            .unwrap()
            .weight(),
        2
    );
}

#[test]
fn usage_outlasts_a_new_revision_unless_the_rate_changes() {
    let mut site = Site::with(SEVEN);
    site.fail_logins(EVE, 5);
    site.enable("acme/ssh", &format!("weight: 2, {SEVEN}"));
    site.fail_logins(EVE, 1);
    assert_eq!(used(&site), ["acme/ssh 0 det: 6"]);
    site.enable("acme/ssh", "quotas: [{per: producer, events: 8/min}]");
    site.fail_logins(EVE, 1);
    assert_eq!(used(&site), ["acme/ssh 0 det: 1"]);
}

#[test]
fn shadow_quota_and_a_mere_priority_write_no_row() {
    let mut site = Site::with("quotas: [{per: producer, priority: low}]");
    site.set_policy(
        "acme/trial",
        "quotas: [{per: tenant, events: 1/min}]",
        Mode::Shadow,
    );
    site.fail_logins(EVE, 3);
    assert_eq!(of_policies(&site), []);
}

#[test]
fn debt_of_centuries_still_fits_its_row() {
    let mut site = Site::with("quotas: [{per: producer, bytes: 1B/31d}]");
    site.fail_logins(EVE, 10);
    assert_eq!(
        of_policies(&site)[0].bytes.unwrap().free_at_ns,
        i64::MAX.unsigned_abs()
    );
}

#[test]
fn steady_rate_below_the_limit_shows_as_its_share() {
    let mut site = Site::with("quotas: [{per: producer, events: 10/min}]");
    for _ in 0..27 {
        site.wait(MINUTE / 9 + 1);
        site.fail_logins(EVE, 1);
    }

    let meter = meter(&site);
    assert_eq!(meter.used(site.now), 1);
    let (_, percent) = meter.recent(site.now);
    assert!((80..=100).contains(&percent), "{percent} %");

    let (later_amount, later_percent) = meter.recent(site.now + 2 * MINUTE);
    assert_eq!(later_amount, 0);
    assert_eq!(later_percent, 0);
}
