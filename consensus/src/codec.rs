//! Messages between peers as bytes: what leaves, and what an arrival comes to.
//!
//! **Promise**: nothing comes out of [`decode_and_verify`] but what was decoded in its one encoding and verified with the keys of its epoch.
//! Who has to be known by the connection (an answer about own statements, a question for a report) is left to the caller.
//!
//! **Limit**: the caller has refused more bytes than [`Kind::bytes_max`] before.

use std::sync::Arc;

use cybermesh_proto::agree::{
    Attestation, Batch, Block, BlocksResponse, Branch, CatchUpResponse, Committee, Evidence, Heartbeat,
    OwnStatements, OwnStatementsRequest, Proposal, RecoveryReport, RecoveryRequest, SyncRequest, Timeout,
    Vote,
};
use cybermesh_proto::keys::SignatureCheck;
use cybermesh_proto::peer::Kind;
use cybermesh_proto::wire::{Checked, Decoded, Received, Verified, Wire, encode_canonical};
use cybermesh_proto::{BatchId, Code, Epoch, Refusal, View};

use crate::effect::Outbound;
use crate::input::Message;

/// The committees that a node can verify with.
pub trait Committees {
    /// The committee of an epoch.
    fn get(&self, epoch: Epoch) -> Option<Arc<Committee>>;

    /// The newest epoch.
    fn newest(&self) -> Epoch;
}

/// What opening a message came to.
#[derive(Clone, Debug)]
pub enum Inbound {
    /// A message for the core.
    Message(Message),
    /// Blocks up to one of them are asked for.
    BlocksRequest(Branch),
    /// A batch is asked for.
    BatchRequest(BatchId),
    /// A batch under its author's signature; its items are not checked yet.
    Batch(Arc<Verified<Batch>>),
    /// A timeout has arrived.
    TimeoutAck(Epoch, View),
    /// Own statements; whose answer they are, the connection says.
    OwnStatements(Box<Verified<OwnStatements>>),
    /// A question for a report; who asks, the connection says.
    RecoveryRequest(RecoveryRequest),
    /// Of a later epoch: nobody here can verify it yet.
    FutureEpoch,
    /// Of an epoch whose keys are not kept any more, or were never known: no fault of who delivered it.
    UnknownEpoch(Refusal),
    /// No honest node sends this.
    Refused(Refusal),
}

/// A message of the core as it travels.
#[must_use]
pub fn encode(outbound: &Outbound) -> (Kind, Vec<u8>) {
    match outbound {
        Outbound::Proposal(one) => (Kind::Proposal, encode_canonical(&**one)),
        Outbound::Vote(one) => (Kind::Vote, encode_canonical(one)),
        Outbound::Timeout(one) => (Kind::Timeout, encode_canonical(&**one)),
        Outbound::Attestation(one) => (Kind::Attestation, encode_canonical(one)),
        Outbound::TimeoutAck(epoch, view) => {
            (Kind::Acknowledgement, [epoch.get().to_be_bytes(), view.get().to_be_bytes()].concat())
        }
        Outbound::Heartbeat(one) => (Kind::Heartbeat, encode_canonical(one)),
        Outbound::Evidence(one) => (Kind::Evidence, encode_canonical(&**one)),
        Outbound::CatchUpRequest(one) => (Kind::SyncRequest, encode_canonical(&SyncRequest::CatchUp(*one))),
        Outbound::CatchUpResponse(one) => (Kind::CatchUpResponse, encode_canonical(&**one)),
        Outbound::BlocksRequest(one) => (Kind::SyncRequest, encode_canonical(&SyncRequest::Blocks(*one))),
        Outbound::OwnStatementsRequest(one) => (Kind::OwnStatementsRequest, encode_canonical(one)),
        Outbound::OwnStatements(one) => (Kind::OwnStatements, encode_canonical(&**one)),
        Outbound::RecoveryRequest(one) => (Kind::RecoveryRequest, encode_canonical(one)),
        Outbound::RecoveryReport(one) => (Kind::RecoveryReport, encode_canonical(&**one)),
    }
}

