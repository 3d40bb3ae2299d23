//! Logins with JWTs: groups, forged tokens, revocation and an unreachable issuer.
//! `make test ONLY=api::keycloak` repeats the main cases with a real issuer, and adds the rotation
//! of its keys.

use cybermesh_node_api::access::AccessSettings;
use cybermesh_proto::message::pb::control::v1::SetPrincipal;
use jsonwebtoken::{Algorithm, EncodingKey};
use serde_json::json;

use crate::api::access::client::{BAD_TOKEN, EXPIRED, NO_PERMISSION, OK, REVOKED};
use crate::api::access::issuer::{Issuer, signed, unsigned};
use crate::api::access::server::{AFTER_BLOCKS_S, now_s, serve, settings};
use crate::api::test_node::Node;
use crate::api::test_node::rights::{grant, principal, revoke, set_principal};

/// Returns a node on which the user `alice` and the group `soc` may read.
fn node_with_readers() -> Node {
    let mut node = Node::new();
    let reader = |name| principal(name, vec![grant("viewer", "acme")]);
    node.govern(vec![reader("user:corp/alice"), reader("group:corp/soc")]);
    node
}

#[tokio::test(flavor = "multi_thread")]
async fn user_has_the_grants_of_the_groups_in_its_token() {
    let (node, issuer) = (node_with_readers(), Issuer::start().await);
    let local = serve(node.engine.clone(), issuer.settings()).await;
    let bob = |groups| local.with_token(&issuer.token_with("bob", json!({ "groups": groups })));
    assert_eq!(bob(json!(null)).status().await, NO_PERMISSION);
    assert_eq!(bob(json!(["sales", "alice"])).status().await, NO_PERMISSION);
    let member = bob(json!(["sales", "/soc"]));
    assert_eq!(member.status().await, OK);
    let identity = member.identity().await;
    assert_eq!(identity.principal, "user:corp/bob");
    assert_eq!(identity.groups, ["group:corp/sales", "group:corp/soc"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn forged_foreign_and_expired_tokens_are_refused() {
    let (node, issuer, other) = (
        node_with_readers(),
        Issuer::start().await,
        Issuer::start().await,
    );
    let local = serve(node.engine.clone(), issuer.settings()).await;
    let claims = issuer.claims("alice");
    let header = |algorithm: &str| json!({ "alg": algorithm, "kid": "first" });
    let hmac = |secret: &[u8]| {
        signed(
            &header("HS256"),
            &claims,
            &EncodingKey::from_secret(secret).unwrap(),
        )
    };
    let changed = |changes| issuer.token_with("alice", changes);
    let of_bob = issuer.token("bob");
    let (_, signature_of_bob) = of_bob.rsplit_once('.').unwrap();
    for (case, token, expected) in [
        ("valid", issuer.sign(&claims), OK),
        (
            "one of two audiences",
            changed(json!({ "aud": ["account", "cybermesh"] })),
            OK,
        ),
        (
            "alg none",
            format!("{}.", unsigned(&header("none"), &claims)),
            BAD_TOKEN,
        ),
        (
            "no signature",
            format!("{}.", unsigned(&header("ES256"), &claims)),
            BAD_TOKEN,
        ),
        (
            "HS256 with the public key",
            hmac(issuer.key.public_key_raw()),
            BAD_TOKEN,
        ),
        (
            "HS256 with its PEM",
            hmac(issuer.key.public_key_pem().as_bytes()),
            BAD_TOKEN,
        ),
        (
            "changed claims",
            format!("{}.{signature_of_bob}", unsigned(&header("ES256"), &claims)),
            BAD_TOKEN,
        ),
        ("another key", other.sign(&claims), BAD_TOKEN),
        ("unknown kid", issuer.sign_as("second", &claims), BAD_TOKEN),
        ("unknown issuer", other.token("alice"), BAD_TOKEN),
        ("wrong iss", changed(json!({ "iss": other.url })), BAD_TOKEN),
        ("wrong aud", changed(json!({ "aud": "account" })), BAD_TOKEN),
        ("no aud", changed(json!({ "aud": null })), BAD_TOKEN),
        ("no iat", changed(json!({ "iat": null })), BAD_TOKEN),
        ("no exp", changed(json!({ "exp": null })), BAD_TOKEN),
        (
            "dated ahead",
            changed(json!({ "iat": now_s() + 1800 })),
            BAD_TOKEN,
        ),
        (
            "not valid yet",
            changed(json!({ "nbf": now_s() + 1800 })),
            BAD_TOKEN,
        ),
        ("just expired", changed(json!({ "exp": now_s() })), EXPIRED),
        (
            "long expired",
            changed(json!({ "exp": now_s() - 1800 })),
            EXPIRED,
        ),
    ] {
        assert_eq!(local.with_token(&token).status().await, expected, "{case}");
    }
    let only_rsa = AccessSettings {
        algorithms: vec![Algorithm::RS256],
        ..issuer.settings()
    };
    let local = serve(node.engine.clone(), only_rsa).await;
    assert_eq!(
        local.with_token(&issuer.token("alice")).status().await,
        BAD_TOKEN
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn issuer_cannot_name_the_users_or_groups_of_another_issuer() {
    let (node, corp, partner) = (
        node_with_readers(),
        Issuer::start().await,
        Issuer::start().await,
    );
    let mut access = corp.settings();
    access.issuers.insert("partner".into(), partner.url.clone());
    let local = serve(node.engine.clone(), access).await;
    let namesake = local.with_token(&partner.token_with("alice", json!({ "groups": ["soc"] })));
    assert_eq!(namesake.identity().await.principal, "user:partner/alice");
    assert_eq!(namesake.status().await, NO_PERMISSION);
    assert_eq!(
        local
            .with_token(&partner.sign(&corp.claims("alice")))
            .status()
            .await,
        BAD_TOKEN
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn revoked_user_has_no_rights_through_groups_until_a_new_login() {
    let (mut node, issuer) = (node_with_readers(), Issuer::start().await);
    let local = serve(node.engine.clone(), issuer.settings()).await;
    let [bob, carol] = ["bob", "carol"]
        .map(|user| local.with_token(&issuer.token_with(user, json!({ "groups": ["soc"] }))));
    assert_eq!(bob.status().await, OK);
    node.govern(vec![revoke("user:corp/bob")]);
    assert_eq!([bob.status().await, carol.status().await], [REVOKED, OK]);
    let new_login = issuer.token_with("bob", json!({ "groups": ["soc"], "iat": AFTER_BLOCKS_S }));
    assert_eq!(local.with_token(&new_login).status().await, OK);
}

#[tokio::test(flavor = "multi_thread")]
async fn suspension_excludes_one_member_of_a_group_even_after_a_new_login() {
    let (mut node, issuer) = (node_with_readers(), Issuer::start().await);
    let local = serve(node.engine.clone(), issuer.settings()).await;
    let claims = json!({ "groups": ["soc"], "iat": AFTER_BLOCKS_S });
    let [eve, carol, alice] = ["eve", "carol", "alice"]
        .map(|user| local.with_token(&issuer.token_with(user, claims.clone())));
    let set = |name: &str, revision, grants, suspended| {
        set_principal(SetPrincipal {
            name: name.into(),
            revision,
            grants,
            api_keys: Vec::new(),
            suspended,
        })
    };
    node.govern(vec![set("user:corp/eve", 0, vec![], true)]);
    assert_eq!([eve.status().await, carol.status().await], [REVOKED, OK]);
    node.govern(vec![set("user:corp/eve", 1, vec![], false)]);
    assert_eq!(eve.status().await, OK);
    node.govern(vec![set(
        "group:corp/soc",
        1,
        vec![grant("viewer", "acme")],
        true,
    )]);
    assert_eq!(
        [carol.status().await, alice.status().await],
        [NO_PERMISSION, OK],
        "alice has her own grant"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn unreachable_issuer_stops_only_a_node_that_never_had_its_keys() {
    let (mut node, mut issuer) = (node_with_readers(), Issuer::start().await);
    let key = node.register_key("ci", vec![grant("viewer", "acme")]);
    let early = serve(node.engine.clone(), issuer.settings()).await;
    assert_eq!(early.with_token(&issuer.token("alice")).status().await, OK);
    issuer.stop().await;
    let late = serve(node.engine.clone(), issuer.settings()).await;
    assert_eq!(early.with_token(&issuer.token("alice")).status().await, OK);
    assert_eq!(
        late.with_token(&issuer.token("alice")).status().await,
        "503 node.issuer_keys"
    );
    assert_eq!(late.with_token(&key).status().await, OK);
}

#[tokio::test(flavor = "multi_thread")]
async fn token_with_a_long_header_is_refused_unparsed() {
    let local = serve(Node::new().engine.clone(), settings()).await;
    let forged = local.with_token(&format!("{}.e30.e30", "A".repeat(4097)));
    let problem = forged.get("/v1/status").await.text().await;
    assert!(problem.contains("its header is too long"), "{problem}");
}
