//! Enrols an agent. The route has no login, because a ticket signs its body.
//!
//! The node verifies the ticket's signature, and then runs the executor's check, before it queues
//! anything. A client without a ticket learns nothing of the state. The same bytes may be sent
//! again to any node.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Extension, State};
use axum::http::{HeaderMap, StatusCode};
use cybermesh_engine::ItemSender;
use cybermesh_executor::registry::agent::{self, Moment};
use cybermesh_keys::Fast;
use cybermesh_model::rows::{AgentRow, keys, read};
use cybermesh_proto::consensus::ItemKind;
use cybermesh_proto::event::{Bundle, SignedEvent};
use cybermesh_proto::event_type::AGENT_ENROL;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::message::{AGENT_EVENT_BYTES_MAX, AgentEvent};
use cybermesh_proto::scope::tenant_of;
use cybermesh_proto::{Code, Height, Kid, Refusal};
use cybermesh_service::body::read_body;
use cybermesh_service::problem::Problem;
use cybermesh_service::time::now_ms;
use serde::Serialize;
use tokio::time::timeout;
use tonic::Status;
use utoipa::ToSchema;

use super::AppState;
use super::bodies::{Binary, Json};
use super::client::Segments;
use super::events::{SubmitBody, bundle_bytes};
use crate::access::Access;
use crate::audit::{Entry, EntryKind};
use crate::chain::CertifiedView;
use crate::principals::AGENT_PREFIX;
use crate::reads::ReadPool;
use crate::reads::items::wait_dropped;
use crate::runtime::refused;
use crate::transport::connection::ConnectionInfo;

/// The body fits the largest enrolment with the ticket's signatures, in base64.
const BODY_MAX: usize = 2 * AGENT_EVENT_BYTES_MAX;
/// The node waits 8 s for the outcome, because it closes a connection without a login after 10 s.
const OUTCOME_TIMEOUT: Duration = Duration::from_secs(8);

/// An enrolled agent.
#[derive(Serialize, ToSchema)]
pub(super) struct Enrolled {
    /// The path of the agent.
    id: String,
    /// The ID of the agent's key.
    kid: String,
    /// A certified height at which the agent is enrolled.
    height: u64,
}

/// An enrolment whose ticket has a valid signature.
struct Enrolment {
    signed: SignedEvent,
    path: String,
    kid: Kid,
}

/// Enrols an agent with an `Agent.Enrol.v1` that a ticket has signed, and waits for the outcome.
///
/// The call needs no login. After `node.not_ready`, send the same bytes again to any node.
#[utoipa::path(
    post, path = "/v1/domains/{tenant}/nodes",
    params(("tenant" = String, Path)),
    request_body(content((SubmitBody = "application/json"), (Binary = "application/octet-stream"))),
    responses(
        (status = CREATED, body = Enrolled),
        (status = OK, body = Enrolled, description = "The key already has this path."),
    ),
)]
pub(super) async fn enrol(
    State(app): State<Arc<AppState>>,
    Extension(access): Extension<Arc<Access>>,
    Extension(connection): Extension<Arc<ConnectionInfo>>,
    tenant: Segments<String>,
    headers: HeaderMap,
    body: Body,
) -> Result<(StatusCode, Json<Enrolled>), Problem> {
    let tenant = tenant?.0;
    let recorder = &access.recorder;
    let engine = &app.reads.engine;
    let ConnectionInfo { listener, from, .. } = *connection;
    recorder.check_writable()?;

    let too_large = |_| {
        Refusal::new(
            Code::WireTooLarge,
            format!("an enrolment has at most {BODY_MAX} bytes"),
        )
    };
    let bytes = bundle_bytes(
        &headers,
        &read_body(body, BODY_MAX).await.map_err(too_large)?,
    )?;

    let verified = async {
        let enrolment = decode(&bytes, &tenant)?;
        let signed = access
            .agents
            .verify_ticket(engine, from, enrolment.signed)
            .await?;
        Ok(Arc::new(Enrolment {
            signed,
            ..enrolment
        }))
    };
    let enrolment = verified
        .await
        .inspect_err(|refusal: &Refusal| recorder.refused(listener, from, refusal.clone()))?;

    let client = ItemSender::Principal(sha256(&[enrolment.signed.producer().0.as_bytes()]));
    let (refusal, height) = check(&app.reads, client, Arc::clone(&enrolment)).await?;
    if let Some(code) = refusal.filter(|code| *code != Code::AgentRepeated) {
        let refusal = Refusal::new(code, format!("{} cannot enrol", enrolment.path));
        // The ticket may name a path of another tenant, whose budget of lines this refusal must not
        // spend.
        recorder.refused(listener, from, refusal.clone());
        return Err(refusal.into());
    }

    let certified = engine.certified.borrow().height;
    recorder.record(Entry {
        kind: EntryKind::Decision,
        listener,
        from,
        principal: format!("{AGENT_PREFIX}{}", enrolment.path),
        method: "POST /v1/domains/{tenant}/nodes",
        object: format!("event {}", enrolment.signed.id()),
        tenant,
        height: certified,
        result: Ok(format!("ticket {}", enrolment.signed.producer())),
    })?;

    let (status, height) = if refusal.is_some() {
        (StatusCode::OK, height)
    } else {
        let late = |_| {
            Refusal::new(
                Code::NodeNotReady,
                "the enrolment is not decided yet; send it again",
            )
        };
        let decided = timeout(
            OUTCOME_TIMEOUT,
            decide(&app.reads, client, &enrolment, bytes),
        )
        .await;
        (StatusCode::CREATED, decided.map_err(late)??)
    };
    let id = enrolment.path.clone();
    Ok((
        status,
        Json(Enrolled {
            id,
            kid: enrolment.kid.to_string(),
            height: height.get(),
        }),
    ))
}

