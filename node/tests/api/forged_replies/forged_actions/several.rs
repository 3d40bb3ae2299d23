//! Attacks the approval and the rejection of several pending rules.

use cybermesh_proto::message::pb::event::v1::Label;

use super::*;

const POLICY: &str = r#"policy: {name: ask, version: 1, tenant: acme, rules: [
    {name: doubtful, condition: 'event.severity_id == 2', action: propose, for: 1h}]}"#;
const SERVERS: [&str; 2] = ["44.1.0.1", "44.1.0.2"];

impl Desk {
    /// Starts with a pending rule for each of [`SERVERS`], and returns their ids.
    async fn with_pending_rules() -> (Self, Vec<String>) {
        let mut desk = Self::new().await;
        let policy = encode_canonical(&cybermesh_policy::parse(POLICY).unwrap().policy);
        desk.node.govern(vec![Action::SetPolicy(SetPolicy {
            policy,
            revision: 0,
            mode: PolicyMode::Enabled.into(),
        })]);

        let mut ids = Vec::new();
        for (seq, address) in (1..).zip(SERVERS) {
            desk.report(seq, address);
            ids.push(desk.pending_id(address).await);
        }
        (desk, ids)
    }

    fn report(&mut self, seq: u64, address: &str) {
        let item = self.node.event_with(seq, |event| {
            event.created_at_ms = now_ms();
            event.entity_value = address.into();
            event.severity_id = 2;
            event.title = "Malware calls home".into();
            event.labels = vec![Label {
                name: "target".into(),
                value: "laptop-7".into(),
            }];
        });
        self.node.decide(vec![item]);
    }

