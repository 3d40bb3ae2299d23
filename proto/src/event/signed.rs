//! The signed event, which is the value of a record on `ai.*`.
//!
//! Decoding checks, in this order: the size and encoding of the wrapper, the presence of a signature, the
//! size and encoding of the event, every field, the payload's hash, and the shape of the signature list.
//! Signatures are verified only after all these checks pass.

use prost::Message as _;

use super::fields::check_fields;
use crate::domain::Domain;
use crate::event_type::is_exempt;
use crate::hash::{sha256, tagged};
use crate::keys::Algorithm;
use crate::limits::{EVENT_BYTES_MAX, MIGRATED_BYTES_MAX, SIGNATURES_MAX, SIGNED_EVENT_OVERHEAD_MAX};
use crate::message::pb::control::v1::Migration;
use crate::message::pb::event::v1 as pb;
use crate::message::{Half, StrictCodes, decode_strict, signature_halves};
use crate::pae::pae;
use crate::refusal::ensure;
use crate::wire::Bytes;
use crate::{Code, Digest, ItemId, Kid, Refusal};

const WRAPPER: StrictCodes =
    StrictCodes { name: "a signed event", too_large: Code::EventTooLarge, malformed: Code::EventMalformed };
const EVENT: StrictCodes =
    StrictCodes { name: "an event", too_large: Code::EventTooLarge, malformed: Code::EventMalformed };

/// A decoded event whose signatures are not verified yet.
#[derive(Clone, PartialEq, Debug)]
pub struct SignedEvent {
    event: pb::Event,
    id: ItemId,
    event_bytes: Bytes,
    pub(super) received: Bytes,
    pub(super) halves: Vec<Half>,
    migrated: Option<Box<Migrated>>,
}

/// The mark of an event whose schema version, labels and payload an operator has replaced.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Migrated {
    /// The service key that signed the new content.
    pub operator: Kid,
    /// The schema version that the producer signed.
    pub from_version: u32,
}

impl SignedEvent {
    /// Decodes a signed event and runs all checks that need no keys.
    pub fn decode(bytes: &[u8]) -> Result<Self, Refusal> {
        Self::decode_shared(Bytes::copy_from_slice(bytes))
    }

    /// Returns the bytes of the shortest signature, which only the readers of the event know.
    #[must_use]
    pub fn signature(&self) -> &[u8] {
        self.halves.iter().map(|half| &*half.bytes).min_by_key(|bytes| bytes.len()).unwrap_or_default()
    }

    /// Decodes like [`Self::decode`], but shares the buffer instead of copying it.
    pub fn decode_shared(received: Bytes) -> Result<Self, Refusal> {
        let signed: pb::SignedEvent =
            decode_strict(received.clone(), EVENT_BYTES_MAX + SIGNED_EVENT_OVERHEAD_MAX, &WRAPPER)?;
        ensure(!signed.signatures.is_empty(), Code::EventUnsigned, || "the event has no signature".into())?;
        let event: pb::Event = decode_strict(signed.event.clone(), EVENT_BYTES_MAX, &EVENT)?;
        check_fields(&event)?;
        let content = sha256(&[&event.payload]);
        let same = event.content_sha256 == content.as_bytes();
        ensure(same, Code::EventContentHash, || "the payload does not match content_sha256".into())?;
        let halves = signature_halves(signed.signatures, SIGNATURES_MAX, Code::AuthnDenySignatureList)?;
        let by_producer = halves.iter().all(|half| half.kid.0.as_bytes() == event.producer.as_slice());
        ensure(by_producer, Code::AuthnDenyOtherKey, || {
            "a signature names a key other than the event's producer".into()
        })?;
        let id = ItemId(tagged(Domain::EVENT_ID, &signed.event));
        Ok(Self { event, id, event_bytes: signed.event, received, halves, migrated: None })
    }

