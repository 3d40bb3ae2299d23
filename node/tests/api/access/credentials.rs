//! The principal of a request with a certificate, an API key, both or neither, and the limit on its
//! rate.

use std::num::NonZeroU32;

use cybermesh_api::pb;
use cybermesh_api::pb::query_client::QueryClient;
use cybermesh_engine::NodeState;
use cybermesh_node_api::access::{AccessSettings, api_key};
use cybermesh_proto::wire::Text;
use serde_json::json;

use crate::api::access::client::{
    BAD_KEY, BAD_TOKEN, NO_CERTIFICATE, NO_CONNECTION, NO_CREDENTIAL, NO_PERMISSION, OK, REVOKED,
    answer,
};
use crate::api::access::log::{expect_line, serve_with_log};
use crate::api::access::server::{AFTER_BLOCKS_S, Authority, now_s, serve, settings};
use crate::api::test_node::Node;
use crate::api::test_node::rights::{grant, key_principal, principal, revoke, unlimited};

const TOO_FAST: &str = "429 api.rate";

/// Returns a node with `key:viewer` and `cert:admin`, and the API key.
fn node_with_viewer() -> (Node, String) {
    let mut node = Node::new();
    let (key, reader) = key_principal("viewer", 0, vec![grant("viewer", "acme")]);
    node.govern(vec![
        reader,
        principal("cert:admin", vec![unlimited("administrator")]),
    ]);
    (node, key)
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_credential_never_falls_back_to_local() {
    let (node, key) = node_with_viewer();
    let local = serve(node.engine.clone(), settings()).await;
    assert_eq!(local.status().await, OK);
    assert_eq!(
        local.with_token(&key).identity().await.principal,
        "key:viewer"
    );
    assert_eq!(
        local
            .with_token(&key)
            .get("/v1/identity")
            .await
            .json()
            .await["principal"],
        "key:viewer"
    );
    for (client, expected) in [
        (local.with_token(&api_key("viewer", [9; 32]).0), BAD_KEY),
        (local.with_token(&key.replace("_viewer", "_other")), BAD_KEY),
        (local.with_token("nonsense"), BAD_TOKEN),
        (local.with_header("authorization", "Bearer"), BAD_TOKEN),
        (
            local.with_header("authorization", &format!("Basic {key}")),
            BAD_TOKEN,
        ),
        (local.with_token(&key).with_token(&key), BAD_TOKEN),
    ] {
        assert_eq!(client.status().await, expected);
        assert!(
            client
                .get("/v1/status")
                .await
                .header("www-authenticate")
                .unwrap()
                .starts_with("Bearer")
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn request_through_a_proxy_needs_a_token() {
    let (node, key) = node_with_viewer();
    let local = serve(node.engine.clone(), settings()).await;
    for (name, value) in [
        ("forwarded", "for=192.0.2.1"),
        ("x-forwarded-for", "127.0.0.1"),
        ("via", "1.1 proxy"),
    ] {
        let proxied = local.with_header(name, value);
        assert_eq!(proxied.status().await, NO_CREDENTIAL, "{name}");
        assert_eq!(proxied.with_token(&key).status().await, OK, "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_on_one_connection_inherit_no_credential() {
    let (node, key) = node_with_viewer();
    let proxied = serve(node.engine.clone(), settings())
        .await
        .with_header("via", "1.1 proxy");
    let channel = proxied.channel().await.unwrap();
    let (reader, forger) = (
        proxied.with_token(&key),
        proxied.with_token(&api_key("viewer", [9; 32]).0),
    );
    for (client, expected) in [
        (&reader, OK),
        (&proxied, NO_CREDENTIAL),
        (&forger, BAD_KEY),
        (&reader, OK),
    ] {
        let found = QueryClient::new(client.over(channel.clone()))
            .get_status(pb::GetStatusRequest {
                proof: true,
                bridge_problem: None,
            })
            .await;
        assert_eq!(answer(&found), expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn local_has_the_role_of_the_settings() {
    let (node, key) = node_with_viewer();
    let identity = serve(node.engine.clone(), settings())
        .await
        .identity()
        .await;
    assert_eq!(identity.principal, "local");
    assert_eq!(
        identity.permissions,
        [
            "chain", "events", "rules", "submit", "node", "audit", "records"
        ]
    );
    for (role, status, audit) in [
        (Some("viewer"), OK, NO_PERMISSION),
        (Some("unknown"), NO_PERMISSION, NO_PERMISSION),
        (None, NO_CREDENTIAL, NO_CREDENTIAL),
    ] {
        let access = AccessSettings {
            local_role: role.and_then(Text::new),
            ..settings()
        };
        let local = serve(node.engine.clone(), access).await;
        assert_eq!(local.status().await, status, "{role:?}");
        assert_eq!(
            local.get("/v1/audit").await.answer().await,
            audit,
            "{role:?}"
        );
        assert_eq!(local.with_token(&key).status().await, OK, "{role:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn token_decides_over_a_certificate() {
    let ((node, key), authority) = (node_with_viewer(), Authority::new());
    let anonymous = authority.serve(node.engine.clone(), settings()).await;
    let [admin, unknown] =
        ["admin", "unknown"].map(|name| anonymous.with_certificate(authority.issue(name)));
    assert_eq!(admin.identity().await.principal, "cert:admin");
    assert_eq!(admin.get("/v1/audit").await.answer().await, OK);
    assert_eq!(
        admin.with_token(&key).identity().await.principal,
        "key:viewer"
    );
    assert_eq!(
        admin.with_token(&key).get("/v1/audit").await.answer().await,
        NO_PERMISSION
    );
    assert_eq!(admin.with_token("nonsense").status().await, BAD_TOKEN);
    assert_eq!(unknown.status().await, NO_PERMISSION);
    assert_eq!(unknown.with_token(&key).status().await, OK);
}

#[tokio::test(flavor = "multi_thread")]
async fn token_replaces_a_certificate_only_if_the_settings_allow_it() {
    let ((node, key), authority) = (node_with_viewer(), Authority::new());
    let foreign = Authority::new();
    for (token_replaces_certificate, with_token, with_nothing) in [
        (false, NO_CERTIFICATE, NO_CERTIFICATE),
        (true, OK, NO_CREDENTIAL),
    ] {
        let access = AccessSettings {
            token_replaces_certificate,
            ..settings()
        };
        let anonymous = authority.serve(node.engine.clone(), access).await;
        assert_eq!(anonymous.with_token(&key).status().await, with_token);
        assert_eq!(
            anonymous.status().await,
            with_nothing,
            "a TLS client on loopback is not `local`"
        );
        let admin = authority.issue("admin");
        let mut forged = foreign.issue("admin");
        forged.authority.clone_from(&admin.authority);
        assert_eq!(anonymous.with_certificate(admin).status().await, OK);
        assert_eq!(
            anonymous.with_certificate(forged).status().await,
            NO_CONNECTION
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_certificate_from_after_the_revocation_is_valid() {
    let ((mut node, _), authority) = (node_with_viewer(), Authority::new());
    node.govern(vec![revoke("cert:admin")]);
    let anonymous = authority.serve(node.engine.clone(), settings()).await;
    assert_eq!(
        anonymous
            .with_certificate(authority.issue("admin"))
            .status()
            .await,
        REVOKED
    );
    let renewed = authority.issue_for("admin", AFTER_BLOCKS_S, now_s() + 3600);
    assert_eq!(anonymous.with_certificate(renewed).status().await, OK);
}

#[tokio::test(flavor = "multi_thread")]
async fn revoked_certificate_counts_as_none_beside_an_api_key() {
    let ((mut node, key), authority) = (node_with_viewer(), Authority::new());
    node.govern(vec![revoke("cert:admin")]);
    for (token_replaces_certificate, expected) in [(false, REVOKED), (true, OK)] {
        let access = AccessSettings {
            token_replaces_certificate,
            ..settings()
        };
        let anonymous = authority.serve(node.engine.clone(), access).await;
        let client = anonymous
            .with_certificate(authority.issue("admin"))
            .with_token(&key);
        assert_eq!(client.status().await, expected);
    }
}

/// Sends 20 requests, and returns whether the node has refused any of them as too fast.
async fn is_limited(request: impl AsyncFn() -> String) -> bool {
    let mut is_limited = false;
    for _ in 0..20 {
        let found = request().await;
        assert!(found == OK || found == TOO_FAST, "{found}");
        is_limited |= found == TOO_FAST;
    }
    is_limited
}

#[tokio::test(flavor = "multi_thread")]
async fn rate_limits_each_principal_alone_and_never_local() {
    let (mut node, key) = node_with_viewer();
    let other = node.register_key("other", vec![grant("viewer", "acme")]);
    let access = AccessSettings {
        requests_per_second: NonZeroU32::MIN,
        ..settings()
    };
    let local = serve(node.engine.clone(), access).await;
    let (reader, forger) = (
        local.with_token(&key),
        local.with_token(&api_key("other", [9; 32]).0),
    );
    assert!(is_limited(async || reader.grpc_status().await).await);
    assert!(is_limited(async || reader.http_status().await).await);
    assert!(!is_limited(async || local.status().await).await);
    assert_eq!(forger.status().await, BAD_KEY);
    assert_eq!(
        local.with_token(&other).http_status().await,
        OK,
        "a forged key uses no rate of its victim"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn log_describes_a_login_a_decision_and_a_request_above_the_rate() {
    let ((node, key), directory) = (node_with_viewer(), tempfile::tempdir().unwrap());
    let access = AccessSettings {
        requests_per_second: NonZeroU32::MIN,
        ..settings()
    };
    let (local, _stop) = serve_with_log(&node, access, directory.path()).await;
    let (reader, path) = (
        local.with_token(&key),
        "/v1/state/ip/203.0.113.7?tenant=acme",
    );
    assert_eq!(reader.get(path).await.answer().await, OK);
    assert!(is_limited(async || reader.grpc_status().await).await);

    let deciding = "key:viewer is viewer of tenant acme, clearance 0";
    for mut fields in [
        json!({ "kind": "login", "result": "ok", "reason": "API key", "from": "127.0.0.1" }),
        json!({ "kind": "decision", "result": "ok", "object": "Subjects acme ip 203.0.113.7", "tenant": "acme", "reason": deciding }),
        json!({ "kind": "decision", "result": "api.rate", "method": "GetStatus" }),
    ] {
        fields["principal"] = "key:viewer".into();
        expect_line(&local, fields).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn node_without_a_quorum_decides_by_its_certified_rights_and_logs_their_height() {
    let ((mut node, key), directory) = (node_with_viewer(), tempfile::tempdir().unwrap());
    let (local, _stop) = serve_with_log(&node, settings(), directory.path()).await;
    let (new_key, registration) = key_principal("new", 0, vec![grant("viewer", "acme")]);
    let (reader, new) = (local.with_token(&key), local.with_token(&new_key));

    let changes = [revoke("key:viewer"), registration].map(|action| node.governance_item(action));
    let uncertified = node.apply(changes.to_vec());
    node.status
        .send_modify(|status| status.state = NodeState::Waiting("no quorum".into()));
    assert_eq!([reader.status().await, new.status().await], [OK, BAD_KEY]);
    assert_eq!(reader.get("/v1/audit").await.answer().await, NO_PERMISSION);
    assert_eq!(reader.identity().await.height, 1);
    node.certify(&uncertified);
    assert_eq!([reader.status().await, new.status().await], [BAD_KEY, OK]);

    for (principal, method, result, height) in [
        ("key:viewer", "GetStatus", "ok", 1),
        ("key:viewer", "GET /v1/audit", "authz.deny.permission", 1),
        ("key:new", "GetStatus", "authn.deny.api_key", 1),
        ("key:viewer", "GET /v1/status", "authn.deny.api_key", 2),
        ("key:new", "GetStatus", "ok", 2),
    ] {
        let fields =
            json!({ "principal": principal, "method": method, "result": result, "height": height });
        expect_line(&local, fields).await;
    }
}
