//! Attests results that nobody came to: another one to half of the others, or to all of them. Attacks R11 and
//! the certificates of decisions.

use std::rc::Rc;

use cybermesh_proto::DecisionHash;
use cybermesh_proto::agree::{Attestation, AttestationStatement};
use cybermesh_proto::hash::sha256;

use super::toolkit::packed;
use super::{Behaviour, Context, Outgoing};
use crate::net::{Kind, Packet};

/// The behaviour.
#[derive(Default)]
pub struct AttestationLiar;

impl Behaviour for AttestationLiar {
    fn outbound(&mut self, site: &mut Context<'_>, to: u32, packet: &Rc<Packet>) -> Outgoing {
        if packet.kind != Kind::Attestation {
            return Outgoing::Pass;
        }
        let Some(honest) = packet.decode::<Attestation>() else { return Outgoing::Pass };
        let said = honest.statement;
        let height = said.height.get();
        let told = match site.common(height).below(4) {
            0 => false,
            1 => true,
            _ => site.common(height << 8 | u64::from(to)).chance(0.5),
        };
        if !told {
            return Outgoing::Pass;
        }
        let decision = DecisionHash(sha256(&[b"another result", said.decision.0.as_bytes()]));
        match site.sign(AttestationStatement { decision, ..said }) {
            Some(lie) => {
                site.inject("wrong-attestation");
                Outgoing::Replace(packed(Kind::Attestation, &lie))
            }
            None => Outgoing::Pass,
        }
    }
}
