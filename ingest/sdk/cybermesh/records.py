"""The records of `control.*`. A commits record proves the other records of its height:

    epoch changes -> validators -> certified decision -> outbox root -> every other record

The refusal codes are `record.*`, `wire.*` and `proof.*`.
"""

from . import hashes
from .consensus import Decision
from .limits import DECISION_BYTES_MAX, KIB, PARTITIONS_MAX, QC_BYTES_MAX, TOPICS_MAX
from .outbox import check_in_outbox, record_from_bytes
from .receipt import DECISION_PROOF, check_decision_proof
from .refusal import ensure
from .schema import NUMBER, U16, ListOf, Newtype, Record, ascending

COMMITS, EPOCHS = ("control.commits.v1", 0), ("control.epochs.v1", 0)


class TopicHeads(Record):
    """The newest number of each partition of a topic. The topic is an index into the genesis list."""

    FIELDS = {"topic": U16, "seqs": ListOf(NUMBER, PARTITIONS_MAX)}


class OutboxHeads(Newtype):
    """The newest numbers of all topics."""

    NAME, BYTES_MAX = "outbox heads", 512 * KIB
    KIND = ListOf(TopicHeads, TOPICS_MAX)

    def check_shape(self) -> None:
        ensure(ascending(one.topic for one in self.content), "wire.malformed", "heads not ascending by topic")

    def hash(self) -> bytes:
        """Returns the hash that decisions contain."""
        return hashes.tagged(hashes.HEADS, self.encoded())


class CommitsRecord(Record):
    """A decision that has outbound records, with its proof and the partition heads after it."""

    NAME, BYTES_MAX = (
        "commits record",
        2 * DECISION_BYTES_MAX + QC_BYTES_MAX + 4 * KIB + OutboxHeads.BYTES_MAX,
    )
    FIELDS = {"decision": Decision, "decision_proof": DECISION_PROOF, "heads": OutboxHeads}

    def check_shape(self) -> None:
        check_decision_proof(self.decision_proof)
        self.heads.check_shape()
        outbox = self.decision.outbox
        ensure(outbox.heads_hash == self.heads.hash(), "record.heads", "the heads do not match the decision")
        ensure(outbox.count > 0, "record.heads", "the decision has no outbound records")

    def heads_of(self, topic: int) -> list[int]:
        """Returns the newest number of each partition of a topic. A missing entry stands for 0."""
        return next((list(heads.seqs) for heads in self.heads.content if heads.topic == topic), [])


def read_record(partition: tuple, value: bytes):
    """Decodes a record that was read from this partition. `check_emitted` then proves it."""
    record = record_from_bytes(value)
    place = record.leaf.topic, record.leaf.partition
    ensure(place == partition, "record.partition", "the record belongs to {}/{}".format(*place))
    return record


def check_emitted(record, decision: Decision) -> None:
    """Verifies that a decision has emitted the record. The caller must verify the decision."""
    ensure(record.height == decision.height, "record.unproven", "the record belongs to another height")
    check_in_outbox(record, decision.outbox)
