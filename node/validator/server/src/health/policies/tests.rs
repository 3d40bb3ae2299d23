//! Reads the metrics of hand-made rows.

use cybermesh_effects::{Account as Holder, Setup, TestChain};
use cybermesh_model::condition::Condition;
use cybermesh_model::policy::{Action, Clause, Per, Policy, Quota, Rate};
use cybermesh_proto::wire::Text;
use prometheus::Registry;

use super::*;

const RATE: Rate = Rate {
    amount: 100,
    period_ms: 60_000,
};

fn rows(mode: Mode, rate: Rate) -> Rows {
    let condition = Condition::default();
    let (name, action, message) = (Text::new("all").unwrap(), Action::Count, String::new());
    let rule = Clause {
        name,
        condition: condition.clone(),
        require: None,
        action,
        trigger: None,
        message,
        partners: Vec::new(),
    };
    let quota = Quota {
        condition,
        per: Per::Producer,
        events: Some(rate),
        bytes: None,
        priority: None,
    };
    let policy = Policy {
        clauses: vec![rule],
        quotas: vec![quota],
        ..Policy::defaults()
    };
    let account = Account {
        policy: policy.id.clone(),
        quota: 0,
        kid: None,
        is_for_commands: false,
    };
    let usage = |events| {
        let events = Some(Meter::of(RATE, None).charged(events, 0));
        (
            "acme".into(),
            Usage {
                account: account.clone(),
                events,
                bytes: None,
            },
        )
    };
    let activity = Activity {
        policy: policy.id.clone(),
        revision: 1,
        matches: vec![7],
        late: 2,
        ..Activity::default()
    };
    Rows {
        conduct: Vec::new(),
        parameters: Parameters::default(),
        usage: vec![usage(90), usage(10)],
        activity: vec![("acme".into(), activity)],
        policies: [(policy.id.clone(), Policies::default().next(policy, mode))].into(),
        labels: TenantLabels::new(["acme"]),
    }
}

#[test]
fn usage_is_that_of_the_busiest_producer_and_falls_with_time() {
    let gauges = Gauges::new(&Registry::new());
    let used = |rows: Rows, now_ms| {
        gauges.set(&rows, now_ms);
        (
            gauges.usage_max.get(),
            gauges
                .usage
                .with_label_values(&["acme", "*/defaults", "1"])
                .get(),
        )
    };
    assert_eq!(used(rows(Mode::Enabled, RATE), 0), (90, 90));
    assert_eq!(used(rows(Mode::Enabled, RATE), 90_000), (45, 45));
    assert_eq!(used(rows(Mode::Disabled, RATE), 0), (0, 0));
    assert_eq!(
        used(
            rows(
                Mode::Enabled,
                Rate {
                    amount: 500,
                    ..RATE
                }
            ),
            0
        ),
        (0, 0)
    );
}

#[test]
fn warnings_name_the_key_with_the_most_bytes_and_those_with_full_quotas() {
    let (large, throttled) = (
        Holder::producer("large", "acme"),
        Holder::producer("throttled", "acme"),
    );
    let chain = TestChain::new(&Setup {
        accounts: vec![large.clone(), throttled.clone()],
        ..Setup::default()
    });

    let mut rows = rows(Mode::Enabled, RATE);
    rows.usage[0].1.account.kid = Some(throttled.kid());
    let rate = rows
        .parameters
        .default_quota(cybermesh_proto::genesis::Role::Producer)
        .bytes
        .unwrap();
    for (kid, bytes) in [(large.kid(), 3500 << 20), (throttled.kid(), 1 << 20)] {
        let usage = Usage {
            account: Account::default_of(kid),
            events: None,
            bytes: Some(Meter::of(rate, None).charged(bytes, 0)),
        };
        rows.usage.push(("acme".into(), usage));
    }

    let busiest = rows.busiest(&chain.store, 0);
    assert_eq!(busiest.by_bytes.unwrap(), "the key of large in acme");
    assert_eq!(
        busiest.by_quota.unwrap(),
        "the key of throttled in acme, then the key of large in acme"
    );
}

#[test]
fn tenant_without_a_label_has_no_series_and_still_raises_the_alert() {
    let registry = Registry::new();
    let gauges = Gauges::new(&registry);
    gauges.set(
        &Rows {
            labels: TenantLabels::new(["globex"]),
            ..rows(Mode::Enabled, RATE)
        },
        0,
    );
    let names: Vec<_> = registry
        .gather()
        .iter()
        .map(|family| family.name().to_owned())
        .collect();
    assert_eq!(names, [DOUBTED_KEYS, QUOTA_USED]);
    assert_eq!(gauges.usage_max.get(), 90);
}

#[test]
fn activity_shows_by_clause_and_by_result() {
    let gauges = Gauges::new(&Registry::new());
    gauges.set(&rows(Mode::Enabled, RATE), 0);
    assert_eq!(
        gauges
            .matches
            .with_label_values(&["acme", "*/defaults", "all"])
            .get(),
        7
    );
    assert_eq!(
        gauges
            .rules
            .with_label_values(&["acme", "*/defaults", "late"])
            .get(),
        2
    );
}
