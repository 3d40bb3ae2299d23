//! The login of agents, and what agents and other tenants cannot learn.

use std::num::NonZeroU32;

use cybermesh_api::pb;
use cybermesh_effects::system_items::revoke;
use cybermesh_fixtures::agents::remove_agent;
use cybermesh_fixtures::cluster::members;
use cybermesh_fixtures::events::{anomaly, signed};
use cybermesh_model::rows::{Space, keys};
use cybermesh_node_api::access::{AccessSettings, NodeName};
use cybermesh_proto::consensus::Item;
use cybermesh_proto::state_proof::key_hash;
use cybermesh_service::time::now_ms;
use prost::Message as _;

use crate::api::access::client::{
    BAD_TOKEN, Client, NO_PERMISSION, OK, OUTSIDE_LIMITS, UNKNOWN_AGENT, answer,
};
use crate::api::access::haul::{Haul, contains};
use crate::api::access::model::rule;
use crate::api::access::rounds::{Mirror, route};
use crate::api::access::server::{frozen, serve, settings};
use crate::api::test_node::Node;
use crate::api::test_node::rights::{grant, key_principal};

/// Returns the common answer of both methods and both routes about a path.
async fn read(client: &Client, path: &str) -> String {
    let (mut grpc, request) = (
        client.grpc().await,
        pb::AgentRequest {
            agent: path.into(),
            since_height: 0,
        },
    );
    let state = answer(&grpc.agent_state(request.clone()).await);
    assert_eq!(answer(&grpc.agent_events(request).await), state);
    for end in ["state", "events"] {
        assert_eq!(
            client.get(&route(path, end)).await.answer().await,
            state,
            "{path} {end}"
        );
    }
    state
}

