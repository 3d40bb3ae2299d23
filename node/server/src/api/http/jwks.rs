//! Lists the registered public keys as a JSON Web Key Set. The list has no proof; `/v1/state/key/KID` proves a key.

use std::sync::Arc;

use axum::extract::rejection::QueryRejection;
use axum::extract::{Extension, Query, State};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use cybermesh_executor::rows::{Bundle, KeyRow, Space, decode, keys, read};
use cybermesh_executor::view::{LAST_HASH, View as _};
use cybermesh_proto::Digest;
use cybermesh_proto::genesis::Role;
use cybermesh_proto::keys::{Algorithm, KeyBundle};
use cybermesh_service::problem::Problem;
use serde::Deserialize;
use serde_json::{Value, json};

use super::AppState;
use super::views::Json;
use crate::access::Rights;
use crate::api::reads::{ClientView, Cost};

/// The form of the keys.
#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Compat {
    /// The form of the QSL event bus, which knows only ML-DSA-44 and calls it Dilithium2.
    Qsl,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct KeysQuery {
    compat: Option<Compat>,
}

/// Returns the ML-DSA keys that are valid at the newest certified height.
pub(super) async fn keys(
    State(app): State<Arc<AppState>>,
    Extension(rights): Extension<Rights>,
    query: Result<Query<KeysQuery>, QueryRejection>,
) -> Result<Json, Problem> {
    let Query(KeysQuery { compat }) = query?;
    let list = move |view: &ClientView| {
        let height = view.certified.height;
        let rows = view.engine.state.at(height)?;
        let mut listed = Vec::new();
        for row in rows.scan(Space::Bundles as u8, &Digest::ZERO, &LAST_HASH)? {
            let row = row?;
            let Bundle(bundle) = decode(&row.key, &row.value)?;
            let registered = read::<KeyRow>(&rows, &keys::by_kid(Space::Keys, &bundle.kid()))?;
            if let Some(registered) = registered.filter(|key| key.at(height).is_some()) {
                listed.extend(jwk(&bundle, &registered, compat));
            }
        }
        Ok(json!({ "keys": listed }))
    };
    app.reads.run(&rights, Cost::Block, list).await.map(Json).map_err(Problem::from)
}

/// Renders the ML-DSA key of a bundle, by default as RFC 9964 defines it.
fn jwk(bundle: &KeyBundle, registered: &KeyRow, compat: Option<Compat>) -> Option<Value> {
    let (algorithm, key) = bundle.keys().iter().find_map(|one| {
        let name = match one.algorithm {
            Algorithm::Ed25519 => return None,
            Algorithm::MlDsa44 => "ML-DSA-44",
            Algorithm::MlDsa65 => "ML-DSA-65",
            Algorithm::MlDsa87 => "ML-DSA-87",
        };
        Some((name, URL_SAFE_NO_PAD.encode(one.key.as_slice())))
    })?;
    let kid = bundle.kid().to_string();
    match compat {
        None => {
            let role = format!("{:?}", registered.role).to_lowercase();
            let tenant = registered.tenant.as_str();
            Some(
                json!({ "kty": "AKP", "alg": algorithm, "kid": kid, "pub": key, "role": role, "tenant": tenant }),
            )
        }
        // A QSL consumer trusts every key of the list, so a listed producer could forge any message.
        Some(Compat::Qsl) if algorithm == "ML-DSA-44" && registered.role == Role::Service => {
            Some(json!({ "kty": "PQK", "alg": "Dilithium2", "crv": "Dilithium2", "kid": kid, "x": key }))
        }
        Some(Compat::Qsl) => None,
    }
}
