//! HTTP handlers for the validator set and for the epoch changes that lead to it.

use std::sync::Arc;

use axum::extract::rejection::QueryRejection;
use axum::extract::{Extension, Query, State};
use cybermesh_api::pb;
use cybermesh_executor::rows::{EpochRow, decode, keys};
use cybermesh_net::PeerState;
use cybermesh_proto::access::{Label, Permission};
use cybermesh_proto::consensus::{Validator, ValidatorSet};
use cybermesh_proto::state_proof::StateProof;
use cybermesh_proto::wire::encode_canonical;
use cybermesh_service::problem::Problem;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::AppState;
use super::views::{self, AsOf, Json, RowProof, base64};
use crate::access::Rights;
use crate::api::peer_reply;
use crate::api::reads::{ClientView, Cost};
use crate::program::PROGRAM;

/// The validators of the newest decision.
#[derive(Serialize, ToSchema)]
pub(super) struct Validators {
    as_of: AsOf,
    /// The name of the answering node.
    node: Option<String>,
    epoch: u64,
    /// The number of validators that a certificate needs.
    quorum: Option<usize>,
    validators: Vec<Member>,
    proof: RowProof,
}

/// A validator. Only a client with the permission `node` gets `heartbeat` and `link`.
#[derive(Serialize, ToSchema)]
struct Member {
    index: usize,
    name: String,
    ed25519: String,
    /// The newest signed heartbeat in base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    heartbeat: Option<Option<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    link: Option<Link>,
}

/// The answering node's link to a validator, without proof.
#[derive(Serialize, ToSchema)]
struct Link {
    /// `self`, `linked` or `missing`.
    state: &'static str,
    rtt_ms: Option<f64>,
    error: Option<String>,
    /// The validator's build, such as `0.1.0+5f3a9c01`.
    build: Option<String>,
    /// The protocol versions that the build can run, such as `17 to 18`.
    supports: Option<String>,
}

/// A page of certified epoch changes in base64.
#[derive(Serialize, ToSchema)]
pub(super) struct EpochChanges {
    epoch_changes: Vec<String>,
}

/// Returns the validators of the newest decision with their proof.
#[utoipa::path(get, path = "/v1/validators", responses((status = OK, body = Validators)))]
pub(super) async fn validators(
    State(app): State<Arc<AppState>>,
    Extension(rights): Extension<Rights>,
) -> Result<Json<Validators>, Problem> {
    let read = |view: &ClientView| {
        let newest = view.engine.state.decision(view.certified.height)?;
        let (epoch, has_ended) = newest.map(|last| (last.epoch, last.ends_epoch())).unwrap_or_default();
        let running = if has_ended { epoch.next() } else { epoch };
        let sees_node = view.checked.grants.allow(Permission::Node, Label::Common);
        Ok((view.row(&pb::RowRequest { key: keys::epoch(epoch), height: 0 })?, epoch, running, sees_node))
    };
    let (reply, epoch, running, sees_node) = app.reads.run(&rights, Cost::Rows, read).await?;
    let row: StateProof = views::decode_or_problem(&reply.proof)?;
    let set = row.value.and_then(|value| decode::<EpochRow>(&[], value.as_slice()).ok()).map(|row| row.set);
    let peers = (app.peers)();
    let own =
        set.iter().flat_map(|set| set.iter()).find(|one| one.ed25519.0.as_slice() == app.key.as_slice());
    let name = own.map_or(app.name.as_str(), |one| one.name.as_str());
    let member = |(index, one): (usize, &Validator)| {
        let (name_of_member, ed25519) = (one.name.to_string(), one.ed25519.to_string());
        let mut member = Member { index, name: name_of_member, ed25519, heartbeat: None, link: None };
        if sees_node {
            // The engine may be an epoch ahead of this view, and a client cannot verify that epoch yet.
            let heartbeat =
                app.reads.engine.heartbeats.of(one).filter(|signed| signed.statement.epoch <= running);
            member.heartbeat = Some(heartbeat.map(|signed| base64(&encode_canonical(&signed))));
            let peer = peers.iter().find(|peer| peer.key == one.libp2p);
            member.link = Some(link(peer, one.name.as_str() == name));
        }
        member
    };
    let members: Vec<_> = set.iter().flat_map(|set| set.iter()).enumerate().map(member).collect();
    Ok(Json(Validators {
        as_of: AsOf::of(reply.decision.as_ref())?,
        node: (!name.is_empty()).then(|| name.to_owned()),
        epoch: epoch.get(),
        quorum: set.as_ref().map(ValidatorSet::q),
        validators: members,
        proof: views::row_proof(&reply),
    }))
}

/// Renders this node's link to a validator.
fn link(peer: Option<&PeerState>, is_self: bool) -> Link {
    let open = peer.and_then(|peer| peer.link.as_ref());
    let state = match open {
        Some(_) => "linked",
        None if is_self => "self",
        None => "missing",
    };
    let rtt_ms = open.and_then(|link| link.round_trip).map(|time| time.as_secs_f64() * 1000.0);
    let error = peer.map(|peer| peer_reply(peer.clone()).last_error).filter(|text| !text.is_empty());
    let program = if is_self { Some(&*PROGRAM) } else { open.and_then(|link| link.program.as_ref()) };
    let (build, supports) =
        program.map(|program| (program.build.clone(), program.supported.to_string())).unzip();
    Link { state, rtt_ms, error, build, supports }
}

/// The query parameters of a page of epoch changes.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct EpochQuery {
    /// The epoch that the first change ends.
    #[serde(default)]
    from_epoch: u64,
}

/// Returns the certified epoch changes in order.
///
/// An answer has about 2 MiB at most, so a client repeats the request until the list is empty.
#[utoipa::path(
    get, path = "/v1/epoch-changes",
    params(EpochQuery),
    responses((status = OK, body = EpochChanges)),
)]
pub(super) async fn epoch_changes(
    State(app): State<Arc<AppState>>,
    Extension(rights): Extension<Rights>,
    query: Result<Query<EpochQuery>, QueryRejection>,
) -> Result<Json<EpochChanges>, Problem> {
    let Query(EpochQuery { from_epoch }) = query?;
    rights.set_object(format!("from epoch {from_epoch}"));
    let read = move |view: &ClientView| view.epoch_changes(&pb::EpochChangesRequest { from_epoch });
    let reply = app.reads.run(&rights, Cost::Rows, read).await?;
    let changes: Vec<_> = reply.epoch_changes.iter().map(|change| base64(change)).collect();
    Ok(Json(EpochChanges { epoch_changes: changes }))
}
