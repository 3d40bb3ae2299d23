//! Attacks the key of `cybermesh console`. The proxy keeps all that the console sends, so each test
//! counts the signatures.

mod several;
mod verdicts;

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;

use cybermesh_api::pb;
use cybermesh_client::{Endpoint, Endpoints};
use cybermesh_harness::{Wait, cli, until};
use cybermesh_keys::{KeyRole, Signer as _};
use cybermesh_proto::consensus::{Item, ItemKind};
use cybermesh_proto::hash::sha256;
use cybermesh_proto::keys::Algorithm;
use cybermesh_proto::message::RULE_REQUEST_TYPE;
use cybermesh_proto::message::pb::control::v1::governance_transaction::Action;
use cybermesh_proto::message::pb::control::v1::{
    ChangeParameters, Parameter, PolicyMode, SetPolicy,
};
use cybermesh_proto::message::pb::event::v1::RuleRequest;
use cybermesh_proto::wire::encode_canonical;
use cybermesh_server::home::{KeyProtection, new_keys};
use cybermesh_service::time::{now_ms, now_us};
use prost::Message as _;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::ProxiedClient;
use crate::api::access::client::{BAD_TOKEN, Client, NO_CREDENTIAL, OK};
use crate::api::access::console::{Console, post};
use crate::api::test_node::rights::{grant, unlimited};
use crate::api::test_node::{Node, endpoint_at, serve_grpc};

const ADDRESS: &str = "203.0.113.7";
const WIDE: &str = "44.0.0.0/8";
const REFUSED: &str = "400 api.argument";
const CROSS_SITE: &str = "403 authz.deny.cross_site";

/// A console with a key, whose only node stands behind the proxy. Wide rules need two operators.
struct Desk {
    node: Node,
    proxied: ProxiedClient,
    console: Console,
    home: TempDir,
}

impl Desk {
    async fn new() -> Self {
        Self::with(now_us(), &KeyProtection::Unencrypted).await
    }

    /// Starts with a state of this time. An encrypted key costs seconds, so only one test has it.
    async fn with(time_us: u64, protection: &KeyProtection) -> Self {
        let home = TempDir::new().unwrap();
        let file = home.path().join("operator.key");
        let (keys, _) = new_keys(&file, KeyRole::Producer, Algorithm::MlDsa44, protection).unwrap();
        if let KeyProtection::Passphrase { text, .. } = protection {
            fs::write(home.path().join("passphrase"), text).unwrap();
        }

        let mut node = Node::with_keys(&[(keys.key_list(), "operator")], &["Verdict.*"]);
        node.began_us = time_us;
        let parameters = vec![Parameter {
            name: "approvals".into(),
            value: 2,
        }];
        node.govern(vec![Action::ChangeParameters(ChangeParameters {
            parameters,
        })]);
        let proxied = ProxiedClient::new(&node).await;

        let endpoint = Endpoint {
            http: Some("127.0.0.1:1".into()),
            ..endpoint_at(&proxied.address)
        };
        Endpoints::new(node.chain_id(), vec![endpoint])
            .write(home.path())
            .unwrap();
        let console = Console::with("", &[("CYBERMESH_HOME", home.path().to_str().unwrap())]).await;
        Self {
            node,
            proxied,
            console,
            home,
        }
    }

    /// Starts another console, which asks the nodes at these addresses with a token.
    async fn restart(&mut self, addresses: &[&str], token: &str) {
        let nodes = addresses.iter().zip(1..).map(|(address, number)| Endpoint {
            name: format!("node-{number}"),
            http: Some("127.0.0.1:1".into()),
            ..endpoint_at(address)
        });
        let home = self.home.path();
        fs::remove_file(home.join("endpoints.json")).unwrap();
        Endpoints::new(self.node.chain_id(), nodes.collect())
            .write(home)
            .unwrap();
        let variables = [
            ("CYBERMESH_HOME", home.to_str().unwrap()),
            ("CYBERMESH_TOKEN", token),
        ];
        self.console = Console::with("", &variables).await;
    }

    /// Denies a subject without the console.
    fn deny_directly(&mut self, seq: u64, subject: &str) {
        self.request_directly("Rule.Deny.v1", seq, subject);
    }

