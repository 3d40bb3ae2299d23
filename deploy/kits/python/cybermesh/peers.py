"""Peer messages for sync, signer recovery and evidence."""

from . import cbor, hashes
from .consensus import Decision, DecisionCertificate, EpochChange, Qc, Tc, following
from .limits import RESPONSE_BLOCKS_MAX, GOSSIP_BYTES_MAX, EPOCH_CHANGE_BYTES_MAX, KIB, MIB
from .payload import Block
from .refusal import ensure
from .schema import HASH, INDEX, NUMBER, ListOf, Maybe, Record, Row, Tagged, Newtype
from .statements import Attestation, SignedRecoveryReport, SignedBatchHeader, SignedProposal, SignedTimeout, Vote


def check_shapes(*parts) -> None:
    """Checks the structure of each part that is present, in order."""
    for part in parts:
        if part is not None:
            part.check_shape()


class Position(Record):
    """A node's progress."""

    FIELDS = {"chain": HASH, "epoch": NUMBER, "view": NUMBER, "height": NUMBER}


class Branch(Record):
    """The blocks above a height, up to a given tip."""

    FIELDS = {"chain": HASH, "above": NUMBER, "tip": HASH}


class SyncRequest(Newtype):
    """A request for newer certificates (1), blocks (2) or a batch (3)."""

    NAME, BYTES_MAX = "sync request", 128
    KIND = Tagged({1: Position, 2: Branch, 3: HASH})


class CatchUpResponse(Record):
    """The certificates that moved a peer past a position."""

    NAME, BYTES_MAX = "catch-up response", GOSSIP_BYTES_MAX + EPOCH_CHANGE_BYTES_MAX
    FIELDS = {
        "qc": Maybe(Qc),
        "tc": Maybe(Tc),
        "decision": Maybe(Row(Decision, DecisionCertificate)),
        "epoch_change": Maybe(EpochChange),
    }

    def check_shape(self) -> None:
        check_shapes(self.qc, self.tc, *(self.decision or ()), self.epoch_change)


class BlocksResponse(Newtype):
    """Blocks of a requested branch, lowest first."""

    NAME, BYTES_MAX = "blocks response", GOSSIP_BYTES_MAX + EPOCH_CHANGE_BYTES_MAX + 4 * MIB
    KIND = ListOf(Block, RESPONSE_BLOCKS_MAX)

    def check_shape(self) -> None:
        blocks = self.content
        check_shapes(*blocks)
        # The check follows parent links, not heights, because an epoch's first block extends the epoch's root.
        dense = all(a.header.id() == b.header.parent for a, b in zip(blocks, blocks[1:]))
        ensure(dense, "sync.range", "blocks with a gap")


class OwnStatementsRequest(Record):
    """A starting node asks for the newest statements that carry its own key."""

    NAME, BYTES_MAX = "own statements request", 128
    FIELDS = {"chain": HASH, "epoch": NUMBER, "asker": INDEX}


class OwnStatements(Record):
    """The requester's newest statement of each kind that a peer has, with the peer's newest certificates."""

    NAME, BYTES_MAX = "own statements", GOSSIP_BYTES_MAX
    FIELDS = {
        "proposal": Maybe(SignedProposal),
        "vote": Maybe(Vote),
        "timeout": Maybe(SignedTimeout),
        "attestation": Maybe(Attestation),
        "high_qc": Qc,
        "high_tc": Maybe(Tc),
    }

    def check_shape(self) -> None:
        check_shapes(self.proposal, self.vote, self.timeout, self.attestation, self.high_qc, self.high_tc)


class RecoveryRequest(Record):
    """A request for an epoch's current view, sent by a node that lost its safety record."""

    NAME, BYTES_MAX = "recovery request", 128
    FIELDS = {"chain": HASH, "epoch": NUMBER, "asker": INDEX, "nonce": HASH}


class RecoveryReport(Record):
    """The signed answer, with the certificates that back it. An entry is a QC (1) or a TC (2)."""

    NAME, BYTES_MAX = "recovery report", GOSSIP_BYTES_MAX
    FIELDS = {
        "report": SignedRecoveryReport,
        "entry": Maybe(Tagged({1: Qc, 2: Tc})),
        "high_qc": Qc,
    }

    def entry_certificate(self):
        """Returns the certificate with which the author entered the reported view, or None."""
        return None if self.entry is None else self.entry[1]

    def check_shape(self) -> None:
        statement, entry = self.report.statement, self.entry_certificate()
        check_shapes(statement, self.high_qc, entry)
        if entry is None:
            backed = statement.entered <= 1
        else:
            backed = entry.view > 0 and following(entry.view) == statement.entered
        ensure(backed, "recovery.report", "no certificate justifies the reported view")
        newest = self.high_qc.view == statement.hqc_view and self.high_qc.block == statement.hqc_block
        ensure(newest, "recovery.report", "the QC is not the reported one")


class Pair(Record):
    """Two conflicting statements of one author and slot. The smaller content comes first, for a unique encoding."""

    def check_shape(self) -> None:
        check_shapes(self.first, self.second)
        slots = [
            (one.author, one.statement.chain, one.statement.epoch, one.statement.slot())
            for one in (self.first, self.second)
        ]
        ensure(slots[0] == slots[1], "evidence.slot", "the statements are for different slots")
        smaller = self.first.statement.slot_content() < self.second.statement.slot_content()
        ensure(smaller, "evidence.content", "the contents are equal or in the wrong order")


def _pair(signed):
    fields = {"first": signed, "second": signed}
    return type(
        f"PairOf{signed.__name__}",
        (Pair,),
        {"__doc__": f"Two conflicting messages of type {signed.NAME}.", "FIELDS": fields},
    )


class Evidence(Newtype):
    """Proof that a validator equivocated."""

    NAME, BYTES_MAX = "evidence", 16 * KIB
    KIND = Tagged(
        {
            1: _pair(SignedProposal),
            2: _pair(Vote),
            3: _pair(SignedTimeout),
            5: _pair(SignedBatchHeader),
        }
    )

    def check_shape(self) -> None:
        self.content[1].check_shape()

    def identity(self) -> bytes:
        """Returns the id of the offense, which depends on the slot but not on the conflicting statements."""
        kind, pair = self.content
        statement = pair.first.statement
        slot = [kind, statement.chain, statement.epoch, pair.first.author, statement.slot()]
        return hashes.tagged(hashes.EVIDENCE, cbor.encode(slot))
