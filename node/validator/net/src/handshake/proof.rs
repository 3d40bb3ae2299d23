//! The proof that the owner of a network key also owns its validator keys, on this chain.
//!
//! TLS proves only the network keys, and libp2p has no post-quantum network keys. An attacker who
//! breaks a network key must not become a validator. The exchange has three rounds. In each round
//! both sides write and then read, so neither side closes the connection with unread data:
//!
//! ```text
//! greeting   version u8 = 1 ‖ chain 32 ‖ oldest protocol u32 ‖ newest protocol u32 ‖ build 32
//! proof      code u16 ‖ length u16 ‖ signature       code 0: continue; any other: refused, length 0
//! result     code u16                                code 0: accepted
//! ```
//!
//! Numbers are big-endian. The signature is the hybrid signature of a validator, Ed25519 AND
//! ML-DSA-65, over `PAE("cybermesh/hello/v1", side ‖ chain ‖ signer's network key ‖ verifier's
//! network key ‖
//! channel)`. The byte `side` is 1 for the dialer and 2 for the listener. `channel` is the 32-byte `tls-exporter`
//! binding of RFC 9266.
//!
//! A proof is therefore invalid on another chain, for another peer, on another connection, and when
//! reflected to its signer. A man in the middle with both network keys has two different channels,
//! so a relayed proof fails on both sides.

use cybermesh_keys::{Fast, Signer, validator_signature};
use cybermesh_proto::domain::Domain;
use cybermesh_proto::keys::{MlDsa, Scheme, SignatureCheck as _};
use cybermesh_proto::pae::pae;
use cybermesh_proto::protocol::Supported;
use cybermesh_proto::wire::Fixed;
use cybermesh_proto::{ChainId, Code, Digest};

use crate::{BuildInfo, Member};

/// The version of the handshake format.
const VERSION: u8 = 1;
/// The length of a greeting. The name of the build fills its last 32 bytes, padded with zeros.
pub(super) const GREETING_BYTES: usize = 73;
/// The length of a hybrid signature. A longer signature is refused before it is read.
pub(super) const SIGNATURE_MAX: usize = Scheme::Hybrid.signature_bytes();
/// The length of an Ed25519 signature.
const ED25519: usize = Scheme::Ed25519.signature_bytes();

/// One of the two sides of a connection.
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

/// Encodes the first message of each side.
pub(super) fn greeting(chain: ChainId, BuildInfo { build, supported }: &BuildInfo) -> Vec<u8> {
    let min = supported.min.to_be_bytes();
    let max = supported.max.to_be_bytes();
    let parts: [&[u8]; 5] = [&[VERSION], chain.0.as_bytes(), &min, &max, build.as_bytes()];
    let mut bytes = parts.concat();
    bytes.resize(GREETING_BYTES, 0);
    bytes
}

/// Returns the chain and the build info that a greeting names, or `None` if the greeting has
/// another version.
pub(super) fn parse_greeting(bytes: &[u8; GREETING_BYTES]) -> Option<(ChainId, BuildInfo)> {
    let (chain, rest) = bytes.strip_prefix(&[VERSION])?.split_first_chunk()?;
    let (min, rest) = rest.split_first_chunk()?;
    let (max, build) = rest.split_first_chunk()?;
    let supported = Supported {
        min: u32::from_be_bytes(*min),
        max: u32::from_be_bytes(*max),
    };
    // The name reaches terminals, so it keeps only printable characters.
    let build = build
        .iter()
        .filter(|byte| byte.is_ascii_graphic())
        .map(|byte| char::from(*byte))
        .collect();
    Some((ChainId(Digest::new(*chain)), BuildInfo { build, supported }))
}

/// The statement that one side signs and the other side verifies.
#[derive(Clone, Copy, Debug)]
pub(super) struct HandshakeStatement {
    pub side: Side,
    pub chain: ChainId,
    /// The network key of the signing side.
    pub signer: Fixed<32>,
    /// The network key of the verifying side.
    pub verifier: Fixed<32>,
    /// The TLS channel binding of this connection.
    pub channel: [u8; 32],
}

impl HandshakeStatement {
    fn signed_bytes(&self) -> Vec<u8> {
        let parts: [&[u8]; 5] = [
            &[self.side as u8],
            self.chain.0.as_bytes(),
            &self.signer.0,
            &self.verifier.0,
            &self.channel,
        ];
        pae(Domain::HANDSHAKE, &parts.concat())
    }