    fn request_directly(&mut self, event_type: &str, seq: u64, subject: &str) {
        let request = RuleRequest {
            ttl_ms: seq * 3_600_000,
            reason: "scan".into(),
            ..Default::default()
        };
        let item = self.node.event_with(seq, |event| {
            event.r#type = event_type.into();
            event.created_at_ms = now_ms();
            event.entity_kind = "cidr".into();
            event.entity_value = subject.into();
            event.content_type = RULE_REQUEST_TYPE.into();
            event.payload = request.encode_to_vec().into();
            event.content_sha256 = sha256(&[&event.payload]).as_bytes().to_vec();
        });
        self.node.decide(vec![item]);
    }

    /// Runs `cybermesh console --code` with further options.
    fn fresh_code(&self, options: &str) -> Option<String> {
        let command =
            cli(&self.home, format!("console --code {options}")).env("CYBERMESH_HOME", ".");
        let output = command
            .env("TMPDIR", self.console.temporary.path())
            .as_json()
            .run();
        output
            .is_ok()
            .then(|| output.json()["code"].as_str().unwrap().to_owned())
    }

    async fn redeem(&self, code: &str) -> String {
        post(
            &self.console.anonymous,
            "/local/session",
            json!({ "code": code }),
        )
        .await
        .answer()
        .await
    }

    async fn preview(&self, request: Value) -> Value {
        post(&self.console.browser, "/local/actions", request)
            .await
            .json()
            .await
    }

    async fn confirm(&self, action: &Value) -> String {
        confirm_as(&self.console.browser, action).await
    }

    async fn until(&self, action: &Value, state: &str) -> Value {
        let wait = Wait::begin();
        loop {
            let action = self
                .console
                .browser
                .get(&path_of(action))
                .await
                .json()
                .await;
            if action["state"] == state {
                return action;
            }
            wait.pause(format_args!("{state}: {action}"));
        }
    }

    /// Returns the distinct bundles that the console has sent.
    fn signed(&self) -> Vec<Item> {
        let withheld = self.proxied.withheld.lock().unwrap();
        let bundles: BTreeSet<_> = withheld
            .iter()
            .map(|request| match &request.item {
                Some(pb::submit_request::Item::Bundle(bytes)) => bytes.clone(),
                other => panic!("{other:?}"),
            })
            .collect();
        bundles
            .into_iter()
            .map(|bytes| ItemKind::Event.item(bytes).unwrap())
            .collect()
    }

    fn wait_for_submissions(&self, count: usize) {
        until("the submissions", || {
            self.proxied.withheld.lock().unwrap().len() >= count
        });
    }

    /// Decides what the proxy has withheld.
    fn release(&mut self) {
        self.wait_for_submissions(1);
        let items = self.signed();
        self.node.decide(items);
    }

    async fn assert_unsigned(&self, action: &Value, state: &str) {
        assert_eq!(
            self.until(action, state).await["steps"][0]["event"],
            Value::Null
        );
        assert!(self.signed().is_empty());
    }
}

fn deny(value: &str) -> Value {
    json!({ "action": "deny", "value": value, "ttl_ms": 3_600_000 })
}

fn path_of(action: &Value) -> String {
    format!(
        "/local/actions/{}",
        action["id"].as_str().unwrap_or_else(|| panic!("{action}"))
    )
}

