//! Redrives events: asks the chain, as a service of their tenant, to execute them again.
//!
//! A redrive contains a proof that a block rejected the event, or that the stream skipped the
//! event's sequence number (a closed gap). Only success is proven, by the rows of the
//! redriven numbers. An event of a gap comes from the broker alone, and an invalid signature would use an
//! attempt, so the client verifies that event.

mod gaps;
mod rejections;

use std::sync::Arc;
use std::time::Duration;

use cybermesh_client::{
    Backoff, CALLS_MAX, Client, ClientError, Cluster, Delivery, Vote, is_permanent, read_row,
    unknown_outcome,
};
use cybermesh_keys::{KeySet, Signer as _};
use cybermesh_model::redrive::ATTEMPTS_MAX;
use cybermesh_model::rows::{KeyRow, ProducerId, Redriven, Space, keys};
use cybermesh_proto::consensus::{Item, ItemKind};
use cybermesh_proto::event::SignedEvent;
use cybermesh_proto::message::pb::control::v1::{
    GapProof, Migration, Redrive, SignedRedrive, redrive::Proof,
};
use cybermesh_proto::message::{redrive_signing_bytes, signature_list};
use cybermesh_proto::{ChainId, Code, Digest, ItemId, Outcome};
use cybermesh_service::{Exit, Failure};
use futures::{StreamExt as _, stream};
use prost::Message as _;
use tokio::time::{Instant, timeout};

use self::gaps::{NoGap, find_gaps};
use self::rejections::{Rejection, fetch_rejections};

/// At most 1,024 redrives are in flight. They take about 12 MiB of a node's mempool.
const GROUP_MAX: usize = 1024;
/// A group is retried for 60 s. A proof needs a height above the rejection, and an idle chain makes
/// one every 10 s.
const GROUP_TIMEOUT: Duration = Duration::from_secs(60);
/// One attempt at a node waits 20 s for the outcomes.
const OUTCOME_WAIT: Duration = Duration::from_secs(20);
/// A node proves 200 keys in one call.
const KEYS_MAX: usize = 200;

/// An event that can take effect only through a redrive.
pub struct Candidate {
    /// The event of the dead letter.
    pub event: SignedEvent,
    /// The error code of the dead letter, which is not proven.
    pub code: String,
    /// The new content of the event.
    pub migration: Option<Migration>,
    /// The result of [`run`].
    pub outcome: RedriveResult,
    /// The number of earlier attempts.
    attempts: u32,
    /// The proof of the event's closed gap, or the reason why the event has none.
    gap: Result<GapProof, NoGap>,
}

/// What has become of a candidate.
#[derive(Clone, Debug)]
pub enum RedriveResult {
    /// The next redrive can be sent.
    Ready,
    /// An earlier redrive has applied the event.
    NotNeeded,
    /// A block has decided the redrive.
    Decided(Code),
    /// No further redrive is sent, for this reason.
    Impossible(String),
    /// The nodes have failed or refused a request.
    Failed(Failure),
}

impl Candidate {
    /// Returns a candidate without a migration.
    #[must_use]
    pub fn new(event: SignedEvent, code: String) -> Self {
        let outcome = if event.event().r#type.starts_with("Rule.") {
            let why = "the chain never retries a request about a rule: run the `cybermesh rule` command again";
            RedriveResult::Impossible(why.into())
        } else {
            RedriveResult::Ready
        };
        let gap = Err(NoGap::NotSearched);
        Self {
            event,
            code,
            migration: None,
            outcome,
            attempts: 0,
            gap,
        }
    }

    /// Returns the key of the row that counts the attempts. The last 8 bytes are the sequence
    /// number.
    fn row_key(&self) -> Vec<u8> {
        let event = self.event.event();
        let producer = ProducerId {
            tenant: &event.tenant,
            kid: self.event.producer(),
        };
        keys::redriven(producer, event.stream, event.seq)
    }

    /// Returns whether the event may lie in a closed gap whose proof is still missing. Nodes report
    /// the same code for a used and for a skipped sequence number.
    fn needs_gap(&self) -> bool {
        self.gap.is_err() && self.code == Code::EventSeqUsed.name()
    }
}

