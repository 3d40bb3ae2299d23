//! The hello: both sides of a connection prove that their validator keys belong to their network keys, on this chain.
//!
//! TLS has proven the network keys; libp2p's have no post-quantum form, so whoever breaks one must not become a validator. Three
//! turns, each written by both sides at once and read by both, so that nobody closes on what the other still has to read:
//!
//! ```text
//! greeting   version u8 = 2 ‖ chain 32
//! proof      code u16 ‖ length u16 ‖ signature       code 0: go on; another one: refused, length 0
//! verdict    code u16                                code 0: welcome
//! ```
//!
//! Numbers are big-endian. The signature is the hybrid one of a validator, Ed25519 AND ML-DSA-65, over
//! `PAE("cybermesh/hello/v1", place ‖ chain ‖ signer's network key ‖ checker's network key ‖ channel)`, place u8 = 1 for the side
//! that dialled and 2 for the other, channel the 32 bytes that TLS exports to its two ends alone (RFC 9266, `tls-exporter`). It is
//! worthless on another chain, to another peer, on another connection, and sent back to its maker; and whoever sits in the middle
//! with both network keys has two channels, so that what he passes on holds on neither.

use cybermesh_keys::{Fast, Signer, validator_signature};
use cybermesh_proto::domain::Domain;
use cybermesh_proto::keys::{MlDsa, Scheme, SignatureCheck as _};
use cybermesh_proto::pae::pae;
use cybermesh_proto::wire::Fixed;
use cybermesh_proto::{ChainId, Code, Digest};

use crate::Member;

/// Changes when a hello changes.
const VERSION: u8 = 2;
/// Bytes of a greeting.
pub(super) const GREETING_BYTES: usize = 33;
/// Bytes of a hybrid signature; a longer one is not read.
pub(super) const SIGNATURE_MAX: usize = Scheme::Hybrid.signature_bytes();
/// Bytes of an Ed25519 signature.
const ED25519: usize = Scheme::Ed25519.signature_bytes();

/// Which side of a connection somebody is on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Side {
    Dialer = 1,
    Listener = 2,
}

impl Side {
    pub(super) const fn other(self) -> Self {
        match self {
            Self::Dialer => Self::Listener,
            Self::Listener => Self::Dialer,
        }
    }
}

/// What each side says first.
pub(super) fn greeting(chain: ChainId) -> Vec<u8> {
    [&[VERSION], chain.0.as_bytes().as_slice()].concat()
}

/// The chain that a greeting names; `None`: of another version.
pub(super) fn parse_greeting(bytes: &[u8; GREETING_BYTES]) -> Option<ChainId> {
    let (version, chain) = bytes.split_first()?;
    (*version == VERSION).then_some(ChainId(Digest::new(chain.try_into().ok()?)))
}

/// One side of a hello, as the other checks it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Claim {
    pub side: Side,
    pub chain: ChainId,
    /// Network key of the one who proves.
    pub signer: Fixed<32>,
    /// Network key of the one it is proven to.
    pub verifier: Fixed<32>,
    /// What TLS exports to the two ends of this connection.
    pub channel: [u8; 32],
}

impl Claim {
    fn signed_bytes(&self) -> Vec<u8> {
        let parts: [&[u8]; 5] =
            [&[self.side as u8], self.chain.0.as_bytes(), &self.signer.0, &self.verifier.0, &self.channel];
        pae(Domain::HELLO, &parts.concat())
    }

    /// Signs; empty when the signer has not both keys of a validator, as an observer's. May block.
    pub(super) fn sign(&self, signer: &dyn Signer) -> Vec<u8> {
        let halves = signer.sign(&self.signed_bytes());
        let signature = halves.and_then(|halves| validator_signature(&halves, Scheme::Hybrid));
        match signature {
            Ok(signature) => signature.0.as_slice().to_vec(),
            Err(error) => {
                tracing::debug!(event = "handshake_unsigned", %error);
                Vec::new()
            }
        }
    }

    /// Whether both halves are by the keys of this member.
    pub(super) fn verify(&self, member: &Member, signature: &[u8]) -> Result<(), Code> {
        let message = self.signed_bytes();
        let (ed25519, ml_dsa) = signature.split_first_chunk::<ED25519>().ok_or(Code::PeerHandshake)?;
        let both = Fast.ed25519_strict(&member.ed25519.0, &message, ed25519)
            && Fast.ml_dsa(MlDsa::L65, &member.ml_dsa_65.0, &message, ml_dsa);
        both.then_some(()).ok_or(Code::PeerHandshake)
    }
}

#[cfg(test)]
mod tests {
    use cybermesh_keys::{KeyRole, KeySet};
    use cybermesh_proto::keys::Algorithm;

    use super::*;

    fn keys(seed: u8) -> (KeySet, Member) {
        let keys = cybermesh_fixtures::keys::validator_keys(seed);
        let member = Member::from(&keys.validator("somebody").unwrap());
        (keys, member)
    }

    #[test]
    fn greeting_of_another_version_is_refused() {
        let chain = ChainId(Digest::new([7; 32]));
        let mut bytes: [u8; GREETING_BYTES] = greeting(chain).try_into().unwrap();
        assert_eq!(parse_greeting(&bytes), Some(chain));
        bytes[0] = VERSION - 1;
        assert_eq!(parse_greeting(&bytes), None);
    }

    #[test]
    fn proof_is_bound_to_side_chain_peers_channel_and_both_keys() {
        let ((keys, member), (_, other)) = (keys(1), keys(2));
        let chain = ChainId(Digest::new([1; 32]));
        let (signer, verifier) = (member.network, other.network);
        let claim = Claim { side: Side::Dialer, chain, signer, verifier, channel: [1; 32] };
        let proof = claim.sign(&keys);
        assert_eq!(claim.verify(&member, &proof), Ok(()));

        let elsewhere = [
            Claim { side: Side::Listener, ..claim },
            Claim { chain: ChainId(Digest::new([2; 32])), ..claim },
            Claim { signer: verifier, ..claim },
            Claim { verifier: signer, ..claim },
            Claim { channel: [2; 32], ..claim },
        ];
        for claim in elsewhere {
            assert_eq!(claim.verify(&member, &proof), Err(Code::PeerHandshake), "{claim:?}");
        }
        let one_key = [
            Member { ed25519: other.ed25519, ..member.clone() },
            Member { ml_dsa_65: other.ml_dsa_65, ..member },
        ];
        for member in one_key {
            assert_eq!(claim.verify(&member, &proof), Err(Code::PeerHandshake));
        }
    }
}
