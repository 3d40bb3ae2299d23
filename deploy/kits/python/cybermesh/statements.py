"""The statements that validators sign, and their signed envelopes.

Every statement names its chain and epoch and has its own signing domain, so no statement can pass for another. A
statement type that allows equivocation defines its slot and the content that must be unique within the slot.
"""

from . import hashes
from .keys import SCHEME_BYTES
from .refusal import ensure
from .schema import HASH, INDEX, NUMBER, U32, Blob, Record, Row

# A validator's signature is Ed25519, followed by ML-DSA-65 on a hybrid chain.
SIGNATURE = Blob(max(SCHEME_BYTES.values()))


class Statement(Record):
    """Signed content without its signature. `SLOT` names the field that numbers its slot, if it has slots."""

    BYTES_MAX = 256
    DOMAIN = ""
    SIGNED_NAME = ""
    SLOT = None

    def signing_bytes(self) -> bytes:
        """The bytes that are signed."""
        return hashes.pae(self.DOMAIN, self.encoded())

    def slot(self) -> int:
        """Returns the slot number within (chain, epoch, kind, author)."""
        return getattr(self, self.SLOT)

    def slot_content(self) -> bytes:
        """Returns the content that must be unique within a slot."""
        return self.encoded()


class ProposalStatement(Statement):
    """A leader's commitment to a block and to the certificates and batch list sent with it."""

    NAME, SIGNED_NAME = "proposal statement", "signed proposal statement"
    DOMAIN, SLOT = hashes.PROPOSAL, "view"
    FIELDS = {
        "chain": HASH,
        "epoch": NUMBER,
        "view": NUMBER,
        "height": NUMBER,
        "block": HASH,
        "carried": HASH,
    }

    def check_shape(self) -> None:
        ensure(self.view > 0, "wire.view", "view 0 has no leader")

    def slot_content(self) -> bytes:
        # Two different proposals of the same block are not an equivocation.
        return self.block


class VoteStatement(Statement):
    """A vote for one block in one view."""

    NAME, SIGNED_NAME = "vote statement", "vote"
    DOMAIN, SLOT = hashes.VOTE, "view"
    FIELDS = {"chain": HASH, "epoch": NUMBER, "view": NUMBER, "height": NUMBER, "block": HASH}

    def check_shape(self) -> None:
        ensure(self.view > 0, "wire.view", "view 0 has no votes")


class TimeoutStatement(Statement):
    """A timeout of one view, with the author's highest QC."""

    NAME, SIGNED_NAME = "timeout statement", "signed timeout statement"
    DOMAIN, SLOT = hashes.TIMEOUT, "view"
    FIELDS = {"chain": HASH, "epoch": NUMBER, "view": NUMBER, "hqc_view": NUMBER, "hqc_block": HASH}

    def check_shape(self) -> None:
        ensure(self.hqc_view < self.view, "certificate.claim", "a QC of this view or a later one is claimed")


class HeartbeatStatement(Statement):
    """An advisory liveness signal."""

    NAME, SIGNED_NAME = "heartbeat statement", "heartbeat"
    DOMAIN = hashes.HEARTBEAT
    FIELDS = {
        "chain": HASH,
        "epoch": NUMBER,
        "view": NUMBER,
        "certified_height": NUMBER,
        "certified_hash": HASH,
        "time_us": NUMBER,
    }


class BatchHeader(Statement):
    """The statement that the author of a batch signs."""

    NAME, SIGNED_NAME = "batch header", "signed batch header"
    DOMAIN, SLOT = hashes.BATCH, "batch_seq"
    FIELDS = {
        "chain": HASH,
        "author": INDEX,
        "epoch": NUMBER,
        "batch_seq": NUMBER,
        "reg": NUMBER,
        "count": NUMBER,
        "bytes": NUMBER,
        "root": HASH,
    }


class AttestationStatement(Statement):
    """The decision that a validator computed for the block of one view."""

    NAME, SIGNED_NAME = "attestation statement", "attestation"
    DOMAIN = hashes.ATTESTATION
    FIELDS = {"chain": HASH, "epoch": NUMBER, "view": NUMBER, "height": NUMBER, "decision": HASH}


class RecoveryReportStatement(Statement):
    """A validator's current view and highest QC, reported to a node that lost its safety record."""

    NAME, SIGNED_NAME = "recovery report statement", "signed recovery report statement"
    DOMAIN = hashes.RECOVERY_REPORT
    FIELDS = {
        "chain": HASH,
        "epoch": NUMBER,
        "asker": INDEX,
        "nonce": HASH,
        "entered": NUMBER,
        "hqc_view": NUMBER,
        "hqc_block": HASH,
    }


class LogReportStatement(Statement):
    """A validator's report of the size and the root of its own audit log, and of its oldest and newest protocol version."""

    NAME, SIGNED_NAME = "log report statement", "log report"
    DOMAIN = hashes.LOG_REPORT
    FIELDS = {"chain": HASH, "epoch": NUMBER, "report_seq": NUMBER, "audit_log": Row(NUMBER, HASH), "supported": Row(U32, U32)}


class Signed(Record):
    """A statement with its author and signature; one class for each kind of statement."""

    STATEMENT = None

    def check_shape(self) -> None:
        self.statement.check_shape()
        named = getattr(self.statement, "author", self.author)
        ensure(named == self.author, "statement.author", "the statement names another author")


def _signed(statement):
    members = {
        "__doc__": f"A signed {statement.NAME}.",
        "NAME": statement.SIGNED_NAME,
        "BYTES_MAX": statement.BYTES_MAX + 4096,
        "STATEMENT": statement,
        "FIELDS": {"statement": statement, "author": INDEX, "signature": SIGNATURE},
    }
    return type(f"Signed{statement.__name__}", (Signed,), members)


SignedProposal = _signed(ProposalStatement)
Vote = _signed(VoteStatement)
SignedTimeout = _signed(TimeoutStatement)
Heartbeat = _signed(HeartbeatStatement)
SignedBatchHeader = _signed(BatchHeader)
Attestation = _signed(AttestationStatement)
SignedRecoveryReport = _signed(RecoveryReportStatement)
LogReport = _signed(LogReportStatement)

STATEMENTS = (
    ProposalStatement,
    VoteStatement,
    TimeoutStatement,
    HeartbeatStatement,
    BatchHeader,
    AttestationStatement,
    RecoveryReportStatement,
    LogReportStatement,
)
SIGNED = (
    SignedProposal,
    Vote,
    SignedTimeout,
    Heartbeat,
    SignedBatchHeader,
    Attestation,
    SignedRecoveryReport,
    LogReport,
)
