//! Attests wrong results to some or all peers. The behaviour attacks R11 and decision certificates.

use std::rc::Rc;

use cybermesh_proto::DecisionHash;
use cybermesh_proto::consensus::{Attestation, AttestationStatement};
use cybermesh_proto::hash::sha256;

use super::toolkit::packet_of;
use super::{Behaviour, Context, Outgoing};
use crate::net::{Kind, Packet};

#[derive(Default)]
pub struct AttestationLiar;

impl Behaviour for AttestationLiar {
    fn outbound(&mut self, context: &mut Context<'_>, to: u32, packet: &Rc<Packet>) -> Outgoing {
        if packet.kind != Kind::Attestation {
            return Outgoing::Pass;
        }
        let Some(honest) = packet.decode::<Attestation>() else { return Outgoing::Pass };
        let statement = honest.statement;
        let height = statement.height.get();
        let targeted = match context.shared_rng(height).below(4) {
            0 => false,
            1 => true,
            _ => context.shared_rng(height << 8 | u64::from(to)).chance(0.5),
        };
        if !targeted {
            return Outgoing::Pass;
        }
        let decision = DecisionHash(sha256(&[b"another result", statement.decision.0.as_bytes()]));
        match context.sign(AttestationStatement { decision, ..statement }) {
            Some(forgery) => {
                context.inject("wrong-attestation");
                Outgoing::Replace(packet_of(Kind::Attestation, &forgery))
            }
            None => Outgoing::Pass,
        }
    }
}