    /// Replaces the content that [`Self::event`] returns. The id and the bytes stay those of the producer.
    pub fn migrate(mut self, operator: Kid, migration: &Migration) -> Result<Self, Refusal> {
        let rule = |holds: bool, note: &'static str| ensure(holds, Code::RedriveMigration, || note.into());
        let event = &mut self.event;
        let is_finding = !is_exempt(&event.r#type) && !event.r#type.starts_with("Evidence.");
        rule(is_finding, "only a finding can be migrated")?;
        rule(event.encryption.is_none(), "the payload is encrypted")?;
        rule(event.custody.is_empty(), "custodians have signed the payload")?;
        rule(migration.schema_version > event.schema_version, "the schema version does not rise")?;
        let bytes = self.received.len().saturating_add(migration.encoded_len());
        rule(bytes <= MIGRATED_BYTES_MAX, "the event and its migration together exceed 96 KiB")?;
        self.migrated = Some(Box::new(Migrated { operator, from_version: event.schema_version }));
        event.schema_version = migration.schema_version;
        event.labels = migration.labels.to_vec();
        event.payload = migration.payload.clone().into();
        event.content_sha256 = sha256(&[&event.payload]).as_bytes().to_vec();
        rule(event.encoded_len() <= EVENT_BYTES_MAX, "the migrated event exceeds 64 KiB")?;
        check_fields(event).map_err(|refusal| {
            Refusal::new(Code::RedriveMigration, format!("the migrated event has invalid {}", refusal.note))
        })?;
        Ok(self)
    }

    /// Returns the mark of a migrated event. A program that shows the event must show the mark too.
    #[must_use]
    pub fn migrated(&self) -> Option<&Migrated> {
        self.migrated.as_deref()
    }

    /// Returns the size of the event that takes effect, which the chain's limit `event_bytes` bounds.
    #[must_use]
    pub fn size(&self) -> usize {
        if self.migrated.is_some() { self.event.encoded_len() } else { self.event_bytes.len() }
    }

    /// Returns the event, which is untrusted until its signatures are verified.
    #[must_use]
    pub fn event(&self) -> &pb::Event {
        &self.event
    }

    /// The signed bytes of the event, as received.
    #[must_use]
    pub fn event_bytes(&self) -> &[u8] {
        &self.event_bytes
    }

    /// The whole record, as received.
    #[must_use]
    pub fn received(&self) -> &[u8] {
        &self.received
    }

    /// Returns the event id, a hash that covers the event bytes but not the signatures.
    #[must_use]
    pub const fn id(&self) -> ItemId {
        self.id
    }

    /// Returns the key id of the claimed producer.
    #[must_use]
    pub fn producer(&self) -> Kid {
        Kid(Digest::from_slice(&self.event.producer).unwrap_or(Digest::ZERO))
    }

    /// Returns the algorithms of the signatures, ascending.
    pub fn algorithms(&self) -> impl Iterator<Item = Algorithm> {
        self.halves.iter().map(|half| half.algorithm)
    }

    /// Decodes and validates bare event bytes. A producer calls this function before signing.
    pub fn decode_unsigned(event_bytes: &[u8]) -> Result<pb::Event, Refusal> {
        let event: pb::Event = decode_strict(event_bytes, EVENT_BYTES_MAX, &EVENT)?;
        check_fields(&event)?;
        let same = event.content_sha256 == sha256(&[&event.payload]).as_bytes();
        ensure(same, Code::EventContentHash, || "the payload does not match content_sha256".into())?;
        Ok(event)
    }

    /// Encodes event bytes and their signatures as a signed event.
    #[must_use]
    pub fn assemble(event_bytes: Vec<u8>, signatures: Vec<pb::Signature>) -> Vec<u8> {
        pb::SignedEvent { event: event_bytes.into(), signatures }.encode_to_vec()
    }
}

/// Returns the bytes that a producer signs.
#[must_use]
pub fn event_signing_bytes(event_bytes: &[u8]) -> Vec<u8> {
    pae(Domain::EVENT, event_bytes)
}