impl RedriveResult {
    fn code(&self) -> Option<Code> {
        match self {
            Self::Decided(code) => Some(*code),
            Self::Failed(failure) => failure.refusal_code(),
            Self::Ready | Self::NotNeeded | Self::Impossible(_) => None,
        }
    }

    /// Returns whether a later redrive may succeed.
    fn can_heal(&self) -> bool {
        match self {
            // The next round fetches a new proof and the current number of attempts.
            Self::Ready | Self::Decided(Code::RedriveRootUnknown | Code::RedriveAttempt) => true,
            Self::Failed(failure)
                if matches!(failure.exit, Exit::VerificationFailed | Exit::NotFound) =>
            {
                false
            }
            Self::Failed(failure) => !failure.refusal_code().is_some_and(is_permanent),
            Self::NotNeeded | Self::Decided(_) | Self::Impossible(_) => false,
        }
    }
}

/// Redrives the candidates, and sets their outcomes. A failure that can heal is retried with
/// backoff.
pub async fn run(
    cluster: &Cluster,
    operator: &KeySet,
    candidates: &mut [Candidate],
) -> Result<(), Failure> {
    if let Err(failure) = find_gaps(cluster, candidates).await {
        let failure = Arc::new(failure);
        for candidate in candidates
            .iter_mut()
            .filter(|candidate| candidate.needs_gap())
        {
            candidate.gap = Err(NoGap::SearchFailed(Arc::clone(&failure)));
        }
    }

    // Neighbours in a stream are mostly neighbours in a block, and then share their proof.
    candidates.sort_by_cached_key(Candidate::row_key);
    for group in candidates.chunks_mut(GROUP_MAX) {
        let began = Instant::now();
        let mut backoff = Backoff::default();
        loop {
            let open = group
                .iter_mut()
                .filter(|candidate| candidate.outcome.can_heal());
            attempt(cluster, operator, open.collect(), began).await?;

            let is_done = group.iter().all(|candidate| !candidate.outcome.can_heal());
            if is_done || began.elapsed() >= GROUP_TIMEOUT {
                break;
            }
            backoff.wait().await;
        }
    }
    Ok(())
}

/// Sends one redrive for each candidate that still needs one.
async fn attempt(
    cluster: &Cluster,
    operator: &KeySet,
    mut open: Vec<&mut Candidate>,
    began: Instant,
) -> Result<(), Failure> {
    let keys: Vec<_> = open.iter().map(|candidate| candidate.row_key()).collect();
    let rows = cluster
        .read(async |mut client| read_rows(&mut client, &keys).await)
        .await?;
    for (candidate, tried) in open.iter_mut().zip(rows) {
        candidate.attempts = tried.attempts;
        candidate.outcome = result_before_attempt(&tried);
    }
    open.retain(|candidate| matches!(candidate.outcome, RedriveResult::Ready));

    let without_gap = open.iter().filter(|candidate| candidate.gap.is_err());
    let ids = without_gap.map(|candidate| candidate.event.id()).collect();
    let rejections = fetch_rejections(cluster, ids).await;

    // All redrives are signed first. A burst fills few blocks, and each block costs every node
    // signatures and syncs.
    let (mut sent, mut items) = (Vec::new(), Vec::new());
    for candidate in open {
        let rejection = rejections.get(&candidate.event.id());
        match sign(cluster.chain, operator, candidate, rejection) {
            Ok(item) => {
                sent.push(candidate);
                items.push(item);
            }
            Err(result) => candidate.outcome = result,
        }
    }
    if items.is_empty() {
        return Ok(());
    }

    let keys: Vec<_> = sent.iter().map(|candidate| candidate.row_key()).collect();
    let results = submit_all(cluster, &items, &keys, began).await;
    for (candidate, result) in sent.into_iter().zip(results) {
        candidate.outcome = result;
    }
    Ok(())
}