#[tokio::test(flavor = "multi_thread")]
async fn token_is_valid_only_at_its_node_for_its_path_and_around_its_time() {
    let mut node = Node::new();
    let ticket = node.issue_ticket("acme", false);
    let ([agent, other], stranger) = (
        node.enrol(&ticket, ["acme/a", "acme/b"]),
        node.agent("acme/c"),
    );
    let (first, now) = (serve(frozen(&node), settings()).await, now_ms());
    // The second node has its name only in the validator set, like a node that has joined later.
    let name = NodeName {
        name: "its key id".into(),
        key: members("node", 4)[1].entry.ed25519.0.to_vec(),
    };
    let second = serve(
        frozen(&node),
        AccessSettings {
            node: name,
            ..settings()
        },
    )
    .await;
    let mut forged = agent.token();
    let place = forged.len() - 500;
    forged.replace_range(
        place..=place,
        if forged[place..].starts_with('A') {
            "B"
        } else {
            "A"
        },
    );
    for (case, server, token, expected) in [
        ("valid", &first, agent.token(), OK),
        (
            "second node",
            &second,
            agent.token_for("acme/a", "node-2", now),
            OK,
        ),
        ("reused at another node", &second, agent.token(), BAD_TOKEN),
        (
            "old",
            &first,
            agent.token_for("acme/a", "node-1", now - 600_000),
            "401 agent.clock",
        ),
        (
            "ahead",
            &first,
            agent.token_for("acme/a", "node-1", now + 900_000),
            "401 agent.clock",
        ),
        ("false signature", &first, forged, UNKNOWN_AGENT),
        (
            "key of another agent",
            &first,
            other.token_for("acme/a", "node-1", now),
            UNKNOWN_AGENT,
        ),
        (
            "unknown key",
            &first,
            stranger.token_for("acme/a", "node-1", now),
            UNKNOWN_AGENT,
        ),
        ("no login", &first, "cma_AAAA".into(), BAD_TOKEN),
    ] {
        assert_eq!(
            read(&server.with_token(&token), "acme/a").await,
            expected,
            "{case}"
        );
    }
    let refusal = second
        .with_token(&agent.token())
        .get(&route("acme/a", "state"))
        .await
        .json()
        .await;
    assert_eq!(
        refusal["detail"],
        "the token is for the node node-1, but this node is node-2"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn false_tokens_do_not_lock_out_an_agent_at_the_same_address() {
    let mut node = Node::new();
    let ticket = node.issue_ticket("acme", false);
    let ([agent, other], stranger) = (
        node.enrol(&ticket, ["acme/a", "acme/b"]),
        node.agent("acme/c"),
    );
    let access = AccessSettings {
        agent_checks_per_minute: NonZeroU32::MIN,
        ..settings()
    };
    let (server, now) = (serve(frozen(&node), access).await, now_ms());
    let log_in = async |token: &str| {
        server
            .with_token(token)
            .get(&route("acme/a", "state"))
            .await
            .answer()
            .await
    };
    for (token, expected) in [
        (agent.token_for("acme/a", "node-2", now), BAD_TOKEN),
        (
            agent.token_for("acme/a", "node-1", now - 600_000),
            "401 agent.clock",
        ),
        (stranger.token(), UNKNOWN_AGENT),
    ] {
        for _ in 0..20 {
            assert_eq!(log_in(&token).await, expected);
        }
    }
    let (foreign, mut checks) = (other.token_for("acme/a", "node-1", now), 0);
    while log_in(&foreign).await != "429 api.rate" {
        checks += 1;
        assert!(checks < 1000, "signature checks have no limit");
    }
    assert_eq!(log_in(&agent.token()).await, OK);
}

#[tokio::test(flavor = "multi_thread")]
async fn agent_reads_and_submits_nothing_of_another_path() {
    let mut node = Node::new();
    let ticket = node.issue_ticket("acme", false);
    let [own, other] = node.enrol(&ticket, ["acme/edge/a", "acme/vault/b"]);
    let rules = [
        (1, "acme/edge", "203.0.113.1"),
        (2, "acme/vault", "203.0.113.2"),
        (3, "acme/vault/b", "203.0.113.2"),
    ];
    let (foreign_ack, own_ack) = (node.acknowledgement(&other), node.acknowledgement(&own));
    node.decide(
        rules
            .map(|(seq, scope, ip)| rule(&node, seq, "Deny", scope, ip))
            .to_vec(),
    );
    node.decide(vec![foreign_ack.clone()]);
    let client = serve(node.engine.clone(), settings())
        .await
        .with_token(&own.token());
    for path in [
        "acme/vault/b",
        "acme/vault/absent",
        "acme/edge",
        "globex/a",
        "*",
    ] {
        assert_eq!(read(&client, path).await, UNKNOWN_AGENT, "{path}");
    }
    let mut grpc = client.grpc().await;
    let mut stream = grpc
        .agent_state(pb::AgentRequest {
            agent: own.path,
            since_height: 0,
        })
        .await
        .unwrap();
    let mut received = Vec::new();
    while let Some(update) = stream.get_mut().message().await.unwrap() {
        received.extend(update.encode_to_vec());
    }
    assert_eq!(
        ["203.0.113.1", "203.0.113.2", "vault"].map(|text| contains(&received, text)),
        [true, false, false]
    );

    let foreign = [
        foreign_ack.clone(),
        node.event(9),
        node.enrolment(&ticket, &node.agent("acme/c")),
    ];
    let (_stop_deciding, _deciding) = node.spawn_deciding();
    let submit = |item: &Item| pb::SubmitRequest {
        item: Some(pb::submit_request::Item::Bundle(item.bytes().to_vec())),
    };
    for item in &foreign {
        assert_eq!(answer(&grpc.submit(submit(item)).await), NO_PERMISSION);
    }
    let id = grpc
        .submit(submit(&own_ack))
        .await
        .unwrap()
        .into_inner()
        .ids
        .remove(0);
    let request = pb::ItemRequest {
        id,
        wait_ms: 30_000,
        receipt: true,
        by_newest: false,
    };
    let decided = grpc
        .item(request.clone())
        .await
        .unwrap()
        .into_inner()
        .decided
        .unwrap();
    assert!(
        decided.outcome == u32::from(cybermesh_proto::Code::AgentApplied.number())
            && !decided.receipt.is_empty()
    );
    let id = foreign_ack.identity().unwrap().0.as_bytes().to_vec();
    assert_eq!(
        grpc.item(pb::ItemRequest {
            id,
            wait_ms: 0,
            ..request
        })
        .await
        .unwrap()
        .into_inner()
        .decided,
        None
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn host_key_submits_only_its_own_events_and_reads_only_what_a_producer_needs() {
    let mut node = Node::new();
    let hosts = node.enrol_hosts(&["acme/a", "acme/b"]);
    let (own, other) = (&hosts[0], &hosts[1]);
    let [own_event, foreign_event] =
        [own, other].map(|host| signed(&anomaly(&host.key, 1), &host.key));
    let server = serve(node.engine.clone(), settings()).await;
    let _deciding = node.spawn_deciding();

    let at_other_path = server.with_token(&own.token_for("acme/b", "node-1", now_ms()));
    assert_eq!(at_other_path.grpc_status().await, UNKNOWN_AGENT);
    let client = server.with_token(&own.token());
    assert_eq!(read(&client, "acme/a").await, NO_PERMISSION);

    let mut grpc = client.grpc().await;
    for (space, scope, expected) in [
        (Space::Streams, "acme", OK),
        (Space::Streams, "globex", OUTSIDE_LIMITS),
        (Space::Hosts, "acme", NO_PERMISSION),
        (Space::Subjects, "acme/b", NO_PERMISSION),
        (Space::Rules, "acme/b", NO_PERMISSION),
    ] {
        let request = pb::RowsRequest {
            keys: vec![keys::subtree(space, scope)],
            ..Default::default()
        };
        assert_eq!(
            answer(&grpc.rows(request).await),
            expected,
            "{space:?} of {scope}"
        );
    }

    for (bundle, expected) in [(foreign_event, NO_PERMISSION), (own_event, OK)] {
        let item = Some(pb::submit_request::Item::Bundle(bundle.clone()));
        assert_eq!(
            answer(&grpc.submit(pb::SubmitRequest { item }).await),
            expected
        );

        let request = pb::LoadRequest {
            bundles: vec![bundle],
        };
        let mut replies = grpc
            .load(tokio_stream::once(request))
            .await
            .unwrap()
            .into_inner();
        assert_eq!(answer(&replies.message().await), expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn other_tenant_learns_no_path_and_no_name_of_an_agent() {
    let mut node = Node::new();
    let tokens = ["globex", "acme"]
        .map(|tenant| node.register_key(tenant, vec![grant("administrator", tenant)]));
    let ticket = node.issue_ticket("acme/vault", true);
    let [agent, removed] = node.enrol(&ticket, ["acme/vault/fra-7", "acme/vault/fra-8"]);
    node.govern(vec![remove_agent(&removed.path, removed.kid())]);
    node.decide(vec![
        node.acknowledgement(&agent),
        rule(&node, 1, "Deny", "acme/vault", "203.0.113.1"),
    ]);
    let local = serve(frozen(&node), settings()).await;
    let guesses = [
        keys::subtree(Space::Rules, "acme/vault"),
        keys::scope("acme/vault"),
        keys::agent(&agent.path),
    ];
    for (token, is_owner) in tokens.iter().zip([false, true]) {
        let (client, mut haul) = (local.with_token(token), Haul::default());
        haul.read_newest(&client).await;
        haul.read_streams(&client).await;
        for path in [
            "/keys/jwks-pqc",
            "/v1/blocks/4",
            "/v1/blocks/5",
            &format!("/v1/state/key/{}", agent.kid()),
        ] {
            haul.add_json(&client.get(path).await.json().await);
        }
        assert_eq!(
            ["vault", "fra-7", "fra-8", "10.42.0.7"].map(|text| haul.contains_text(text)),
            [is_owner; 4]
        );
        assert!(
            is_owner
                || haul
                    .confirm(guesses.iter().map(|key| key_hash(key)))
                    .is_empty()
        );
        let answers = [
            read(&client, &agent.path).await,
            read(&client, "acme/absent").await,
        ];
        assert_eq!(
            answers,
            if is_owner {
                [OK, "404 api.not_found"]
            } else {
                [OUTSIDE_LIMITS; 2]
            }
        );
    }
    let keys = local.get("/keys/jwks-pqc").await.json().await;
    assert!(
        keys["keys"]
            .as_array()
            .unwrap()
            .iter()
            .all(|key| key["role"] != "agent"),
        "{keys}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn removal_revocation_and_a_moved_grant_end_open_streams_before_the_next_rule() {
    let mut node = Node::new();
    let ticket = node.issue_ticket("acme", false);
    let [removed, revoked, watched] = node.enrol(&ticket, ["acme/a", "acme/b", "acme/c"]);
    let key = node.register_key("viewer", vec![grant("viewer", "acme")]);
    let local = serve(node.engine.clone(), settings()).await;
    let mut streams = Vec::new();
    for (token, path, end) in [
        (removed.token(), &removed.path, UNKNOWN_AGENT),
        (revoked.token(), &revoked.path, UNKNOWN_AGENT),
        (key, &watched.path, OUTSIDE_LIMITS),
    ] {
        let client = local.with_token(&token);
        let (mut mirror, mut events) = (
            Mirror::follow(&client, path, 0).await,
            client.get(&route(path, "events")).await,
        );
        mirror.round().await;
        while events.message().await.unwrap().name != "policy_updated" {}
        streams.push((mirror, events, end));
    }
    let moved = key_principal("viewer", 1, vec![grant("viewer", "globex")]).1;
    let actions = [
        remove_agent(&removed.path, removed.kid()),
        revoke(revoked.kid()),
        moved,
    ];
    let ends = actions.map(|action| node.governance_item(action));
    let height = node
        .decide(
            ends.into_iter()
                .chain([rule(&node, 1, "Deny", "acme", "203.0.113.1")])
                .collect(),
        )
        .height;
    for (mut mirror, mut events, expected) in streams {
        let end = loop {
            match mirror.try_round().await {
                Ok(()) => assert!(mirror.height < height),
                ended => break answer(&ended),
            }
        };
        assert_eq!(end, expected);
        let last = loop {
            match events.message().await.unwrap() {
                message if message.name == "ended" => break message.data,
                message => assert!(message.height < height.get()),
            }
        };
        assert_eq!(
            format!("{} {}", last["status"], last["code"].as_str().unwrap()),
            expected
        );
    }
    assert_eq!(
        read(&local.with_token(&removed.token()), &removed.path).await,
        UNKNOWN_AGENT
    );
}
