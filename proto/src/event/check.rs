//! Verifies a producer's signatures over the received event bytes, against the producer's registry entry.

use super::{SignedEvent, event_signing_bytes};
use crate::keys::{Algorithm, KeyBundle, SignatureCheck, Zip215Item};
use crate::refusal::ensure;
use crate::wire::Verified;
use crate::{Code, Refusal};

/// The signatures that a registry entry requires.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, serde::Serialize, serde::Deserialize)]
#[serde(try_from = "u8", into = "u8")]
#[repr(u8)]
pub enum Demand {
    /// Every key of the bundle must sign.
    WholeBundle = 1,
    /// The Ed25519 signature suffices. Any other signature that is present must still be valid.
    Ed25519 = 2,
}

/// The part of a registry entry that verification needs.
#[derive(Clone, Copy, Debug)]
pub struct Signer<'a> {
    /// The public keys.
    pub bundle: &'a KeyBundle,
    /// The required signatures.
    pub demand: Demand,
}

impl SignedEvent {
    /// Checks one event's signatures.
    pub fn verify(
        self,
        signer: Signer<'_>,
        signatures: &dyn SignatureCheck,
    ) -> Result<Verified<Self>, Refusal> {
        let mut outcomes = verify_batch(vec![(self, signer)], signatures);
        let missing = || Err(Refusal::new(Code::AuthnDenySignature, "batch verification returned no result"));
        outcomes.pop().unwrap_or_else(missing)
    }

    fn check_halves(&self, signer: Signer<'_>) -> Result<(), Refusal> {
        ensure(self.migrated().is_none(), Code::AuthnDenySignature, || {
            "the producer has not signed the content of a migrated event".into()
        })?;
        let known = self.producer() == signer.bundle.kid();
        ensure(known, Code::AuthnDenyUnknownKey, || "the keys do not belong to the event's producer".into())?;
        let has = |algorithm| self.halves.iter().any(|half| half.algorithm == algorithm);
        let required = |algorithm| signer.demand == Demand::WholeBundle || algorithm == Algorithm::Ed25519;
        let complete = signer.bundle.keys().iter().all(|key| has(key.algorithm) || !required(key.algorithm));
        ensure(complete, Code::AuthnDenyHalfMissing, || "a required signature is missing".into())?;
        let registered = self.halves.iter().all(|half| signer.bundle.key(half.algorithm).is_some());
        ensure(registered, Code::AuthnDenyAlgorithm, || {
            "a signature uses an algorithm for which no key is registered".into()
        })
    }

    fn zip215_item<'a>(&'a self, signer: Signer<'a>, message: &'a [u8]) -> Option<Zip215Item<'a>> {
        let half = self.halves.iter().find(|half| half.algorithm == Algorithm::Ed25519)?;
        let key = signer.bundle.key(Algorithm::Ed25519)?.try_into().ok()?;
        Some(Zip215Item { key, message, signature: half.bytes.as_ref().try_into().ok()? })
    }

    fn check_post_quantum(
        &self,
        signer: Signer<'_>,
        message: &[u8],
        signatures: &dyn SignatureCheck,
    ) -> Result<(), Refusal> {
        self.halves.iter().try_for_each(|half| {
            let (Some(level), Some(key)) = (half.algorithm.ml_dsa(), signer.bundle.key(half.algorithm))
            else {
                return Ok(());
            };
            let valid = signatures.ml_dsa(level, key, message, &half.bytes);
            ensure(valid, Code::AuthnDenySignature, || {
                format!("the {} signature is invalid", half.algorithm.name()).into()
            })
        })
    }
}

/// Verifies many events. The Ed25519 signatures are verified as one batch, and ML-DSA signatures only for the
/// events that pass.
///
/// Each event gets the same result as from [`SignedEvent::verify`].
pub fn verify_batch(
    events: Vec<(SignedEvent, Signer<'_>)>,
    signatures: &dyn SignatureCheck,
) -> Vec<Result<Verified<SignedEvent>, Refusal>> {
    let messages: Vec<_> = events.iter().map(|(event, _)| event_signing_bytes(event.event_bytes())).collect();
    let shapes: Vec<_> = events.iter().map(|(event, signer)| event.check_halves(*signer)).collect();
    let mut items = Vec::with_capacity(events.len());
    for (((event, signer), message), shape) in events.iter().zip(&messages).zip(&shapes) {
        if shape.is_ok() {
            items.extend(event.zip215_item(*signer, message));
        }
    }
    let mut outcomes = signatures.ed25519_zip215_batch(&items).into_iter();
    let mut results = Vec::with_capacity(events.len());
    for (((event, signer), message), shape) in events.iter().zip(&messages).zip(shapes) {
        results.push(shape.and_then(|()| {
            let item = event.zip215_item(*signer, message);
            let valid = item.is_some() && outcomes.next() == Some(true);
            ensure(valid, Code::AuthnDenySignature, || "the Ed25519 signature is invalid".into())?;
            event.check_post_quantum(*signer, message, signatures)
        }));
    }
    let wrap = |(event, result): (SignedEvent, Result<(), Refusal>)| {
        result.map(|()| {
            let bytes = event.received.clone();
            Verified::new_unchecked(event, bytes)
        })
    };
    events.into_iter().map(|(event, _)| event).zip(results).map(wrap).collect()
}

impl From<Demand> for u8 {
    fn from(demand: Demand) -> Self {
        demand as Self
    }
}

impl TryFrom<u8> for Demand {
    type Error = &'static str;

    fn try_from(number: u8) -> Result<Self, Self::Error> {
        match number {
            1 => Ok(Self::WholeBundle),
            2 => Ok(Self::Ed25519),
            _ => Err("unknown demand"),
        }
    }
}