/// Opens a message: decodes it, finds the committee of its epoch, verifies it.
pub fn decode_and_verify(
    kind: Kind,
    bytes: &[u8],
    committees: &dyn Committees,
    check: &dyn SignatureCheck,
) -> Inbound {
    let decoder = Decoder { bytes, committees, check };
    let message = Inbound::Message;
    let inbound = match kind {
        Kind::Proposal => decoder
            .verified(|one: &Proposal| one.header.epoch, |one| message(Message::Proposal(Box::new(one)))),
        Kind::Vote => decoder.verified(|one: &Vote| one.statement.epoch, |one| message(Message::Vote(one))),
        Kind::Timeout => decoder.verified(
            |one: &Timeout| one.timeout.statement.epoch,
            |one| message(Message::Timeout(Box::new(one))),
        ),
        Kind::Attestation => decoder
            .verified(|one: &Attestation| one.statement.epoch, |one| message(Message::Attestation(one))),
        Kind::Heartbeat => {
            decoder.verified(|one: &Heartbeat| one.statement.epoch, |one| message(Message::Heartbeat(one)))
        }
        Kind::Evidence => decoder
            .verified(|one: &Evidence| one.offender().1, |one| message(Message::Evidence(Box::new(one)))),
        Kind::CatchUpResponse => {
            decoder.verified(epoch_of_response, |one| message(Message::CatchUpResponse(Box::new(one))))
        }
        Kind::OwnStatements => decoder
            .verified(|one: &OwnStatements| one.high_qc.epoch, |one| Inbound::OwnStatements(Box::new(one))),
        Kind::RecoveryReport => decoder.verified(
            |one: &RecoveryReport| one.report.statement.epoch,
            |one| message(Message::RecoveryReport(Box::new(one))),
        ),
        Kind::Batch => decoder.verified(|one: &Batch| one.header.epoch, |one| Inbound::Batch(Arc::new(one))),
        Kind::BlocksResponse => decoder.blocks(),
        Kind::SyncRequest => decoder.request(),
        Kind::OwnStatementsRequest => decoder.unsigned(|request: &OwnStatementsRequest| {
            message(Message::OwnStatementsRequest(request.clone()))
        }),
        Kind::RecoveryRequest => {
            decoder.unsigned(|request: &RecoveryRequest| Inbound::RecoveryRequest(request.clone()))
        }
        Kind::Acknowledgement => acknowledgement(bytes),
    };
    inbound.unwrap_or_else(Inbound::Refused)
}

struct Decoder<'a> {
    bytes: &'a [u8],
    committees: &'a dyn Committees,
    check: &'a dyn SignatureCheck,
}

impl Decoder<'_> {
    fn decoded<T: Wire>(&self) -> Result<Decoded<T>, Refusal> {
        Received::new(self.bytes.to_vec()).decode()
    }

    fn verified<T: Checked>(
        &self,
        epoch: impl Fn(&T) -> Epoch,
        inbound: impl Fn(Verified<T>) -> Inbound,
    ) -> Result<Inbound, Refusal> {
        let decoded = self.decoded::<T>()?;
        let epoch = epoch(decoded.untrusted());
        let Some(committee) = self.committees.get(epoch) else {
            return Ok(self.without_keys(epoch));
        };
        decoded.verify(&committee, self.check).map(inbound)
    }

    fn without_keys(&self, epoch: Epoch) -> Inbound {
        if epoch > self.committees.newest() {
            return Inbound::FutureEpoch;
        }
        Inbound::UnknownEpoch(Refusal::new(
            Code::EpochOther,
            format!("of epoch {epoch}, whose keys are not known"),
        ))
    }

    fn blocks(&self) -> Result<Inbound, Refusal> {
        let decoded = self.decoded::<BlocksResponse>()?;
        let BlocksResponse(blocks) = decoded.untrusted();
        let Some(first) = blocks.first() else {
            return Ok(Inbound::Message(Message::Blocks(Vec::new())));
        };
        let Some(committee) = self.committees.get(first.header.epoch) else {
            return Ok(self.without_keys(first.header.epoch));
        };
        let verify = |block: &Block| Decoded::own(block)?.verify(&committee, self.check);
        let blocks = blocks.iter().map(verify).collect::<Result<Vec<_>, _>>()?;
        Ok(Inbound::Message(Message::Blocks(blocks)))
    }

    fn request(&self) -> Result<Inbound, Refusal> {
        Ok(match self.decoded::<SyncRequest>()?.untrusted() {
            SyncRequest::CatchUp(position) => Inbound::Message(Message::CatchUpRequest(*position)),
            SyncRequest::Blocks(branch) => Inbound::BlocksRequest(*branch),
            SyncRequest::Batch(id) => Inbound::BatchRequest(*id),
        })
    }

    fn unsigned<T: Wire>(&self, inbound: impl Fn(&T) -> Inbound) -> Result<Inbound, Refusal> {
        self.decoded::<T>().map(|decoded| inbound(decoded.untrusted()))
    }
}

/// All its parts are of one epoch; nothing at all is of any.
fn epoch_of_response(response: &CatchUpResponse) -> Epoch {
    let qc = response.qc.as_ref().map(|qc| qc.epoch);
    let tc = response.tc.as_ref().map(|tc| tc.epoch);
    let decision = response.decision.as_ref().map(|(decision, _)| decision.epoch);
    let epoch_change = response.epoch_change.as_ref().map(|epoch_change| epoch_change.decision.epoch);
    qc.or(tc).or(decision).or(epoch_change).unwrap_or_default()
}

fn acknowledgement(bytes: &[u8]) -> Result<Inbound, Refusal> {
    let numbers = bytes.split_first_chunk::<8>().and_then(|(epoch, view)| {
        Some((u64::from_be_bytes(*epoch), u64::from_be_bytes(view.try_into().ok()?)))
    });
    let malformed = || Refusal::new(Code::WireMalformed, "an acknowledgement of other than 16 bytes");
    numbers.map(|(epoch, view)| Inbound::TimeoutAck(Epoch::new(epoch), View::new(view))).ok_or_else(malformed)
}
