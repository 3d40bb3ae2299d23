"""The statements that validators sign, and their signed envelopes.

Every statement names its chain and epoch and has its own signing domain, so no statement can pass for another. A
statement type that allows equivocation defines its slot and the content that must be unique within the slot.
"""

from . import hashes
from .keys import SCHEME_BYTES
from .limits import KIB, PARTITIONS_MAX, REPORT_ENDS_MAX, TOPICS_MAX
from .refusal import ensure
from .schema import HASH, INDEX, NUMBER, U16, U32, Blob, ListOf, Maybe, Record, Row, ascending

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
    DOMAIN, SLOT = hashes.ATTESTATION, "view"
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


class RunEnd(Record):
    """The position up to which a validator has verified one partition without a gap."""

    FIELDS = {"topic": U16, "partition": U32, "seq": NUMBER}


class RunReportStatement(Statement):
    """A validator's report of positions, strictly ascending by topic and partition.

    A log report has no positions, and states the size and the root of its author's own audit log.
    """

    NAME, SIGNED_NAME = "run report statement", "run report"
    BYTES_MAX = 32 * KIB
    DOMAIN = hashes.RUN_REPORT
    FIELDS = {
        "chain": HASH,
        "epoch": NUMBER,
        "report_seq": NUMBER,
        "term": NUMBER,
        "ends": ListOf(RunEnd, REPORT_ENDS_MAX),
        "audit_log": Maybe(Row(NUMBER, HASH)),
    }

    def check_shape(self) -> None:
        ensure(self.audit_log is None or not self.ends, "report.ends", "a log report has run ends")
        partitions = [(end.topic, end.partition) for end in self.ends]
        ensure(ascending(partitions), "report.ends", "run ends are not strictly ascending")
        known = all(topic < TOPICS_MAX and partition < PARTITIONS_MAX for topic, partition in partitions)
        ensure(known, "report.ends", "no such topic or partition")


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
RunReport = _signed(RunReportStatement)

STATEMENTS = (
    ProposalStatement,
    VoteStatement,
    TimeoutStatement,
    HeartbeatStatement,
    BatchHeader,
    AttestationStatement,
    RecoveryReportStatement,
    RunReportStatement,
)
SIGNED = (
    SignedProposal,
    Vote,
    SignedTimeout,
    Heartbeat,
    SignedBatchHeader,
    Attestation,
    SignedRecoveryReport,
    RunReport,
)
