//! Encodes outbound peer messages, and decodes and verifies inbound ones.
//!
//! [`decode_and_verify`] accepts only the canonical encoding, and verifies every signature with the committee
//! of the message's epoch. `OwnStatements` and `RecoveryRequest` are not signed by their sender, so the
//! caller identifies the sender by the connection.
//!
//! The caller must first refuse messages that are longer than [`Kind::bytes_max`].

use std::sync::Arc;

use cybermesh_proto::consensus::{
    Attestation, Batch, Block, BlocksResponse, Branch, CatchUpResponse, Checked, Committee, Evidence,
    Heartbeat, OwnStatements, Proposal, RecoveryReport, RecoveryRequest, SyncRequest, Timeout, Vote,
};
use cybermesh_proto::keys::SignatureCheck;
use cybermesh_proto::peer::{Kind, RELAY_HEADER_BYTES};
use cybermesh_proto::protocol::check_not_too_new;
use cybermesh_proto::wire::{Decoded, Received, Verified, Wire, encode_canonical};
use cybermesh_proto::{BatchId, Code, Epoch, Height, Refusal, TimeUs, ValidatorIndex, View};

use crate::effect::Outbound;
use crate::input::{Input, Message, Peer};

/// The committees that a node can verify with.
pub trait Committees {
    /// The committee of an epoch.
    fn get(&self, epoch: Epoch) -> Option<Arc<Committee>>;

    /// The newest epoch.
    fn newest(&self) -> Epoch;
}

/// The result of decoding and verifying a peer message.
#[derive(Clone, Debug)]
pub enum Inbound {
    /// A message for the core.
    Message(Message),
    /// A message for the core that its author has gossiped, because a link is missing.
    Relayed(Message),
    /// A request for blocks, which the driver serves from its store.
    BlocksRequest(Branch),
    /// A request for a batch, which the driver serves from its store.
    BatchRequest(BatchId),
    /// A batch with a valid signature of its author. The items are not verified yet.
    Batch(Arc<Verified<Batch>>),
    /// An acknowledgement of this node's timeout.
    TimeoutAck(Epoch, View),
    /// The sender's floor. The caller adds the sender's network key.
    Pruned(Height),
    /// A peer's copies of this node's newest statements. The caller adds the sender's index.
    OwnStatements(Box<Verified<OwnStatements>>),
    /// A request for a recovery report. The caller adds the sender's index.
    RecoveryRequest(RecoveryRequest),
    /// The message belongs to a later epoch, so this node cannot verify it yet.
    FutureEpoch,
    /// This node does not have the keys of the message's epoch. The sender is not at fault.
    UnknownEpoch(Refusal),
    /// The message is invalid, so the sender is faulty.
    Refused(Refusal),
}

