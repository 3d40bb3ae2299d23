//! HTTP handlers for the validator set and for the epoch changes that lead to it.

use std::sync::Arc;

use axum::extract::rejection::QueryRejection;
use axum::extract::{Extension, Query, State};
use cybermesh_api::pb;
use cybermesh_executor::rows::{EpochRow, decode, keys};
use cybermesh_net::PeerState;
use cybermesh_proto::access::{Label, Permission};
use cybermesh_proto::consensus::{Validator, ValidatorSet};
use cybermesh_proto::wire::encode_canonical;
use cybermesh_service::problem::Problem;
use serde::Deserialize;
use serde_json::{Value, json};

use super::AppState;
use super::state::proven_row;
use super::views::{self, Json, base64};
use crate::access::Rights;
use crate::api::peer_reply;
use crate::api::reads::{ClientView, Cost};

pub(super) async fn validators(
    State(app): State<Arc<AppState>>,
    Extension(rights): Extension<Rights>,
) -> Result<Json, Problem> {
    let read = |view: &ClientView| {
        let newest = view.engine.state.decision(view.certified.height)?;
        let (epoch, has_ended) = newest.map(|last| (last.epoch, last.ends_epoch())).unwrap_or_default();
        let running = if has_ended { epoch.next() } else { epoch };
        let sees_node = view.checked.grants.allow(Permission::Node, Label::Common);
        Ok((view.row(&pb::RowRequest { key: keys::epoch(epoch), height: 0 })?, epoch, running, sees_node))
    };
    let (reply, epoch, running, sees_node) = app.reads.run(&rights, Cost::Rows, read).await?;
    let (as_of, row) = proven_row(&reply)?;
    let set = row.value.and_then(|value| decode::<EpochRow>(&[], value.as_slice()).ok()).map(|row| row.set);
    let peers = (app.peers)();
    let own =
        set.iter().flat_map(|set| set.iter()).find(|one| one.ed25519.0.as_slice() == app.key.as_slice());
    let name = own.map_or(app.name.as_str(), |one| one.name.as_str());
    let member = |(index, one): (usize, &Validator)| {
        let mut member =
            json!({ "index": index, "name": one.name.as_str(), "ed25519": one.ed25519.to_string() });
        if sees_node {
            // The engine may be an epoch ahead of this view, and a client cannot verify that epoch yet.
            let heartbeat =
                app.reads.engine.heartbeats.of(one).filter(|signed| signed.statement.epoch <= running);
            member["heartbeat"] = heartbeat.map(|signed| base64(&encode_canonical(&signed))).into();
            let peer = peers.iter().find(|peer| peer.key == one.libp2p);
            member["link"] = link(peer, one.name.as_str() == name);
        }
        member
    };
    let members: Vec<_> = set.iter().flat_map(|set| set.iter()).enumerate().map(member).collect();
    Ok(Json(json!({
        "as_of": as_of,
        "node": (!name.is_empty()).then_some(name),
        "epoch": epoch.get(),
        "quorum": set.as_ref().map(ValidatorSet::q),
        "validators": members,
        "proof": { "row": base64(&reply.proof), "decision": reply.decision.as_ref().map(views::proof) },
    })))
}

/// Renders this node's link to a validator.
fn link(peer: Option<&PeerState>, is_self: bool) -> Value {
    let open = peer.and_then(|peer| peer.link.as_ref());
    let state = match open {
        Some(_) => "linked",
        None if is_self => "self",
        None => "missing",
    };
    let rtt_ms = open.and_then(|link| link.round_trip).map(|time| time.as_secs_f64() * 1000.0);
    let error = peer.map(|peer| peer_reply(peer.clone()).last_error).filter(|text| !text.is_empty());
    json!({ "state": state, "rtt_ms": rtt_ms, "error": error })
}

/// The query parameters of a page of epoch changes.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct EpochQuery {
    #[serde(default)]
    from_epoch: u64,
}

pub(super) async fn epoch_changes(
    State(app): State<Arc<AppState>>,
    Extension(rights): Extension<Rights>,
    query: Result<Query<EpochQuery>, QueryRejection>,
) -> Result<Json, Problem> {
    let Query(EpochQuery { from_epoch }) = query?;
    rights.set_object(format!("from epoch {from_epoch}"));
    let read = move |view: &ClientView| view.epoch_changes(&pb::EpochChangesRequest { from_epoch });
    let reply = app.reads.run(&rights, Cost::Rows, read).await?;
    let changes: Vec<_> = reply.epoch_changes.iter().map(|change| base64(change)).collect();
    Ok(Json(json!({ "epoch_changes": changes })))
}