    async fn pending_id(&mut self, value: &str) -> String {
        let list = self
            .proxied
            .client
            .ask(pb::ListPendingRulesRequest::default())
            .await
            .unwrap();
        list.pending_rules
            .into_iter()
            .find(|pending| pending.rule.as_ref().unwrap().value == value)
            .unwrap()
            .id
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn confirmation_signs_exactly_the_previewed_ids() {
    let (mut desk, ids) = Desk::with_pending_rules().await;
    let action = desk
        .preview(json!({ "action": "approve_all", "ids": ids }))
        .await;
    let attack = json!({ "title": "Malware calls home", "target": "laptop-7" });
    assert_eq!(action["preview"]["rules"][1]["attack"], attack, "{action}");

    desk.report(3, "44.1.0.3");
    assert_eq!(desk.confirm(&action).await, OK);
    let mut decided = Vec::new();
    for count in 1..=2 {
        until("the next approval", || desk.signed().len() == count);
        let next: Vec<_> = desk
            .signed()
            .into_iter()
            .filter(|item| !decided.contains(item))
            .collect();
        decided.extend(next.clone());
        desk.node.decide(next);
    }
    desk.until(&action, "done").await;

    let left = desk
        .proxied
        .client
        .ask(pb::ListPendingRulesRequest::default())
        .await
        .unwrap()
        .pending_rules;
    assert_eq!(
        left.iter()
            .map(|pending| &pending.rule.as_ref().unwrap().value)
            .collect::<Vec<_>>(),
        ["44.1.0.3"]
    );
    assert_eq!(desk.signed().len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_signed_if_one_rule_is_replaced_after_the_preview() {
    for verb in ["approve_all", "reject_all"] {
        let (mut desk, ids) = Desk::with_pending_rules().await;
        let action = desk.preview(json!({ "action": verb, "ids": ids })).await;
        // A new revision has counters of its own, so the next event replaces the pending rule.
        let policy = encode_canonical(
            &cybermesh_policy::parse(&POLICY.replace("1h", "30d"))
                .unwrap()
                .policy,
        );
        desk.node.govern(vec![Action::SetPolicy(SetPolicy {
            policy,
            revision: 1,
            mode: PolicyMode::Enabled.into(),
        })]);
        desk.report(3, SERVERS[1]);
        assert_ne!(desk.pending_id(SERVERS[1]).await, ids[1]);

        assert_eq!(desk.confirm(&action).await, OK);
        desk.assert_unsigned(&action, "failed").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn forged_pending_rule_gets_neither_a_preview_nor_a_signature() {
    let (desk, ids) = Desk::with_pending_rules().await;
    let request = json!({ "action": "approve_all", "ids": ids });
    let action = desk.preview(request.clone()).await;
    desk.proxied.forge(|bytes| {
        while let Some(address) = bytes
            .windows(8)
            .position(|word| word == SERVERS[0].as_bytes())
        {
            bytes[address] = b'5';
        }
    });

    let refusal = desk.preview(request).await;
    assert!(
        refusal["detail"]
            .to_string()
            .contains("failed verification"),
        "{refusal}"
    );
    assert_eq!(desk.confirm(&action).await, OK);
    desk.assert_unsigned(&action, "failed").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn list_hides_no_wide_prefix_no_allow_and_no_end_of_an_active_block() {
    let (mut desk, ids) = Desk::with_pending_rules().await;
    desk.deny_directly(3, WIDE);
    desk.request_directly("Rule.Allow.v1", 4, "45.0.0.0/8");
    desk.deny_directly(5, "44.1.0.1/32");
    let (wide, allow) = (
        desk.pending_id(WIDE).await,
        desk.pending_id("45.0.0.0/8").await,
    );

    for (verb, ids, expected) in [
        (
            "approve_all",
            vec![&ids[1], &wide],
            "44.0.0.0/8 is wider than /16",
        ),
        (
            "approve_all",
            vec![&ids[1], &allow],
            "45.0.0.0/8 has no pending block",
        ),
        (
            "reject_all",
            vec![&ids[1], &ids[0]],
            "44.1.0.1 also has an active block",
        ),
        (
            "approve_all",
            vec![&ids[1], &ids[1]],
            "1 to 50 different pending rules",
        ),
        ("approve_all", vec![], "1 to 50 different pending rules"),
    ] {
        let refusal = desk.preview(json!({ "action": verb, "ids": ids })).await;
        assert!(
            refusal["detail"].to_string().contains(expected),
            "{refusal}"
        );
    }
    assert!(desk.signed().is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn foreign_page_confirms_no_list_even_with_the_token() {
    let (desk, ids) = Desk::with_pending_rules().await;
    let action = desk
        .preview(json!({ "action": "approve_all", "ids": ids }))
        .await;
    let address = desk.console.browser.http;
    let foreign = Client::new(address, address, None)
        .with_token(&desk.console.token)
        .with_header("host", "localhost")
        .with_header("origin", "http://evil.example")
        .with_header("content-type", "application/json");
    assert_eq!(confirm_as(&foreign, &action).await, CROSS_SITE);
    desk.assert_unsigned(&action, "previewed").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rejection_stops_before_a_subject_that_was_blocked_meanwhile() {
    let (mut desk, ids) = Desk::with_pending_rules().await;
    let action = desk
        .preview(json!({ "action": "reject_all", "ids": ids }))
        .await;
    assert_eq!(desk.confirm(&action).await, OK);
    desk.wait_for_submissions(1);
    let lift = desk.signed()[0].bundle().unwrap().first().event().clone();
    let pending = desk
        .proxied
        .client
        .ask(pb::ListPendingRulesRequest::default())
        .await
        .unwrap();
    let mut rules = pending
        .pending_rules
        .into_iter()
        .filter_map(|pending| pending.rule);
    let proposal = rules
        .find(|rule| rule.value == SERVERS[0])
        .unwrap()
        .rests_on
        .remove(0);
    assert_eq!(
        lift.resource,
        format!("urn:cybermesh:event:{proposal}"),
        "the SDK's label"
    );

    desk.deny_directly(3, "44.1.0.2/32");
    desk.release();

    let failed = desk.until(&action, "failed").await;
    assert!(
        failed["error"]["what"]
            .to_string()
            .contains("44.1.0.2 also has an active block"),
        "{failed}"
    );
    assert_eq!(desk.signed().len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_kill_switch_overtakes_a_list_and_it_stops_the_remaining_steps() {
    let (mut desk, ids) = Desk::with_pending_rules().await;
    let switch = desk
        .preview(json!({ "action": "suspend", "ttl_ms": 3_600_000 }))
        .await;
    let action = desk
        .preview(json!({ "action": "approve_all", "ids": ids }))
        .await;
    assert_eq!(desk.confirm(&action).await, OK);
    desk.wait_for_submissions(1);

    assert_eq!(
        desk.confirm(&desk.preview(deny(ADDRESS)).await).await,
        REFUSED
    );
    assert_eq!(desk.confirm(&switch).await, OK);
    until("the kill switch", || desk.signed().len() == 2);
    desk.release();

    desk.until(&switch, "done").await;
    assert_eq!(
        desk.until(&action, "failed").await["steps"][1]["event"],
        Value::Null
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn approval_names_each_subject_that_the_executor_holds_back_as_wide() {
    let (mut desk, mut ids) = Desk::with_pending_rules().await;
    let subjects = [
        ("host", "*.co.uk"),
        ("cidr", "44.2.0.0/16"),
        ("cidr", "44.3.0.0/24"),
    ];
    for (seq, (kind, value)) in (3..).zip(subjects) {
        let item = desk.node.event_with(seq, |event| {
            (event.entity_kind, event.entity_value) = (kind.into(), value.into());
            (event.created_at_ms, event.severity_id) = (now_ms(), 2);
        });
        desk.node.decide(vec![item]);
        ids.push(desk.pending_id(value).await);
    }

    let single = desk
        .preview(json!({ "action": "approve", "id": ids[2] }))
        .await;
    assert_eq!(
        single["preview"]["risk"],
        "*.co.uk is a wildcard, or wider than /24 (IPv6: /64)"
    );
    let action = desk
        .preview(json!({ "action": "approve_all", "ids": ids }))
        .await;
    assert_eq!(
        action["preview"]["risk"],
        "each of *.co.uk, 44.2.0.0/16 is a wildcard, or wider than /24 (IPv6: /64)"
    );

    let path = format!("{}/confirm", path_of(&action));
    let reply = post(
        &desk.console.browser,
        &path,
        json!({ "reason": "ticket 7" }),
    )
    .await;
    assert_eq!(reply.answer().await, REFUSED);
    desk.assert_unsigned(&action, "previewed").await;
}
