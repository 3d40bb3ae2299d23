//! Turns verified heights and dead letters into the records that a sink receives.

use std::collections::BTreeSet;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use cybermesh_answers::pb;
use cybermesh_client::ProvenHeight;
use cybermesh_proto::Digest;
use cybermesh_proto::consensus::Decision;
use cybermesh_proto::merkle::BlockTree;
use cybermesh_proto::message::outbox_leaf_hash;
use cybermesh_proto::message::pb::control::v1::{ControlRecord, Leaf};
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_service::Failure;
use cybermesh_service::time::now_ms;
use cybermesh_stores::dead_file::DeadLetter;
use prost::Message as _;
use serde_json::Value;

use crate::attack::Attacks;
use crate::route::{Route, Routed, SkipReason};
use crate::sink::{Record, RecordId, SinkResult, unavailable};

/// An outbound record within its height.
#[derive(Clone)]
pub(crate) struct RecordOrigin<'a> {
    pub(crate) decision: &'a Decision,
    pub(crate) index: u32,
    pub(crate) leaf: &'a Leaf,
    /// The path to the outbox root, if the sink sends proofs.
    pub(crate) path: Option<Vec<Digest>>,
    /// The findings of the height, if the record becomes JSON.
    pub(crate) attacks: Option<Arc<Attacks<'a>>>,
}

impl RecordOrigin<'_> {
    pub(crate) const fn id(&self) -> RecordId {
        RecordId {
            height: self.decision.height,
            index: self.index,
        }
    }

    /// Encodes the record with its proof, if the origin has a path.
    pub(crate) fn proven(&self) -> Option<Vec<u8>> {
        let path = self
            .path
            .as_ref()?
            .iter()
            .map(|step| step.as_bytes().to_vec())
            .collect();
        let height = self.decision.height.get();
        let record = ControlRecord {
            leaf: Some(self.leaf.clone()),
            height,
            index: self.index.into(),
            path,
        };
        Some(record.encode_to_vec())
    }

    fn json(&self) -> Value {
        let Decision {
            height, time_us, ..
        } = self.decision;
        let record = pb::Record::new(*height, time_us.ms(), self.index, self.leaf);
        let mut json = record.to_json();
        if let Some(attack) = self
            .attacks
            .as_ref()
            .and_then(|attacks| attacks.behind(&record))
        {
            json["attack"] = attack;
        }
        if let Some(proven) = self.proven() {
            json["record"] = STANDARD.encode(proven).into();
        }
        json
    }

    /// Returns the form in which a record outlasts its height, and from which [`render_again`]
    /// makes an envelope.
    pub(crate) fn dead_letter(&self, to: String, reason: String) -> DeadLetter {
        let encrypted =
            encrypted_event(&self.leaf.event).map(|_| STANDARD.encode(&self.leaf.event));
        DeadLetter {
            id: self.id().to_string(),
            time_ms: now_ms(),
            place: to,
            reason,
            key: STANDARD.encode(&self.leaf.key),
            binary: encrypted.unwrap_or_default(),
            record: self.json().to_string(),
            ..DeadLetter::default()
        }
    }
}

fn encrypted_event(bytes: &[u8]) -> Option<Event> {
    Event::decode(bytes)
        .ok()
        .filter(|event| event.encryption.is_some())
}

/// A record that becomes a dead letter, with its destination and the reason.
pub(crate) struct Undelivered<'a> {
    pub(crate) origin: RecordOrigin<'a>,
    pub(crate) to: String,
    pub(crate) reason: String,
}

/// The records of one attempt.
#[derive(Default)]
pub(crate) struct Rendered<'a> {
    pub(crate) records: Vec<Record>,
    /// The origin of each record.
    pub(crate) origins: Vec<RecordOrigin<'a>>,
    /// The records that do not fit the envelope.
    pub(crate) unfit: Vec<Undelivered<'a>>,
}