/// Submits redrives, whose rows have these keys, and returns their results.
async fn submit_all(
    cluster: &Cluster,
    items: &[Item],
    keys: &[Vec<u8>],
    began: Instant,
) -> Vec<RedriveResult> {
    let agreed = cluster.submit_by(|client| vote(client, items, keys));
    let mut results = match timeout(GROUP_TIMEOUT.saturating_sub(began.elapsed()), agreed).await {
        Ok(Delivery::Decided(results)) => results,
        Ok(Delivery::Refused(refusal)) => {
            let failure = ClientError::refused("the cluster", refusal).into();
            vec![RedriveResult::Failed(failure); items.len()]
        }
        Ok(Delivery::Busy) | Err(_) => items.iter().map(undecided).collect(),
    };

    // A node may have hidden a success, or its reply may have been lost.
    if !results.iter().all(is_applied)
        && let Ok(rows) = cluster
            .read_newest(async |mut client| read_rows(&mut client, keys).await)
            .await
    {
        mark_applied(&mut results, &rows);
    }
    results
}

/// Submits redrives to one node. Only a success has a proof, so any other result needs a second
/// node.
async fn vote(
    mut client: Client,
    items: &[Item],
    keys: &[Vec<u8>],
) -> Result<Vote<Vec<RedriveResult>>, ClientError> {
    let submissions = stream::iter(items).map(|item| client.submit(item));
    let submissions: Vec<_> = submissions.buffered(CALLS_MAX).collect().await;

    // A node decides the items of one key in their order. After the last redrives, the rows
    // therefore show most outcomes, without a call for each.
    let last = submissions.iter().flatten().copied().rev().take(CALLS_MAX);
    client.outcomes(last, OUTCOME_WAIT).await;
    let mut results = vec![RedriveResult::Ready; items.len()];
    mark_applied(
        &mut results,
        &read_rows::<ClientError>(&mut client, keys).await?,
    );

    let unexplained = results
        .iter()
        .zip(&submissions)
        .filter(|(result, _)| !is_applied(result));
    let ids = unexplained.filter_map(|(_, submission)| submission.clone().ok());
    let outcomes = client.outcomes(ids, OUTCOME_WAIT).await;
    for (result, submission) in results.iter_mut().zip(submissions) {
        if is_applied(result) {
            continue;
        }
        *result = match submission {
            Ok(id) => reported_result(&client, id, outcomes.get(&id))?,
            Err(error) if error.refusal_code().is_some_and(is_permanent) => {
                RedriveResult::Failed(error.into())
            }
            Err(error) => return Err(error),
        };
    }

    // Success counts only if a row proves it. A node could otherwise drop a redrive and call it
    // applied, and the event would never take effect.
    if outcomes
        .values()
        .flatten()
        .any(|outcome| claims_success(outcome.code()))
    {
        let rows = read_rows::<ClientError>(&mut client, keys).await?;
        for (result, tried) in results.iter().zip(&rows) {
            if matches!(result, RedriveResult::Decided(code) if claims_success(Some(*code)))
                && tried.applied == 0
            {
                return Err(
                    client.mismatch("the state lacks a redrive that the node reports as applied")
                );
            }
        }
        mark_applied(&mut results, &rows);
    }

    Ok(if results.iter().all(is_applied) {
        Vote::proven(results)
    } else {
        let codes = results.iter().map(RedriveResult::code).collect();
        Vote::reported_with(results, codes)
    })
}

const fn claims_success(code: Option<Code>) -> bool {
    matches!(code, Some(Code::RedriveApplied | Code::RedriveRepeated))
}

const fn is_applied(result: &RedriveResult) -> bool {
    matches!(result, RedriveResult::Decided(Code::RedriveApplied))
}

fn mark_applied(results: &mut [RedriveResult], rows: &[Redriven]) {
    for (result, tried) in results.iter_mut().zip(rows) {
        if tried.applied != 0 {
            *result = RedriveResult::Decided(Code::RedriveApplied);
        }
    }
}

fn undecided(item: &Item) -> RedriveResult {
    RedriveResult::Failed(match item.identity() {
        Ok(id) => unknown_outcome(id, "no node has reported its outcome in time"),
        Err(refusal) => Failure::failed_check("the redrive is invalid", refusal),
    })
}

/// Decides from the row of earlier attempts whether another redrive is needed and possible.
fn result_before_attempt(tried: &Redriven) -> RedriveResult {
    if tried.applied != 0 {
        RedriveResult::NotNeeded
    } else if tried.attempts < ATTEMPTS_MAX {
        RedriveResult::Ready
    } else {
        let why =
            format!("all {ATTEMPTS_MAX} attempts are used: sign the event again with a new seq");
        RedriveResult::Impossible(why)
    }
}