/// Checks the fields that do not depend on the state.
fn decode(bytes: &[u8], tenant: &str) -> Result<Enrolment, Refusal> {
    // A bundle with an enrolment has no other event.
    let signed = Bundle::decode(bytes.to_vec())?.first().clone();
    let invalid = || {
        Refusal::new(
            Code::AgentRequest,
            format!("expected an {AGENT_ENROL} for the tenant of the route"),
        )
    };
    if signed.event().r#type != AGENT_ENROL {
        return Err(invalid());
    }
    match AgentEvent::read(signed.event())? {
        (path, AgentEvent::Enrol(enrolment)) if tenant_of(path.as_str()) == tenant => {
            Ok(Enrolment {
                signed,
                path: path.to_string(),
                kid: enrolment.key_list.kid(),
            })
        }
        _ => Err(invalid()),
    }
}

/// Returns the code with which the block after the certified height would refuse the enrolment, and
/// that height.
async fn check(
    reads: &ReadPool,
    client: ItemSender,
    enrolment: Arc<Enrolment>,
) -> Result<(Option<Code>, Height), Status> {
    let check = move |view: &CertifiedView| {
        let version = view.version(0)?;
        let chain = view.engine.genesis.chain();
        let moment = Moment {
            chain,
            height: version.height().next(),
            now_ms: now_ms(),
        };
        Ok((
            agent::refusal(&version, &Fast, moment, &enrolment.signed)?,
            version.height(),
        ))
    };
    reads.run_signed(client, check).await
}

/// Submits the enrolment, and returns the first certified height at which the node sees the agent.
async fn decide(
    reads: &ReadPool,
    client: ItemSender,
    enrolment: &Arc<Enrolment>,
    bytes: Vec<u8>,
) -> Result<Height, Status> {
    let mut certified = reads.engine.certified.clone();
    let mut dropped = reads.engine.dropped();
    let mut refusal = reads
        .engine
        .submit(client, ItemKind::Event, bytes)
        .await
        .err();
    loop {
        // Another copy may have enrolled the agent in a block that is not certified yet.
        if let Some(refusal) = refusal
            .take()
            .filter(|refusal| refusal.code != Code::AgentRepeated)
        {
            return Err(refused(refusal));
        }

        certified.borrow_and_update();
        let key = keys::agent(&enrolment.path);
        let kid = enrolment.kid;
        let find = move |view: &CertifiedView| {
            let version = view.version(0)?;
            let agent = read::<AgentRow>(&version, &key)?;
            Ok(agent
                .is_some_and(|agent| agent.peer.kid == kid)
                .then_some(version.height()))
        };
        if let Some(height) = reads.run_signed(client, find).await? {
            return Ok(height);
        }

        tokio::select! {
            Ok(()) = certified.changed() => {}
            reason = wait_dropped(&mut dropped, enrolment.signed.id()) => refusal = Some(reason),
        }
    }
}