impl<'a> Rendered<'a> {
    /// Returns the refusal of the record at an index.
    pub(crate) fn refusal(&self, index: usize, reason: &str) -> Option<Undelivered<'a>> {
        let origin = self.origins.get(index)?.clone();
        Some(Undelivered {
            origin,
            to: self.records.get(index)?.to.clone(),
            reason: reason.to_owned(),
        })
    }
}

/// Routes the records of some heights, except those in `left_out`. Fails if the store of persons
/// does not answer.
pub(crate) fn render<'a>(
    route: &Route,
    heights: &'a [ProvenHeight],
    left_out: &BTreeSet<RecordId>,
) -> SinkResult<Rendered<'a>> {
    let mut rendered = Rendered::default();
    let mut names = route.decryptor.names();

    for ProvenHeight {
        decision, leaves, ..
    } in heights
    {
        let tree = if route.proof {
            outbox_tree(leaves)
        } else {
            None
        };
        let attacks = Arc::new(Attacks::new(leaves));
        for (index, leaf) in (0_u32..).zip(leaves) {
            let id = RecordId {
                height: decision.height,
                index,
            };
            if !route.has_topic(&leaf.topic) || left_out.contains(&id) {
                continue;
            }
            let path = tree.as_ref().and_then(|tree| tree.path(index as usize));
            let origin = RecordOrigin {
                decision,
                index,
                leaf,
                path,
                attacks: Some(Arc::clone(&attacks)),
            };
            let encrypted = if route.decryptor.is_active() {
                encrypted_event(&leaf.event)
            } else {
                None
            };
            let routed = route.open_and_apply(origin.json(), encrypted, &mut names, now_ms());
            match routed.map_err(unavailable)? {
                Routed::Deliver { to, body } => {
                    let id = id.to_string();
                    let body = body.to_string();
                    rendered.records.push(Record {
                        id,
                        to,
                        key: leaf.key.clone(),
                        body,
                        traceparent: None,
                    });
                    rendered.origins.push(origin);
                }
                Routed::DeadLetter { to, reason } => {
                    rendered.unfit.push(Undelivered { origin, to, reason })
                }
                Routed::Skip(_) => {}
            }
        }
    }
    Ok(rendered)
}

/// The source has hashed the same leaves to verify their height, so the tree exists.
pub(crate) fn outbox_tree(leaves: &[Leaf]) -> Option<BlockTree> {
    let hashes: Vec<_> = leaves
        .iter()
        .map(outbox_leaf_hash)
        .collect::<Result<_, _>>()
        .ok()?;
    Some(BlockTree::of_hashes(&hashes))
}

/// The reason why a dead letter cannot be sent again.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ResendError {
    #[error("the line's `key` is not base64")]
    Key,
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Decryption(#[from] Failure),
    /// The record would become a dead letter again, for this reason.
    #[error("{0}")]
    Unfit(String),
    #[error("the settings now skip the record: {0}")]
    Skipped(SkipReason),
}

/// Routes a kept record by the current settings and at the current time, or returns the reason
/// against sending it.
pub(crate) fn render_again(route: &Route, dead_letter: &DeadLetter) -> Result<Record, ResendError> {
    let key = STANDARD
        .decode(&dead_letter.key)
        .map_err(|_| ResendError::Key)?;
    let record = serde_json::from_str(&dead_letter.record)?;
    let encrypted = STANDARD
        .decode(&dead_letter.binary)
        .ok()
        .and_then(|bytes| encrypted_event(&bytes));
    let routed = route.open_and_apply(record, encrypted, &mut route.decryptor.names(), now_ms());
    match routed? {
        Routed::Deliver { to, body } => Ok(Record {
            id: dead_letter.id.clone(),
            to,
            key,
            body: body.to_string(),
            traceparent: None,
        }),
        Routed::DeadLetter { reason, .. } => Err(ResendError::Unfit(reason)),
        Routed::Skip(reason) => Err(ResendError::Skipped(reason)),
    }
}
