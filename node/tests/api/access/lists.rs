//! Subtrees, lists of rules and searches: their pages, their refusals, and their independence of
//! other tenants.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use cybermesh_api::pb;
use cybermesh_effects::{Account, items, system_items};
use cybermesh_fixtures::cluster::GENESIS_TIME_US;
use cybermesh_model::rows::{Space, keys};
use cybermesh_model::subject::Subject;
use cybermesh_proto::consensus::{Decision, Item};
use cybermesh_proto::keys::Algorithm;
use cybermesh_proto::message::pb::control::v1::Grant;
use cybermesh_proto::message::pb::event::v1::{Event, Trace};
use cybermesh_proto::wire::decode_canonical;
use cybermesh_verify::SubtreeList;
use serde_json::Value;

use crate::api::access::client::{Client, OK, OUTSIDE_LIMITS, answer};
use crate::api::access::model::{TENANTS, account, rule};
use crate::api::access::server::{serve, settings};
use crate::api::test_node::Node;
use crate::api::test_node::rights::grant;

const ADDRESS: &str = "203.0.113.7";
const NOT_FOUND: &str = "404 api.not_found";

/// Returns a node with a producer of each tenant, its client `local`, and a viewer of globex.
async fn start() -> (Node, [Account; 3], Client, Client) {
    let (mut node, accounts) = (Node::new(), TENANTS.map(account));
    node.govern(accounts.iter().map(system_items::register).collect());
    let key = node.register_key("globex", vec![grant("viewer", "globex")]);
    let local = serve(node.engine.clone(), settings()).await;
    let globex = local.with_token(&key);
    (node, accounts, local, globex)
}

/// Returns a finding of the case `c` that is too weak for a rule.
fn finding(account: &Account, seq: u64, address: &str) -> Item {
    let event = Event {
        network: "vectors".into(),
        severity_id: 1,
        confidence_bp: 100,
        trace: Some(Trace {
            correlation_id: "c".into(),
            ..Trace::default()
        }),
        ..items::event(account, 0, seq, GENESIS_TIME_US / 1000, "ip", address)
    };
    items::signed_with(account, &event, &[Algorithm::Ed25519])
}

pub fn bytes(text: &Value) -> Vec<u8> {
    STANDARD.decode(text.as_str().unwrap()).unwrap()
}

