//! Tells what a record on `ai.*` contains: a producer's bundle, or a motion of the administrators.

use std::sync::Arc;

use cybermesh_kafka::source::{Record, bundle_bytes};
use cybermesh_proto::event::Bundle;
use cybermesh_proto::event_type::is_unnumbered;
use cybermesh_proto::message::SignedGovernance;
use cybermesh_proto::{ChainId, Code, Digest, Refusal};

/// The only topic that carries motions.
const POLICY_TOPIC: &str = "ai.policy.v1";

/// The content of a record. No signature is verified yet.
pub(crate) enum Content {
    Bundle(Arc<Bundle>),
    Motion(Box<Motion>),
}

/// A signed change of the administrators.
pub(crate) struct Motion {
    pub(crate) bytes: Vec<u8>,
    pub(crate) signed: SignedGovernance,
}

impl Content {
    /// Decodes a record of this topic. Both encodings are strict, so no bytes are a bundle and a
    /// motion.
    pub(crate) fn of(topic: &str, record: &Record, chain: ChainId) -> Result<Self, Refusal> {
        let bytes = bundle_bytes(record)?;
        let bundle = match Bundle::decode(bytes.to_vec()) {
            Ok(bundle) => bundle,
            Err(refusal) => {
                let signed = SignedGovernance::decode_proposed(&bytes).map_err(|_| refusal)?;
                return Self::motion(
                    topic,
                    Motion {
                        bytes: bytes.into_owned(),
                        signed,
                    },
                    chain,
                );
            }
        };

        // The events of agents use no number, so nothing could prove them.
        if bundle
            .events()
            .iter()
            .any(|signed| is_unnumbered(&signed.event().r#type))
        {
            let note =
                "the events of agents and the reports of sources go to a node, and not to Kafka";
            return Err(Refusal::new(Code::AuthzDenyType, note));
        }
        Ok(Self::Bundle(Arc::new(bundle)))
    }

    fn motion(topic: &str, motion: Motion, chain: ChainId) -> Result<Self, Refusal> {
        if topic != POLICY_TOPIC {
            return Err(Refusal::new(
                Code::AuthzDenyType,
                format!("the record is a motion; send it to {POLICY_TOPIC}"),
            ));
        }
        let named = Digest::from_slice(&motion.signed.transaction().chain).unwrap_or(Digest::ZERO);
        if named != chain.0 {
            return Err(Refusal::new(
                Code::ChainOther,
                format!("the motion names the chain {named}"),
            ));
        }
        if motion.signed.signers().is_empty() {
            let note = "the motion has no signature; administrators add theirs with `cybermesh gov sign --offline`";
            return Err(Refusal::new(Code::GovernanceQuorum, note));
        }
        Ok(Self::Motion(Box::new(motion)))
    }
}
