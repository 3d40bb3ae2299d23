//! The private key of a ticket or of an agent.
//!
//! The key is one random value, from which the Ed25519 key and the ML-DSA-65 key derive. No
//! passphrase protects it, because hosts start unattended.

use std::fmt;

use cybermesh_keys::{KeyError, KeyRole, KeySet, SignError, Signer as _};
use cybermesh_producer::sign_bundle;
use cybermesh_proto::consensus::{Item, ItemKind};
use cybermesh_proto::hash::sha256;
use cybermesh_proto::keys::{Algorithm, KeyList};
use cybermesh_proto::message::pb::event::v1 as pb;
use cybermesh_proto::message::signature_list;
use cybermesh_proto::{Code, Kid, Refusal};
use cybermesh_service::Failure;
use prost::Message as _;
use zeroize::Zeroizing;

/// A hybrid private key.
#[derive(Clone)]
pub struct SecretKey {
    secret: Zeroizing<[u8; 32]>,
    keys: std::sync::Arc<KeySet>,
}

impl SecretKey {
    /// Generates a key from the operating system's randomness.
    pub fn generate() -> Result<Self, KeyError> {
        let mut secret = Zeroizing::new([0; 32]);
        getrandom::fill(secret.as_mut())
            .map_err(|error| KeyError::Randomness(error.to_string()))?;
        Self::derive(secret)
    }

    fn derive(secret: Zeroizing<[u8; 32]>) -> Result<Self, KeyError> {
        let keys = KeySet::from_seeds(KeyRole::Agent, Algorithm::MlDsa65, |index| {
            *sha256(&[
                b"cybermesh agent key 1",
                &(index as u64).to_be_bytes(),
                secret.as_ref(),
            ])
            .as_bytes()
        })?;
        Ok(Self {
            secret,
            keys: keys.into(),
        })
    }

    /// Parses a secret in hexadecimal.
    pub fn from_hex(text: &str) -> Option<Self> {
        let mut secret = Zeroizing::new([0; 32]);
        hex::decode_to_slice(text, secret.as_mut()).ok()?;
        Self::derive(secret).ok()
    }

    pub(crate) fn to_hex(&self) -> Zeroizing<String> {
        Zeroizing::new(hex::encode(self.secret.as_ref()))
    }

    /// Returns the secret of the agent's host key, from which the agent's own cannot be found.
    pub(crate) fn host_secret(&self) -> String {
        sha256(&[b"cybermesh host secret 1", self.secret.as_ref()]).to_string()
    }

    /// Returns the private keys.
    #[must_use]
    pub const fn keys(&self) -> &std::sync::Arc<KeySet> {
        &self.keys
    }

    /// Returns the public keys.
    #[must_use]
    pub fn key_list(&self) -> &KeyList {
        self.keys.key_list()
    }

    /// Returns the key id.
    #[must_use]
    pub fn kid(&self) -> Kid {
        self.key_list().kid()
    }

    /// Signs a message with both keys.
    pub fn sign(&self, message: &[u8]) -> Result<Vec<pb::Signature>, SignError> {
        Ok(signature_list(self.kid(), self.keys.sign(message)?))
    }

    /// Signs an event as a bundle of one.
    pub fn sign_event(&self, event: &pb::Event) -> Result<Item, Failure> {
        let item = ItemKind::Event.item(sign_bundle(&self.keys, [event.encode_to_vec()])?);
        let too_large =
            || Refusal::new(Code::WireTooLarge, "the event exceeds the size of an item");
        item.ok_or_else(|| Failure::failed_check("the agent's event is invalid", too_large()))
    }
}

impl fmt::Debug for SecretKey {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "SecretKey({})", self.kid())
    }
}