/// Returns the elements of all pages, and the number of pages.
async fn pages(client: &Client, path: &str, field: &str) -> (Vec<Value>, usize) {
    let (mut elements, mut from, mut count) = (Vec::new(), String::new(), 0);
    loop {
        let page = client.get(&format!("{path}{from}")).await.json().await;
        elements.extend_from_slice(page[field].as_array().unwrap_or_else(|| panic!("{page}")));
        count += 1;
        let Some(next) = page["next_page_token"].as_str() else {
            return (elements, count);
        };
        from = format!("&page_token={}", next);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_of_a_large_subtree_rebuild_its_root_while_the_chain_goes_on() {
    let (mut node, [acme, ..], local, _) = start().await;
    let mut findings =
        (1..).map(|seq| finding(&acme, seq, &format!("11.0.{}.{}", seq / 256, seq % 256)));
    for _ in 0..5 {
        node.decide(findings.by_ref().take(900).collect());
    }
    let first = local.get("/v1/subtrees/scores/acme").await.json().await;
    let decision: Decision = decode_canonical(&bytes(&first["decision"]["decision"])).unwrap();
    let entry = decode_canonical(&bytes(&first["entry"])).unwrap();
    let mut list = SubtreeList::new(
        &keys::subtree(Space::Subjects, "acme"),
        &entry,
        &decision.state_root,
    )
    .unwrap();
    let mut add = |page: &Value| {
        let rows = page["rows"].as_array().unwrap().iter();
        list.add(rows.map(|row| (bytes(&row["key"]), bytes(&row["value"]))))
            .unwrap();
        list.wanted()
    };
    let from = add(&first).unwrap();
    node.decide(findings.take(100).collect());
    let path = format!(
        "/v1/subtrees/scores/acme?height={}&from={from}",
        decision.height
    );
    assert_eq!(add(&local.get(&path).await.json().await), None);
    assert_eq!(list.finish().unwrap().len(), 4500);
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_proven_about_an_unknown_tenant() {
    let (_node, _, local, globex) = start().await;
    for path in [
        "/v1/subtrees/rules/hooli",
        "/v1/rules?tenant=hooli",
        "/v1/state/ip/10.0.0.5?tenant=hooli",
    ] {
        assert_eq!(local.get(path).await.answer().await, NOT_FOUND, "{path}");
        assert_eq!(
            local
                .get(&path.replace("hooli", "acme"))
                .await
                .answer()
                .await,
            OK,
            "{path}"
        );
        assert_eq!(
            globex.get(path).await.answer().await,
            OUTSIDE_LIMITS,
            "{path}"
        );
    }
    let (mut grpc, subtree) = (local.grpc().await, keys::subtree(Space::Rules, "hooli"));
    assert_eq!(
        answer(
            &grpc
                .subtree(pb::SubtreeRequest {
                    subtree,
                    ..Default::default()
                })
                .await
        ),
        NOT_FOUND
    );
    let key = keys::score("hooli", &Subject::parse("ip", ADDRESS).unwrap());
    assert_eq!(
        answer(&grpc.row(pb::RowRequest { key, height: 0 }).await),
        NOT_FOUND
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn height_is_proven_for_some_seconds_and_then_pruned() {
    let (mut node, _, local, _) = start().await;
    let paths = [
        "/v1/subtrees/rules/acme?height=2",
        "/v1/rules?height=2",
        "/v1/state/parameters?height=2",
    ];
    for (expected, oldest) in [(OK, 0), ("410 api.pruned", 6)] {
        for _ in 0..7 {
            node.decide(Vec::new());
        }
        for path in paths {
            assert_eq!(local.get(path).await.answer().await, expected, "{path}");
        }
        let named = local.get("/v1/status").await.json().await["oldest_state"]
            .as_u64()
            .unwrap();
        assert!(
            named <= oldest && (named > 2) == (expected != OK),
            "{named}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rules_continue_over_pages_and_a_subject_has_those_of_all_prefixes_and_scopes() {
    let (mut node, _, local, globex) = start().await;
    let prefixes = (8..32).map(|length| format!("{ADDRESS}/{length}"));
    let mut requests = Vec::new();
    for value in prefixes.chain([ADDRESS.into(), "198.51.100.1".into()]) {
        for scope in ["*", "acme", "globex"] {
            for action in ["Deny", "Allow", "Quarantine"] {
                requests.push(rule(
                    &node,
                    requests.len() as u64 + 1,
                    action,
                    scope,
                    &value,
                ));
            }
        }
    }
    node.decide(requests);
    expect_rules(&local, "", 234, 225).await;
    expect_rules(&local, "acme", 156, 150).await;
    expect_rules(&local, "*", 78, 75).await;
    expect_rules(&globex, "", 156, 150).await;
}

/// Expects the number of all rules in a scope, and of those about the address.
async fn expect_rules(client: &Client, scope: &str, all: usize, matching: usize) {
    let (rules, count) = pages(
        client,
        &format!("/v1/rules?page_size=50&tenant={scope}"),
        "rules",
    )
    .await;
    let distinct: BTreeSet<_> = rules.iter().map(Value::to_string).collect();
    assert_eq!(
        (rules.len(), distinct.len(), count),
        (all, all, all.div_ceil(50)),
        "{scope}"
    );
    let (others, _) = pages(
        client,
        &format!("/v1/subjects/{ADDRESS}?tenant={scope}"),
        "other_rules",
    )
    .await;
    assert_eq!(others.len() + 1, matching, "{scope}");
}

#[tokio::test(flavor = "multi_thread")]
async fn rules_of_paths_are_listed_for_their_tenant_and_for_the_scopes_that_they_bind() {
    let (mut node, _, local, globex) = start().await;
    let hosts = (0..70).map(|host| format!("acme/edge/h{host}"));
    let scopes =
        hosts.chain(["*", "acme", "acme/edge", "acme/edge-2", "globex/lab"].map(String::from));
    node.decide(
        (1..)
            .zip(scopes)
            .map(|(seq, scope)| rule(&node, seq, "Deny", &scope, ADDRESS))
            .collect(),
    );
    for (scope, count) in [
        ("", 75),
        ("acme", 74),
        ("acme/edge/h7", 4),
        ("acme/edge", 73),
    ] {
        expect_rules(&local, scope, count, count).await;
    }
    expect_rules(&globex, "", 2, 2).await;
    for (path, rows) in [
        ("scopes/acme", 72),
        ("rules/acme%2Fedge", 1),
        ("agents/acme", 0),
        ("tickets/acme", 0),
    ] {
        let path = format!("/v1/subtrees/{path}");
        assert_eq!(pages(&local, &path, "rows").await.0.len(), rows, "{path}");
        assert_eq!(
            globex.get(&path).await.answer().await,
            OUTSIDE_LIMITS,
            "{path}"
        );
    }
    let (from, below) = keys::below(Space::Rules, None);
    let request = pb::RowsRequest {
        from: from[..1].to_vec(),
        below,
        ..Default::default()
    };
    for (client, rules) in [(&local, 75), (&globex, 2)] {
        assert_eq!(
            client
                .grpc()
                .await
                .rows(request.clone())
                .await
                .unwrap()
                .into_inner()
                .proofs
                .len(),
            rules
        );
    }
}

/// A read of the damaged row stops the node, so every other answer shows that the node has not read
/// it.
#[tokio::test(flavor = "multi_thread")]
async fn list_of_one_tenant_has_no_rule_of_another() {
    let (mut node, _, local, globex) = start().await;
    node.decide(vec![
        rule(&node, 1, "Deny", "acme", ADDRESS),
        rule(&node, 2, "Deny", "globex", ADDRESS),
    ]);
    for (path, field) in [
        ("/v1/rules", "rules"),
        (&format!("/v1/subjects/{ADDRESS}"), "agreeing"),
        ("/v1/subtrees/rules/globex", "rows"),
    ] {
        assert_eq!(pages(&globex, path, field).await.0.len(), 1, "{path}");
    }
    let (from, below) = keys::below(Space::Rules, None);
    let all = globex
        .grpc()
        .await
        .rows(pb::RowsRequest {
            from,
            below,
            ..Default::default()
        })
        .await;
    assert_eq!(all.unwrap().into_inner().proofs.len(), 1);
    assert_eq!(pages(&local, "/v1/rules", "rules").await.0.len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn flood_of_another_tenant_does_not_hide_the_events_of_a_case_or_subject() {
    let (mut node, [acme, producer, _], _, globex) = start().await;
    let mut flood = (1..).map(|seq| finding(&acme, seq, ADDRESS));
    for _ in 0..11 {
        node.decide(flood.by_ref().take(910).collect());
    }
    node.decide(vec![finding(&producer, 1, ADDRESS)]);
    for path in [
        "/events/c".to_owned(),
        format!("/v1/events?kind=ip&subject={ADDRESS}"),
    ] {
        let (events, count) = pages(&globex, &path, "events").await;
        assert_eq!((events.len(), count), (1, 1), "{path}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn search_of_all_tenants_returns_their_events_in_the_order_of_the_chain() {
    let (mut node, accounts, local, _) = start().await;
    // The events of the other tenants lie between those of the first.
    let events: Vec<_> = (1..=300)
        .map(|seq| {
            finding(
                &accounts[[1, 0, 0, 0, 0, 0, 0, 2, 0, 0][seq % 10]],
                seq as u64,
                ADDRESS,
            )
        })
        .collect();
    node.decide(events.clone());
    let (found, count) = pages(&local, "/events/c?page_size=100", "events").await;
    let found: Vec<_> = found
        .iter()
        .map(|event| event["id"].as_str().unwrap())
        .collect();
    let decided: Vec<_> = events
        .iter()
        .map(|event| event.identity().unwrap().to_string())
        .collect();
    assert!(
        found == decided && count == 3,
        "{} events in {count} pages",
        found.len()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn rule_has_the_title_of_its_event_only_for_the_readers_of_that_event() {
    const TITLE: &str = "A secret signature";
    let mut node = Node::new();
    node.decide(vec![node.event_with(1, |event| {
        (event.title, event.clearance) = (TITLE.into(), 2)
    })]);
    let readers = [
        ("viewer", 2, true),
        ("viewer", 1, false),
        ("agent", 2, false),
    ]
    .map(|(role, clearance, may_read)| {
        let grants = vec![Grant {
            clearance,
            ..grant(role, "acme")
        }];
        (
            node.register_key(&format!("{role}-{clearance}"), grants),
            may_read,
        )
    });
    let local = serve(node.engine.clone(), settings()).await;

    let subject = format!("/v1/subjects/{ADDRESS}");
    for (key, may_read) in readers {
        for (path, pointer) in [
            (subject.as_str(), "/rule"),
            ("/v1/rules?newest=true", "/rules/0"),
        ] {
            let answer = local.with_token(&key).get(path).await.json().await;
            let rule = answer
                .pointer(pointer)
                .unwrap_or_else(|| panic!("{answer}"));
            assert_eq!(rule["cause"]["policy"], "*/trusted", "{answer}");
            assert_eq!(
                [rule["title"] == TITLE, answer.to_string().contains(TITLE)],
                [may_read; 2],
                "{answer}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pending_rule_has_the_title_of_its_event_only_for_the_readers_of_that_event() {
    const TITLE: &str = "A secret signature";
    let mut node = Node::new();
    node.decide(vec![node.event_with(1, |event| {
        (event.title, event.clearance) = (TITLE.into(), 2);
        (event.entity_kind, event.entity_value) = ("cidr".into(), "203.0.112.0/23".into());
    })]);
    let readers = [(2, true), (1, false)].map(|(clearance, may_read)| {
        let grants = vec![Grant {
            clearance,
            ..grant("viewer", "acme")
        }];
        (
            node.register_key(&format!("viewer-{clearance}"), grants),
            may_read,
        )
    });
    let local = serve(node.engine.clone(), settings()).await;

    for (key, may_read) in readers {
        for path in [
            format!("/v1/subjects/{ADDRESS}"),
            "/v1/rules/pending".into(),
        ] {
            let answer = local.with_token(&key).get(&path).await.json().await;
            let rule = &answer["pending_rules"][0]["rule"];
            assert_eq!(rule["cause"]["policy"], "*/trusted", "{answer}");
            assert_eq!(
                [rule["title"] == TITLE, answer.to_string().contains(TITLE)],
                [may_read; 2],
                "{answer}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn newest_rules_are_paged_and_filtered() {
    let (mut node, _, local, globex) = start().await;
    node.decide(
        (2..=8)
            .map(|seq| rule(&node, seq, "Deny", "acme", &format!("192.0.2.{seq}")))
            .collect(),
    );
    node.decide(vec![rule(&node, 9, "Allow", "globex/lab", "192.0.2.0/24")]);

    let (whole, _) = pages(&local, "/v1/rules?newest=true", "rules").await;
    assert!(
        whole.is_sorted_by(|a, b| a["made_at"].as_str() >= b["made_at"].as_str()),
        "{whole:?}"
    );
    assert_eq!(
        pages(&local, "/v1/rules?newest=true&page_size=3", "rules").await,
        (whole, 3)
    );
    assert_eq!(
        globex.get("/v1/rules?newest=true").await.json().await["total"],
        1
    );

    for (filter, total) in [
        ("action=deny", 7),
        ("origin=policy", 0),
        ("policy=acme/ssh", 0),
        ("search=TEST", 8),
        ("search=lab", 1),
        ("search=192.0.2.3:22", 2),
    ] {
        let page = local
            .get(&format!("/v1/rules?newest=true&page_size=1&{filter}"))
            .await
            .json()
            .await;
        assert_eq!(page["total"], total, "{filter}");
    }
    assert_eq!(
        local.get("/v1/rules?action=block").await.answer().await,
        "400 api.argument"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn selected_policy_has_its_text_and_the_rules_of_each_clause() {
    let mut node = Node::new();
    node.decide(vec![node.event_with(1, |_| ())]);
    let local = serve(node.engine.clone(), settings()).await;

    let (policies, _) = pages(&local, "/v1/policies?policy=*/trusted", "policies").await;
    let [policy] = policies.as_slice() else {
        panic!("{policies:?}")
    };
    let text = policy["text"].as_str().unwrap();
    let clauses = policy["clauses"].as_array().unwrap();
    assert!(
        text.starts_with("policy:") && text.contains(clauses[0]["condition"].as_str().unwrap())
    );
    assert_eq!(
        clauses
            .iter()
            .map(|clause| clause["rules"].as_u64().unwrap())
            .sum::<u64>(),
        1
    );

    let proven = local
        .get("/v1/policies?policy=*/trusted&proof=true")
        .await
        .json()
        .await;
    let lists = proven["proof"]["lists"].as_array().unwrap();
    assert!(
        lists
            .iter()
            .all(|list| bytes(&list["subtree"]) != keys::subtree(Space::Rules, "*"))
    );

    let subject = local
        .get(&format!("/v1/subjects/{ADDRESS}"))
        .await
        .json()
        .await;
    assert_eq!(
        subject["scores"][0]["is_read"],
        text.contains("subject.score"),
        "{text}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn search_with_hundreds_of_parameters_is_refused_unparsed() {
    let node = Node::new();
    let local = serve(node.engine.clone(), settings()).await;
    let path = format!("/v1/events?label{}", "&label".repeat(256));
    let problem = local.get(&path).await.text().await;
    assert!(problem.contains("at most 256 parameters"), "{problem}");
}
