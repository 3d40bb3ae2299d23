//! An in-process producer that numbers and signs events.

use std::path::Path;

use cybermesh_client::{Client, Cluster, next_seq, tenant_of_key};
use cybermesh_keys::{KeySet, SignError, Signer as _};
use cybermesh_model::rows::ProducerId;
use cybermesh_producer::draft_bundle;
use cybermesh_proto::event::Demand;
use cybermesh_proto::hash::sha256;
use cybermesh_proto::keys::Algorithm;
use cybermesh_proto::message::pb::event::v1::Event;
use cybermesh_proto::message::signature_list;
use cybermesh_service::Failure;
use prost::Message as _;

// A command that numbers events itself writes to a stream of its own. On a shared stream the
// command would use up the next numbers of a detector or gateway with the same key, and their
// events would be rejected.

/// The stream of `cybermesh bench`.
pub const BENCH_STREAM: u32 = u32::MAX;

/// The algorithms with which a producer signs.
#[derive(
    Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum, serde::Serialize, serde::Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum SignatureMode {
    /// Ed25519 only, for producers registered with --ed25519-only.
    Ed25519,
    /// Ed25519 and ML-DSA.
    Hybrid,
}

impl SignatureMode {
    /// Returns the registry requirement that matches this mode.
    #[must_use]
    pub const fn demand(self) -> Demand {
        match self {
            Self::Ed25519 => Demand::Ed25519,
            Self::Hybrid => Demand::AllKeys,
        }
    }
}

/// A registered producer that writes to one stream.
pub struct Producer {
    /// The signing keys.
    pub keys: KeySet,
    /// The network name for the events.
    pub network: String,
    /// The producer's tenant.
    pub tenant: String,
    /// The next sequence number.
    pub seq: u64,
    /// The algorithms to sign with.
    pub signature_mode: SignatureMode,
}

impl Producer {
    /// Creates a producer with hybrid signatures that starts at sequence number 1.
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

    /// Completes and signs an event, and returns its encoded bundle of one.
    pub fn sign(&mut self, event: Event) -> Result<Vec<u8>, SignError> {
        self.sign_bundle([event])
    }

    /// Completes and signs events of one stream, and returns their encoded bundle.
    pub fn sign_bundle(
        &mut self,
        events: impl IntoIterator<Item = Event>,
    ) -> Result<Vec<u8>, SignError> {
        let events = events
            .into_iter()
            .map(|event| self.complete(event).encode_to_vec())
            .collect();
        self.seal(events)
    }

    /// Fills in the network, tenant, producer, sequence number and content hash.
    pub fn complete(&mut self, event: Event) -> Event {
        let seq = self.seq;
        self.seq = seq.saturating_add(1);
        Event {
            schema_version: 1,
            network: self.network.clone(),
            tenant: self.tenant.clone(),
            producer: self.keys.key_list().kid().0.as_bytes().to_vec(),
            seq,
            content_sha256: sha256(&[&event.payload]).as_bytes().to_vec(),
            ..event
        }
    }

    /// Signs encoded events as one bundle.
    pub fn seal(&self, events: Vec<Vec<u8>>) -> Result<Vec<u8>, SignError> {
        let draft = draft_bundle(&self.keys, events);
        let message = draft.signing_bytes();
        let signatures = match self.signature_mode {
            SignatureMode::Hybrid => self.keys.sign(&message)?,
            SignatureMode::Ed25519 => {
                vec![(
                    Algorithm::Ed25519,
                    self.keys.sign_half(Algorithm::Ed25519, &message)?,
                )]
            }
        };
        Ok(draft.assemble(signature_list(self.keys.key_list().kid(), signatures)))
    }
}

/// Builds a producer for the keys from `file`. The tenant and the next sequence number of `stream`
/// come from the chain.
pub async fn registered(
    cluster: &Cluster,
    key_set: KeySet,
    file: &Path,
    stream: u32,
) -> Result<Producer, Failure> {
    let query = async |mut client: Client| {
        let tenant = tenant_of_key(&mut client, &key_set, file).await?;
        let producer = ProducerId {
            tenant: &tenant,
            kid: key_set.key_list().kid(),
        };
        let seq = next_seq(&mut client, producer, stream).await?;
        Ok((client.genesis().network.to_string(), tenant, seq))
    };
    // An older state would show used numbers as free.
    let (network, tenant, seq) = cluster.read_newest(query).await?;
    Ok(Producer {
        seq,
        ..Producer::new(key_set, &network, &tenant)
    })
}