/// Converts what a node reports about the redrive `id`, which is not verified.
fn reported_result(
    client: &Client,
    id: ItemId,
    reply: Option<&Result<Outcome, ClientError>>,
) -> Result<RedriveResult, ClientError> {
    let Some(reply) = reply else {
        let node = client.name().to_owned();
        let cause = "has no outcome yet".to_owned();
        return Err(ClientError::Undecided { node, id, cause });
    };
    let outcome = reply.clone()?;
    Ok(match outcome.code() {
        Some(code) => RedriveResult::Decided(code),
        None => RedriveResult::Impossible(format!(
            "the redrive ended with the unknown outcome {outcome}"
        )),
    })
}

/// Reads the rows of earlier attempts. A missing row is proven absent.
async fn read_rows<E: From<ClientError>>(
    client: &mut Client,
    keys: &[Vec<u8>],
) -> Result<Vec<Redriven>, E> {
    let mut rows = Vec::new();
    for keys in keys.chunks(KEYS_MAX) {
        let (_, values) = client.values(keys.to_vec()).await?;
        for key in keys {
            rows.push(match values.get(key) {
                Some(value) => {
                    read_row(value).map_err(|_| client.mismatch("a row does not decode"))?
                }
                None => Redriven::default(),
            });
        }
    }
    Ok(rows)
}

/// Signs the redrive of a candidate, or returns the result of a candidate that cannot have one.
fn sign(
    chain: ChainId,
    operator: &KeySet,
    candidate: &Candidate,
    rejection: Option<&Result<Rejection, Failure>>,
) -> Result<Item, RedriveResult> {
    let (origin, proof) = match (&candidate.gap, rejection) {
        (Ok(gap), _) => (candidate.event.encode(), Proof::Gap(gap.clone())),
        (Err(_), Some(Ok(rejection))) => {
            // A dead letter may have a forged code and forged signatures. Its code must therefore
            // match the block's, and the event is taken from the block.
            let code = Code::from_number(rejection.outcome).map_or("another code", Code::name);
            if code != candidate.code {
                let why = format!(
                    "a block rejected the event with {code}, not with the dead letter's code"
                );
                return Err(RedriveResult::Impossible(why));
            }
            (
                rejection.event.clone(),
                Proof::Rejection(rejection.proof.clone()),
            )
        }
        (Err(_), Some(Err(error))) => return Err(RedriveResult::Failed(error.clone())),
        (Err(no_gap), None) => return Err(RedriveResult::Impossible(no_gap.to_string())),
    };

    let kid = operator.key_list().kid();
    let redrive = Redrive {
        chain: chain.0.as_bytes().to_vec(),
        operator: kid.0.as_bytes().to_vec(),
        origin,
        attempt: candidate.attempts,
        migration: candidate.migration.clone(),
        proof: Some(proof),
    };

    let redrive = redrive.encode_to_vec();
    let halves = operator.sign(&redrive_signing_bytes(&redrive));
    let signatures = signature_list(
        kid,
        halves.map_err(|error| RedriveResult::Impossible(error.to_string()))?,
    );
    let item = ItemKind::Redrive.item(
        SignedRedrive {
            redrive,
            signatures,
        }
        .encode_to_vec(),
    );
    item.ok_or_else(|| RedriveResult::Impossible("the redrive exceeds the size limit".into()))
}

/// Returns the code with which the registry denies the event now. The key may have been revoked or
/// amended since the first rejection.
pub async fn denial(cluster: &Cluster, event: &SignedEvent) -> Result<Option<Code>, Failure> {
    let proven_row = cluster
        .row(keys::by_kid(Space::Keys, &event.producer()))
        .await?;
    let Some(row) = proven_row.read::<KeyRow>()? else {
        return Ok(Some(Code::AuthnDenyUnknownKey));
    };
    Ok(match row.at(proven_row.decision.height) {
        None => Some(Code::AuthnDenyRevoked),
        Some(terms) if !terms.allows(&event.event().r#type) => Some(Code::AuthzDenyType),
        Some(_) => None,
    })
}

/// Encodes a Merkle path for a protobuf message.
fn steps(path: &[Digest]) -> Vec<Vec<u8>> {
    path.iter().map(|step| step.as_bytes().to_vec()).collect()
}
