//! A producer in this process: fills in what is its own in an event, numbers and signs it.

use cybermesh_keys::{KeySet, SignError, Signer as _};
use cybermesh_proto::event::{Demand, SignedEvent, event_signing_bytes};
use cybermesh_proto::hash::sha256;
use cybermesh_proto::keys::Algorithm;
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_proto::message::signature_list;
use prost::Message as _;

// A command that numbers events itself writes to a stream of its own. On a shared stream it would use up the next numbers
// of a detector or gateway with the same key, and their events would be rejected.

/// The stream of `cybermesh bench`.
pub(crate) const BENCH_STREAM: u32 = u32::MAX;
/// The stream of `cybermesh rule` and `cybermesh event judge`.
pub(crate) const OPERATOR_STREAM: u32 = u32::MAX - 1;
/// The stream of the demo.
pub(crate) const DEMO_STREAM: u32 = u32::MAX - 2;

/// With which keys a producer signs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub enum SignatureMode {
    /// Ed25519 alone, for producers that owe no more.
    Ed25519,
    /// Ed25519 and ML-DSA.
    Hybrid,
}

impl SignatureMode {
    /// What is owed by a producer who signs like this.
    #[must_use]
    pub const fn demand(self) -> Demand {
        match self {
            Self::Ed25519 => Demand::Ed25519,
            Self::Hybrid => Demand::WholeBundle,
        }
    }
}

/// A registered producer with its one stream.
pub struct Producer {
    /// Its keys.
    pub keys: KeySet,
    /// The network that its events name.
    pub network: String,
    /// The tenant it speaks for.
    pub tenant: String,
    /// The next number of the stream that its events name.
    pub seq: u64,
    /// What it signs with.
    pub signature_mode: SignatureMode,
}

impl Producer {
    /// A producer that has said nothing yet.
    #[must_use]
    pub fn new(keys: KeySet, network: &str, tenant: &str) -> Self {
        Self {
            keys,
            network: network.to_owned(),
            tenant: tenant.to_owned(),
            seq: 1,
            signature_mode: SignatureMode::Hybrid,
        }
    }

    /// The bytes of this event as sent: with network, tenant, producer, number and content hash of its own, and signed.
    pub fn sign(&mut self, event: Event) -> Result<Vec<u8>, SignError> {
        let kid = self.keys.bundle().kid();
        let event = Event {
            schema_version: 1,
            network: self.network.clone(),
            tenant: self.tenant.clone(),
            producer: kid.0.as_bytes().to_vec(),
            seq: self.seq,
            content_sha256: sha256(&[&event.payload]).as_bytes().to_vec(),
            ..event
        };
        self.seq = self.seq.saturating_add(1);
        let bytes = event.encode_to_vec();
        let message = event_signing_bytes(&bytes);
        let halves = match self.signature_mode {
            SignatureMode::Hybrid => self.keys.sign(&message)?,
            SignatureMode::Ed25519 => {
                vec![(Algorithm::Ed25519, self.keys.sign_half(Algorithm::Ed25519, &message)?)]
            }
        };
        Ok(SignedEvent::assemble(bytes, signature_list(kid, halves)))
    }
}