async fn confirm_as(client: &Client, action: &Value) -> String {
    let body = json!({ "reason": "ticket 7", "accept_risk": true });
    post(client, &format!("{}/confirm", path_of(action)), body)
        .await
        .answer()
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn foreign_page_and_rebound_name_get_no_signature_even_with_the_token() {
    let desk = Desk::new().await;
    let action = desk.preview(deny(ADDRESS)).await;
    let address = desk.console.browser.http;

    for (host, origin, kind, expected) in [
        (
            "localhost",
            "http://evil.example",
            "application/json",
            CROSS_SITE,
        ),
        (
            "localhost",
            "http://localhost:81",
            "application/json",
            CROSS_SITE,
        ),
        ("localhost", "", "application/json", CROSS_SITE),
        ("localhost", "http://localhost", "text/plain", CROSS_SITE),
        (
            "localhost",
            "http://localhost",
            "application/x-www-form-urlencoded",
            CROSS_SITE,
        ),
        (
            "evil.example",
            "http://evil.example",
            "application/json",
            "400 api.host",
        ),
        (
            "0.0.0.0",
            "http://0.0.0.0",
            "application/json",
            "400 api.host",
        ),
        ("", "http://", "application/json", "400 api.host"),
    ] {
        let mut client = Client::new(address, address, None).with_token(&desk.console.token);
        for (name, value) in [("host", host), ("origin", origin), ("content-type", kind)] {
            if !value.is_empty() {
                client = client.with_header(name, value);
            }
        }
        assert_eq!(
            confirm_as(&client, &action).await,
            expected,
            "{host} {origin} {kind}"
        );
    }
    desk.assert_unsigned(&action, "previewed").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_unused_code_admits_and_a_token_of_the_nodes_does_not() {
    let mut desk = Desk::new().await;
    let stolen = desk.node.register_key("ops", vec![unlimited("operator")]);
    let action = desk.preview(deny(ADDRESS)).await;
    let code = desk.fresh_code("").unwrap();

    assert_eq!(
        confirm_as(&desk.console.anonymous, &action).await,
        NO_CREDENTIAL
    );
    for token in [&stolen, &code] {
        assert_eq!(
            confirm_as(&desk.console.anonymous.with_token(token), &action).await,
            BAD_TOKEN
        );
    }
    assert_eq!(desk.redeem(&code).await, OK);
    for wrong in ["", "address", stolen.as_str(), code.as_str()] {
        assert_eq!(desk.redeem(wrong).await, BAD_TOKEN, "{wrong}");
    }
    assert_eq!(desk.fresh_code("--read-only"), None);
    desk.assert_unsigned(&action, "previewed").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn code_in_a_directory_that_other_users_can_write_admits_no_browser() {
    let desk = Desk::new().await;
    let code = desk.fresh_code("").unwrap();
    let directory = fs::read_dir(desk.console.temporary.path())
        .unwrap()
        .next()
        .unwrap()
        .unwrap()
        .path();
    fs::set_permissions(directory, Permissions::from_mode(0o777)).unwrap();

    assert_eq!(desk.redeem(&code).await, BAD_TOKEN);
    assert_eq!(desk.fresh_code(""), None);
    assert!(desk.signed().is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn forged_row_gets_neither_a_preview_nor_a_signature() {
    let mut desk = Desk::new().await;
    desk.deny_directly(1, "44.1.2.0/24");
    let lift = json!({ "action": "lift", "value": "44.1.2.0/24" });
    let action = desk.preview(lift.clone()).await;
    desk.proxied.forge(|bytes| {
        if let Some(reason) = bytes.windows(4).position(|word| word == b"scan") {
            bytes[reason] = b'S';
        }
    });

    let refusal = desk.preview(lift).await;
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
async fn operator_of_one_tenant_gets_a_true_preview_from_the_node_after_a_lying_one() {
    let mut desk = Desk::new().await;
    desk.deny_directly(1, "44.1.2.0/24");
    let lift = json!({ "action": "lift", "value": "44.1.2.0/24" });
    let expected = desk.preview(lift.clone()).await["preview"].take();

    let grants = vec![grant("operator", expected["scope"].as_str().unwrap())];
    let token = desk.node.register_key("ops", grants);
    let (honest, _stop) = serve_grpc(desk.node.engine.clone()).await;
    let liar = desk.proxied.address.clone();
    desk.restart(&[&liar, &honest.grpc], &token).await;
    desk.proxied.forge(|bytes| {
        if let Some(reason) = bytes.windows(4).position(|word| word == b"scan") {
            bytes[reason] = b'S';
        }
    });

    let action = desk.preview(lift).await;
    assert_eq!(action["preview"]["ends"], expected["ends"], "{action}");
    assert!(!action.to_string().contains("refused to show"), "{action}");
}

#[tokio::test(flavor = "multi_thread")]
async fn client_that_may_not_submit_gets_no_preview() {
    let mut desk = Desk::new().await;
    let token = desk.node.register_key("guest", vec![unlimited("viewer")]);
    let (node, _stop) = serve_grpc(desk.node.engine.clone()).await;
    desk.restart(&[&node.grpc], &token).await;

    let reply = post(&desk.console.browser, "/local/actions", deny(ADDRESS)).await;
    assert_eq!(reply.answer().await, "502 authz.deny.permission");
}

#[tokio::test(flavor = "multi_thread")]
async fn lift_of_a_misspelt_action_chooses_no_other_rule() {
    let mut desk = Desk::new().await;
    desk.deny_directly(1, "44.1.2.0/24");
    let lift = json!({ "action": "lift", "value": "44.1.2.0/24", "rule": "Allow" });
    let reply = post(&desk.console.browser, "/local/actions", lift).await;
    assert_eq!(reply.answer().await, "404 api.not_found");
}

#[tokio::test(flavor = "multi_thread")]
async fn preview_of_an_approval_names_the_partners_and_the_lifetime_that_the_chain_allows() {
    let mut desk = Desk::new().await;
    desk.deny_directly(1, WIDE);
    let file = "policy: {name: partners, version: 1, tenant: acme, share_with: [globex]}";
    let policy = encode_canonical(&cybermesh_policy::parse(file).unwrap().policy);
    let parameters = vec![Parameter {
        name: "requested_ttl_max_ms".into(),
        value: 60_000,
    }];
    desk.node
        .register_key("partner", vec![grant("viewer", "globex")]);
    desk.node.govern(vec![
        Action::SetPolicy(SetPolicy {
            policy,
            revision: 0,
            mode: PolicyMode::Enabled.into(),
        }),
        Action::ChangeParameters(ChangeParameters { parameters }),
    ]);

    let list = desk
        .proxied
        .client
        .ask(pb::ListPendingRulesRequest::default())
        .await
        .unwrap();
    let action = desk
        .preview(json!({ "action": "approve", "id": list.pending_rules[0].id }))
        .await;
    assert_eq!(action["preview"]["ttl_ms"], 60_000, "{action}");
    assert!(
        action["preview"]["warnings"]
            .to_string()
            .contains("partner globex"),
        "{action}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn stale_state_gets_no_preview() {
    let desk = Desk::with(now_us() - 600_000_000, &KeyProtection::Unencrypted).await;
    let refusal = desk.preview(deny(ADDRESS)).await;
    assert!(
        refusal["detail"].to_string().contains("a recent proof"),
        "{refusal}"
    );
    assert!(!refusal.to_string().contains("--"), "{refusal}");
    assert!(desk.signed().is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn pending_rule_that_was_replaced_after_its_preview_gets_no_signature() {
    let mut desk = Desk::new().await;
    desk.deny_directly(1, WIDE);
    let list = desk
        .proxied
        .client
        .ask(pb::ListPendingRulesRequest::default())
        .await
        .unwrap();
    let action = desk
        .preview(json!({ "action": "approve", "id": list.pending_rules[0].id }))
        .await;
    assert_eq!(action["preview"]["addresses"], "16777216", "{action}");

    desk.deny_directly(2, WIDE);
    assert_eq!(desk.confirm(&action).await, OK);
    desk.assert_unsigned(&action, "failed").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lift_goes_on_after_a_renewal_but_not_after_a_further_rule() {
    let mut desk = Desk::new().await;
    let finding = desk
        .node
        .event_with(1, |event| event.created_at_ms = now_ms());
    desk.node.decide(vec![finding]);
    let lift = json!({ "action": "lift", "value": ADDRESS });

    let action = desk.preview(lift.clone()).await;
    desk.deny_directly(2, &format!("{ADDRESS}/32"));
    assert_eq!(desk.confirm(&action).await, OK);
    desk.assert_unsigned(&action, "failed").await;

    let action = desk.preview(lift).await;
    desk.deny_directly(3, &format!("{ADDRESS}/32"));
    assert_eq!(desk.confirm(&action).await, OK);
    desk.release();
    assert_eq!(
        desk.until(&action, "done").await["steps"][0]["outcome"],
        "event.applied"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn wide_rule_needs_a_reason_and_an_accepted_risk_and_ends_as_pending() {
    let protection = KeyProtection::Passphrase {
        text: "four words at least".into(),
        file: None,
        command: None,
    };
    let mut desk = Desk::with(now_us(), &protection).await;
    let action = desk.preview(deny(WIDE)).await;
    for body in [
        json!({ "reason": "scan" }),
        json!({ "reason": " ", "accept_risk": true }),
    ] {
        let reply = post(
            &desk.console.browser,
            &format!("{}/confirm", path_of(&action)),
            body,
        )
        .await;
        assert_eq!(reply.answer().await, REFUSED);
    }
    desk.assert_unsigned(&action, "previewed").await;

    assert_eq!(desk.confirm(&action).await, OK);
    desk.release();
    desk.until(&action, "pending").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_confirmations_and_repeats_of_an_unknown_action_sign_once() {
    let mut desk = Desk::new().await;
    let twin = desk.preview(deny(ADDRESS)).await;
    let action = desk.preview(deny(ADDRESS)).await;
    let answers = futures::future::join_all((0..8).map(|_| desk.confirm(&action))).await;
    assert_eq!(
        answers
            .iter()
            .filter(|answer| answer.as_str() == OK)
            .count(),
        1,
        "{answers:?}"
    );

    desk.until(&action, "unknown").await;
    assert_eq!(desk.preview(deny(ADDRESS)).await["id"], action["id"]);
    assert_eq!(desk.confirm(&twin).await, REFUSED);

    desk.wait_for_submissions(2);
    desk.release();
    desk.until(&action, "done").await;
    assert_eq!(desk.confirm(&action).await, REFUSED);
    assert_eq!(desk.confirm(&twin).await, REFUSED);
    assert_eq!(desk.signed().len(), 1);
    let rules = desk
        .proxied
        .client
        .ask(pb::ListRulesRequest::default())
        .await
        .unwrap()
        .rules;
    assert_eq!(
        (rules[0].value.as_str(), rules[0].reason.as_str()),
        (ADDRESS, "ticket 7")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_command_stays_unknown_and_its_successor_gets_a_higher_number() {
    let mut desk = Desk::new().await;
    let action = desk.preview(deny(ADDRESS)).await;
    assert_eq!(desk.confirm(&action).await, OK);
    desk.wait_for_submissions(1);

    desk.node.began_us += 3_600_000_000;
    desk.node.decide(Vec::new());
    let wait = Wait::begin();
    while desk.until(&action, "unknown").await["open"] == true {
        wait.pause(format_args!("the expiry"));
    }

    assert_eq!(desk.confirm(&desk.preview(deny(ADDRESS)).await).await, OK);
    until("the second command", || desk.signed().len() == 2);
    let numbers: BTreeSet<_> = desk
        .signed()
        .iter()
        .map(|it| it.bundle().unwrap().first().event().seq)
        .collect();
    assert_eq!(numbers, BTreeSet::from([1, 2]));
}

#[tokio::test(flavor = "multi_thread")]
async fn kill_switch_overtakes_a_refused_action_which_then_signs_nothing_more() {
    let mut desk = Desk::new().await;
    desk.deny_directly(1, "44.1.2.0/24");
    let two_steps =
        json!({ "action": "false_positive", "value": "44.1.2.0/24", "allow_ms": 60_000 });
    let refused = desk.preview(two_steps.clone()).await;
    assert_eq!(desk.confirm(&refused).await, OK);
    desk.until(&refused, "unknown").await;
    let withheld = desk.signed();

    let switch = desk
        .preview(json!({ "action": "suspend", "ttl_ms": 60_000 }))
        .await;
    assert_eq!(desk.confirm(&switch).await, OK);
    until("the second command", || desk.signed().len() == 2);
    let later: Vec<_> = desk
        .signed()
        .into_iter()
        .filter(|item| !withheld.contains(item))
        .collect();
    desk.node.decide(later);
    desk.until(&switch, "done").await;
    assert_eq!(desk.preview(two_steps).await["id"], refused["id"]);

    // The refusal was a lie.
    desk.node.decide(withheld);
    let steps = desk.until(&refused, "failed").await["steps"].take();
    assert_eq!(
        (&steps[0]["outcome"], &steps[1]["event"]),
        (&json!("event.applied"), &Value::Null)
    );
    assert_eq!(desk.signed().len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn lift_of_a_wide_allow_warns_of_a_second_operator_only_if_the_allow_is_active() {
    let mut desk = Desk::new().await;
    for (seq, subject, approvals) in [(1, WIDE, 1), (2, "45.0.0.0/8", 2)] {
        desk.request_directly("Rule.Allow.v1", seq, subject);
        // The second parameter keeps the transaction from repeating an earlier one.
        let values = [("approvals", approvals), ("redrives_max", seq)];
        let parameters = values
            .map(|(name, value)| Parameter {
                name: name.into(),
                value,
            })
            .into();
        desk.node
            .govern(vec![Action::ChangeParameters(ChangeParameters {
                parameters,
            })]);
    }

    for (subject, warns) in [("45.0.0.0/8", true), (WIDE, false)] {
        let action = desk
            .preview(json!({ "action": "lift", "value": subject, "rule": "allow" }))
            .await;
        assert_eq!(action["state"], "previewed", "{action}");
        assert_eq!(
            action["preview"]["warnings"]
                .to_string()
                .contains("second operator"),
            warns,
            "{action}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn kill_switch_after_a_resume_is_no_repetition_of_an_earlier_one() {
    let desk = Desk::new().await;
    let suspend = json!({ "action": "suspend", "ttl_ms": 60_000 });
    for request in [suspend.clone(), json!({ "action": "resume" }), suspend] {
        let action = desk.preview(request.clone()).await;
        assert_eq!(desk.confirm(&action).await, OK);
        desk.until(&action, "unknown").await;
        assert_eq!(desk.preview(request).await["id"], action["id"]);
    }
    assert_eq!(desk.signed().len(), 3);
}