    /// Signs the statement, and may block. The result is empty if the signer lacks a validator key,
    /// as an observer may.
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

    /// Verifies both halves of the signature with the keys of `member`.
    pub(super) fn verify(&self, member: &Member, signature: &[u8]) -> Result<(), Code> {
        let message = self.signed_bytes();
        let (ed25519, ml_dsa) = signature
            .split_first_chunk::<ED25519>()
            .ok_or(Code::PeerHandshake)?;
        let both = Fast.ed25519_strict(&member.ed25519.0, &message, ed25519)
            && Fast.ml_dsa(MlDsa::L65, &member.ml_dsa_65.0, &message, ml_dsa);
        if both {
            Ok(())
        } else {
            Err(Code::PeerHandshake)
        }
    }
}

#[cfg(test)]
mod tests {
    use cybermesh_keys::KeySet;

    use super::*;

    fn keys(seed: u8) -> (KeySet, Member) {
        let keys = cybermesh_fixtures::keys::validator_keys(seed);
        let member = Member::from(&keys.validator("validator").unwrap());
        (keys, member)
    }

    #[test]
    fn greeting_names_a_short_printable_build_and_is_refused_in_another_version() {
        let chain = ChainId(Digest::new([7; 32]));
        let build_info = |build| BuildInfo {
            build,
            supported: Supported { min: 1, max: 3 },
        };
        let hostile = build_info(format!("\x1b\n{}", "x".repeat(40)));
        let mut bytes: [u8; GREETING_BYTES] = greeting(chain, &hostile).try_into().unwrap();
        assert_eq!(
            parse_greeting(&bytes),
            Some((chain, build_info("x".repeat(30))))
        );
        bytes[0] = VERSION - 1;
        assert_eq!(parse_greeting(&bytes), None);
    }

    /// Nodes of two releases shake hands during an upgrade, so these bytes never change.
    #[test]
    fn greeting_and_statement_have_their_frozen_bytes() {
        let chain = ChainId(Digest::new([b'c'; 32]));
        let build_info = BuildInfo {
            build: "0.1.0".to_owned(),
            supported: Supported { min: 2, max: 3 },
        };
        let expected: [&[u8]; 4] = [b"\x01", &[b'c'; 32], b"\0\0\0\x02\0\0\0\x030.1.0", &[0; 27]];
        assert_eq!(greeting(chain, &build_info), expected.concat());

        let statement = HandshakeStatement {
            side: Side::Listener,
            chain,
            signer: Fixed([b's'; 32]),
            verifier: Fixed([b'v'; 32]),
            channel: [b't'; 32],
        };
        let expected: [&[u8]; 5] = [
            b"DSSEv1 18 cybermesh/hello/v1 129 \x02",
            &[b'c'; 32],
            &[b's'; 32],
            &[b'v'; 32],
            &[b't'; 32],
        ];
        assert_eq!(statement.signed_bytes(), expected.concat());
    }

    #[test]
    fn proof_is_bound_to_side_chain_peers_channel_and_both_keys() {
        let ((keys, member), (_, other)) = (keys(1), keys(2));
        let chain = ChainId(Digest::new([1; 32]));
        let (signer, verifier) = (member.network, other.network);
        let claim = HandshakeStatement {
            side: Side::Dialer,
            chain,
            signer,
            verifier,
            channel: [1; 32],
        };
        let proof = claim.sign(&keys);
        assert_eq!(claim.verify(&member, &proof), Ok(()));

        let elsewhere = [
            HandshakeStatement {
                side: Side::Listener,
                ..claim
            },
            HandshakeStatement {
                chain: ChainId(Digest::new([2; 32])),
                ..claim
            },
            HandshakeStatement {
                signer: verifier,
                ..claim
            },
            HandshakeStatement {
                verifier: signer,
                ..claim
            },
            HandshakeStatement {
                channel: [2; 32],
                ..claim
            },
        ];
        for claim in elsewhere {
            assert_eq!(
                claim.verify(&member, &proof),
                Err(Code::PeerHandshake),
                "{claim:?}"
            );
        }
        let one_key = [
            Member {
                ed25519: other.ed25519,
                ..member.clone()
            },
            Member {
                ml_dsa_65: other.ml_dsa_65,
                ..member
            },
        ];
        for member in one_key {
            assert_eq!(claim.verify(&member, &proof), Err(Code::PeerHandshake));
        }
    }
}