/// Returns the wire kind and the canonical bytes of a message.
#[must_use]
pub fn encode(outbound: &Outbound) -> (Kind, Vec<u8>) {
    match outbound {
        Outbound::Proposal(one) | Outbound::ConflictingProposal(one) => {
            (Kind::Proposal, encode_canonical(&**one))
        }
        Outbound::Vote(one) => (Kind::Vote, encode_canonical(one)),
        Outbound::Timeout(one) => (Kind::Timeout, encode_canonical(&**one)),
        Outbound::Attestation(one) => (Kind::Attestation, encode_canonical(one)),
        Outbound::TimeoutAck(epoch, view) => {
            (Kind::TimeoutAck, [epoch.get().to_be_bytes(), view.get().to_be_bytes()].concat())
        }
        Outbound::Pruned(floor) => (Kind::Pruned, floor.get().to_be_bytes().to_vec()),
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

/// Returns the gossiped kind and the bytes with which a message crosses a missing link.
#[must_use]
pub fn encode_relayed(outbound: &Outbound, now: TimeUs) -> Option<(Kind, Vec<u8>)> {
    let (kind, bytes) = encode(outbound);
    Some((kind.relayed()?, [&[kind as u8][..], &now.get().to_be_bytes(), &bytes].concat()))
}

/// Returns the core's input for an [`Inbound::Message`]. `sender` gives the index that the delivering peer has in an
/// epoch.
pub fn input(from: Peer, message: Message, sender: impl Fn(Epoch) -> Option<ValidatorIndex>) -> Input {
    let (epoch, author) = match &message {
        Message::Heartbeat(heartbeat) => (heartbeat.get().statement.epoch, heartbeat.get().author),
        Message::Timeout(timeout) => (timeout.get().timeout.statement.epoch, timeout.get().timeout.author),
        _ => return Input::Message { from, message },
    };
    if sender(epoch) == Some(author) {
        Input::Message { from, message }
    } else {
        Input::Relayed { from, message }
    }
}

/// Decodes a message and verifies it with the committee of its epoch.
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
        Kind::OwnStatementsRequest => decoder.unsigned().map(Message::OwnStatementsRequest).map(message),
        Kind::RecoveryRequest => decoder.unsigned().map(Inbound::RecoveryRequest),
        Kind::SnapshotRequest | Kind::SnapshotResponse => {
            Err(malformed("the message is not a consensus message"))
        }
        Kind::TimeoutAck => acknowledgement(bytes),
        Kind::Pruned => floor(bytes),
        Kind::RelayedProposal | Kind::RelayedVote | Kind::RelayedNewView => decoder.relayed(kind),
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
        check_not_too_new(committee.protocol)?;
        decoded.verify(&committee, self.check).map(inbound)
    }

    fn without_keys(&self, epoch: Epoch) -> Inbound {
        if epoch > self.committees.newest() {
            return Inbound::FutureEpoch;
        }
        let note = format!("the message belongs to epoch {epoch}, whose keys are not known");
        Inbound::UnknownEpoch(Refusal::new(Code::EpochOther, note))
    }

    fn blocks(&self) -> Result<Inbound, Refusal> {
        let decoded = self.decoded::<BlocksResponse>()?;
        let BlocksResponse(blocks) = decoded.untrusted();
        let Some(first) = blocks.first() else {
            return Ok(Inbound::Message(Message::BlocksResponse(Vec::new())));
        };
        let Some(committee) = self.committees.get(first.header.epoch) else {
            return Ok(self.without_keys(first.header.epoch));
        };
        check_not_too_new(committee.protocol)?;
        let verify = |block: &Block| Decoded::from_local(block)?.verify(&committee, self.check);
        let blocks = blocks.iter().map(verify).collect::<Result<Vec<_>, _>>()?;
        Ok(Inbound::Message(Message::BlocksResponse(blocks)))
    }

    fn relayed(&self, topic: Kind) -> Result<Inbound, Refusal> {
        let kind = self.bytes.first().copied().and_then(Kind::from_number);
        let (Some(kind), Some(bytes)) = (kind, self.bytes.get(RELAY_HEADER_BYTES..)) else {
            return Err(malformed("a relayed message must begin with its kind and time"));
        };
        if kind.relayed() != Some(topic) {
            return Err(malformed("a relayed message is on the topic of another kind"));
        }
        Ok(match decode_and_verify(kind, bytes, self.committees, self.check) {
            Inbound::Message(message) => Inbound::Relayed(message),
            other => other,
        })
    }

    fn request(&self) -> Result<Inbound, Refusal> {
        Ok(match self.decoded::<SyncRequest>()?.untrusted() {
            SyncRequest::CatchUp(position) => Inbound::Message(Message::CatchUpRequest(*position)),
            SyncRequest::Blocks(branch) => Inbound::BlocksRequest(*branch),
            SyncRequest::Batch(id) => Inbound::BatchRequest(*id),
        })
    }

    fn unsigned<T: Wire + Clone>(&self) -> Result<T, Refusal> {
        Ok(self.decoded::<T>()?.untrusted().clone())
    }
}

/// Returns the epoch that all parts of the response share, or epoch 0 for an empty response.
fn epoch_of_response(response: &CatchUpResponse) -> Epoch {
    let qc = response.qc.as_ref().map(|qc| qc.epoch);
    let tc = response.tc.as_ref().map(|tc| tc.epoch);
    let decision = response.decision.as_ref().map(|(decision, _)| decision.epoch);
    let epoch_change = response.epoch_change.as_ref().map(|epoch_change| epoch_change.decision.epoch);
    qc.or(tc).or(decision).or(epoch_change).unwrap_or_default()
}

fn acknowledgement(bytes: &[u8]) -> Result<Inbound, Refusal> {
    let (&[epoch, view], []) = bytes.as_chunks::<8>() else {
        return Err(malformed("a timeout acknowledgement must be 16 bytes long"));
    };
    Ok(Inbound::TimeoutAck(Epoch::new(u64::from_be_bytes(epoch)), View::new(u64::from_be_bytes(view))))
}

fn floor(bytes: &[u8]) -> Result<Inbound, Refusal> {
    let number = bytes.try_into().map_err(|_| malformed("a floor must be 8 bytes long"))?;
    Ok(Inbound::Pruned(Height::new(u64::from_be_bytes(number))))
}

fn malformed(note: &'static str) -> Refusal {
    Refusal::new(Code::WireMalformed, note)
}
