//! Attacks the verdicts on single events.

use cybermesh_proto::ItemId;

use super::*;
use crate::api::test_node::ids_of;

const VERBS: [&str; 2] = ["confirm_event", "false_positive_event"];

impl Desk {
    /// Decides a finding that blocks its address.
    fn finding(&mut self, seq: u64, address: &str) -> ItemId {
        let item = self.node.event_with(seq, |event| {
            event.created_at_ms = now_ms();
            event.entity_value = address.into();
            event.title = "Log4j".into();
        });
        let id = ids_of(&item)[0];
        self.node.decide(vec![item]);
        id
    }
}

fn verdict(verb: &str, id: ItemId) -> Value {
    json!({ "action": verb, "id": id.to_string() })
}

#[tokio::test(flavor = "multi_thread")]
async fn verdict_has_the_subject_of_the_receipt_and_previews_the_rules_that_it_ends() {
    for (verb, event_type, ends, outcome) in [
        (VERBS[0], "Verdict.Confirm.v1", 0, "verdict.recorded"),
        (VERBS[1], "Verdict.FalsePositive.v1", 1, "event.applied"),
    ] {
        let mut desk = Desk::new().await;
        let id = desk.finding(1, ADDRESS);
        desk.finding(2, "203.0.113.8");

        // A lying node may have put another subject, or a narrower scope, on the page.
        let mut request = verdict(verb, id);
        request["value"] = "203.0.113.8".into();
        request["scope"] = "acme/edge".into();
        let action = desk.preview(request).await;
        let preview = &action["preview"];
        assert_eq!(
            json!([
                preview["value"],
                preview["scope"],
                preview["attack"]["title"]
            ]),
            json!([ADDRESS, "acme", "Log4j"]),
            "{action}"
        );
        assert_eq!(preview["ends"].as_array().unwrap().len(), ends, "{action}");

        assert_eq!(desk.confirm(&action).await, OK);
        desk.release();
        assert_eq!(
            desk.until(&action, "done").await["steps"][0]["outcome"],
            outcome
        );
        assert_eq!(desk.confirm(&action).await, REFUSED);

        let [signed] = <[Item; 1]>::try_from(desk.signed()).unwrap();
        let bundle = signed.bundle().unwrap();
        let event = bundle.first().event();
        assert_eq!(
            (
                event.r#type.as_str(),
                event.entity_value.as_str(),
                &event.resource
            ),
            (event_type, ADDRESS, &format!("urn:cybermesh:event:{id}"))
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn forged_event_gets_neither_a_preview_nor_a_verdict() {
    for verb in VERBS {
        let mut desk = Desk::new().await;
        let id = desk.finding(1, ADDRESS);
        let action = desk.preview(verdict(verb, id)).await;
        desk.proxied.forge(|bytes| {
            while let Some(at) = bytes
                .windows(ADDRESS.len())
                .position(|word| word == ADDRESS.as_bytes())
            {
                bytes[at] = b'1';
            }
        });

        let refusal = desk.preview(verdict(verb, id)).await;
        assert!(
            refusal["detail"]
                .to_string()
                .contains("failed verification"),
            "{refusal}"
        );
        assert_eq!(desk.confirm(&action).await, OK);
        desk.assert_unsigned(&action, "failed").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn foreign_page_gives_no_verdict_even_with_the_token() {
    let mut desk = Desk::new().await;
    let id = desk.finding(1, ADDRESS);
    let action = desk.preview(verdict(VERBS[1], id)).await;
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
async fn false_positive_warns_of_a_rule_that_stays_and_a_command_gets_no_verdict() {
    let mut desk = Desk::new().await;
    let id = desk.finding(1, ADDRESS);
    desk.deny_directly(2, "203.0.113.0/24");
    let action = desk.preview(verdict(VERBS[1], id)).await;
    assert!(
        action["preview"]["warnings"]
            .to_string()
            .contains("doesn't cite this event: deny cidr 203.0.113.0/24"),
        "{action}"
    );

    let request = pb::ListRulesRequest::default();
    let rules = desk.proxied.client.ask(request).await.unwrap().rules;
    let denial = &rules
        .iter()
        .find(|rule| rule.cause.is_none())
        .unwrap()
        .rests_on[0];
    let refusal = desk
        .preview(json!({ "action": VERBS[0], "id": denial }))
        .await;
    assert!(
        refusal["detail"]
            .to_string()
            .contains("is not a detector's event"),
        "{refusal}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn node_cannot_pass_off_the_verdict_on_another_event() {
    let mut desk = Desk::new().await;
    let (judged, other) = (desk.finding(1, ADDRESS), desk.finding(2, "203.0.113.8"));
    let action = desk.preview(verdict(VERBS[0], judged)).await;
    assert_eq!(desk.confirm(&action).await, OK);
    desk.release();
    desk.until(&action, "done").await;

    let client = &mut desk.proxied.client;
    let (judged, other) = (
        client.event(judged).await.unwrap().0,
        client.event(other).await.unwrap().0,
    );
    let given = client.verdict_on(&judged).await.unwrap().unwrap();
    assert_eq!(client.verdict_on(&other).await.unwrap(), None);

    let list = pb::EventList {
        events: vec![given],
        ..Default::default()
    };
    desk.proxied.forge(move |bytes| {
        if pb::EventList::decode(bytes.as_slice())
            .is_ok_and(|list| list.events.is_empty() && list.as_of.is_some())
        {
            *bytes = list.encode_to_vec();
        }
    });
    let failure = desk.proxied.client.verdict_on(&other).await.unwrap_err();
    assert_eq!(
        failure.exit,
        cybermesh_service::Exit::VerificationFailed,
        "{failure}"
    );
}
