"""Verifies `control.*` records. A consumer applies a record only if it is proven and is next in sequence.

    epochs  -> epoch changes -> validator sets -.
    commits -> certified decisions -------------+-> outbox roots by height -> every other record

`RecordVerifier` does no I/O. The caller pushes each partition's records in order and polls for results. A record
whose proof has not arrived is buffered, together with the later records of its partition.

A buffered record is refused as `record.unproven` only after `mark_pending` and `expire_marked`. Between these calls
the caller waits for late proofs, and then reads commits and epochs to their ends. The caller should pause a partition
while `has_capacity` is false.

The refusal codes are `record.*`, `wire.*`, `proof.*`, `epoch_change.*`, `certificate.*` and `receipt.*`.
"""

from collections import deque
from dataclasses import dataclass
from typing import Protocol

from . import hashes
from .announced import decode_value
from .consensus import Decision, EpochChange
from .epochs import KnownEpochs
from .genesis import Genesis
from .limits import DECISION_BYTES_MAX, KIB, PARTITIONS_MAX, QC_BYTES_MAX, TOPICS_MAX
from .outbox import check_in_outbox, record_from_bytes
from .receipt import DECISION_PROOF, check_decision_proof, prove
from .refusal import Refusal, ensure
from .schema import NUMBER, U16, ListOf, Newtype, Record, ascending

COMMITS, EPOCHS = ("control.commits.v1", 0), ("control.epochs.v1", 0)
NEXT, REPEATED, GAP, REFUSED = "next", "repeated", "gap", "refused"
WAITING_MAX = 1024
WAITING_BYTES_MAX = 4096 * KIB
# A verifier keeps 4,096 outboxes, or about 2 MB, before it drops the needless ones.
OUTBOXES_MIN = 4096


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


class Leaf(Protocol):
    """The proven content of a record. The topic determines the encoding of `value`.

    In the record of an applied event, `event` is the encoded event. In other records it is empty.
    """

    topic: str
    partition: int
    seq: int
    key: bytes
    value: bytes
    event: bytes


@dataclass
class RecordResult:
    """The result for one record: NEXT (apply the record), REPEATED, GAP (following number `after`) or REFUSED."""

    partition_id: tuple[str, int]
    offset: int
    status: str
    number: int | None = None
    height: int | None = None
    after: int | None = None
    refusal: Refusal | None = None
    leaf: Leaf | None = None


@dataclass
class _Stream:
    last: int | None
    waiting: deque
    size: int = 0
    # No record after `last` is below this height.
    height: int = 0


class RecordVerifier:
    """Verifies commits, epochs and the given topics (all by default). A partition starts at its first proven record."""

    def __init__(self, genesis: Genesis, topics=None):
        self.chain, self.topics = genesis.committee.chain, genesis.topics
        self.known = KnownEpochs(genesis.committee, [], None)
        named = {COMMITS[0], EPOCHS[0], *(topics or [topic for topic, _ in self.topics])}
        partition_ids = [
            (topic, number) for topic, count in self.topics if topic in named for number in range(count)
        ]
        # Epoch changes are always verified from the first, because each depends on the previous validator set.
        self.streams = {
            partition_id: _Stream(0 if partition_id == EPOCHS else None, deque())
            for partition_id in partition_ids
        }
        # Each known height has its decision hash and its outbox.
        self.outboxes, self.heads = {}, {}
        self.outboxes_max = OUTBOXES_MIN
        # The height of the newest commits record that was applied.
        self.newest = 0

    def push(self, partition_id: tuple, offset: int, value: bytes) -> None:
        """Buffers the next record of a partition. Records of other topics are dropped."""
        if partition_id in self.streams:
            self.streams[partition_id].waiting.append([offset, value, "new"])
            self.streams[partition_id].size += len(value)

    def poll(self):
        """Yields a `RecordResult` for each buffered record that can be resolved now."""
        others = [partition_id for partition_id in self.streams if partition_id not in (EPOCHS, COMMITS)]
        for partition_id in (EPOCHS, COMMITS, *others):
            stream = self.streams[partition_id]
            while stream.waiting:
                offset, value, stage = stream.waiting[0]
                try:
                    found = self._prove(partition_id, value)
                    if found is None and stage != "expired":
                        break
                    ensure(
                        found is not None, "record.unproven", "no commits or epochs record proves the record"
                    )
                except Refusal as refusal:
                    stream.waiting.popleft()
                    stream.size -= len(value)
                    yield RecordResult(partition_id, offset, REFUSED, refusal=refusal)
                    continue
                stream.waiting.popleft()
                stream.size -= len(value)
                read = _numbered(stream, partition_id, offset, *found)
                if partition_id == COMMITS and read.status in (NEXT, REPEATED):
                    self.newest = max(self.newest, read.height)
                yield read
        if len(self.outboxes) > self.outboxes_max:
            self._forget_outboxes(others)

    def _forget_outboxes(self, partition_ids: list) -> None:
        """Drops the heights that none of these partitions needs any more."""
        needed = above = max(self.outboxes) + 1
        behind = self.behind()
        for partition_id in partition_ids:
            stream = self.streams[partition_id]
            if partition_id not in behind:
                stream.height = max(stream.height, above)
            needed = min(needed, stream.height)
        self.outboxes = {height: known for height, known in self.outboxes.items() if height >= needed}
        self.outboxes_max = max(OUTBOXES_MIN, 2 * len(self.outboxes))

    def _prove(self, partition_id: tuple, value: bytes):
        """Returns a record's number, height and leaf, or None while its proof may still arrive."""
        if partition_id == EPOCHS:
            epoch_change = decode_value(EpochChange, value)
            if epoch_change.decision.epoch == len(self.known.committees) - 1:
                self.known.extend(epoch_change)
            return epoch_change.decision.epoch + 1, epoch_change.decision.height, None
        if partition_id == COMMITS:
            return self._commit(decode_value(CommitsRecord, value))
        record = record_from_bytes(value)
        leaf = record.leaf
        note = f"the record belongs to {leaf.topic}/{leaf.partition}"
        ensure((leaf.topic, leaf.partition) == partition_id, "record.partition", note)
        if record.height not in self.outboxes:
            # A repeat needs no proof, and its outbox may be forgotten.
            stream = self.streams[partition_id]
            is_repeat = record.height < stream.height and leaf.seq <= (stream.last or 0)
            return (leaf.seq, record.height, None) if is_repeat else None
        check_in_outbox(record, self.outboxes[record.height][1])
        return leaf.seq, record.height, leaf

    def _commit(self, record: CommitsRecord):
        decision, heads = record.decision, self.by_partition(record.heads)
        known = self.outboxes.get(decision.height)
        number = heads.get(COMMITS, 0)
        if known is None or known[0] != decision.hash():
            if decision.height <= self.newest:
                # A new decision for a past height is never used, because stolen retired keys could have signed it.
                late = f"height {decision.height}, behind {self.newest}"
                last = self.last(COMMITS)
                ensure(last is not None and number <= last, "record.order", late)
                return number, decision.height, None
            try:
                prove(decision, record.decision_proof, self.chain, self.known)
            except Refusal as refusal:
                if refusal.code == "receipt.epoch_unknown":
                    return None
                raise
            self.outboxes[decision.height] = decision.hash(), decision.outbox
        if number > self.heads.get(COMMITS, 0):
            self.heads = heads
        return number, decision.height, None

    def by_partition(self, heads: OutboxHeads) -> dict:
        """Returns the head of each partition."""
        named = [
            (self.topics[one.topic][0], one.seqs) for one in heads.content if one.topic < len(self.topics)
        ]
        return {(topic, number): seq for topic, seqs in named for number, seq in enumerate(seqs)}

    def has_capacity(self, partition_id: tuple) -> bool:
        """Returns whether the partition's buffer can take more records."""
        stream = self.streams[partition_id]
        return len(stream.waiting) < WAITING_MAX and stream.size < WAITING_BYTES_MAX

    def waits_below(self, ends: dict) -> bool:
        """Returns whether a record below these offsets is still buffered."""
        fronts = [(self.streams[partition_id].waiting, end) for partition_id, end in ends.items()]
        return any(waiting and waiting[0][0] < end for waiting, end in fronts)

    def mark_pending(self) -> bool:
        """Marks the buffered records and returns whether any exist. Log ends fetched afterwards cover their proofs."""
        self._advance_stage(self.streams, "new", "marked")
        return any(stream.waiting for stream in self.streams.values())

    def expire_marked(self) -> None:
        """Expires the marked records. The caller has read commits and epochs to their ends, so no proof can follow."""
        self._advance_stage(self.streams, "marked", "expired")

    def expire_marked_commits(self) -> None:
        """Expires only marked commits records, which need only the epochs topic. A forged record may block many
        others.
        """
        self._advance_stage([COMMITS], "marked", "expired")

    def _advance_stage(self, partition_ids, old: str, new: str) -> None:
        for one in (one for partition_id in partition_ids for one in self.streams[partition_id].waiting):
            one[2] = new if one[2] == old else one[2]

    def last(self, partition_id: tuple) -> int | None:
        """Returns the last applied sequence number of a partition."""
        return len(self.known.committees) - 1 if partition_id == EPOCHS else self.streams[partition_id].last

    def skip_to(self, partition_id: tuple, number: int) -> None:
        """Resumes after `number`, once a gap has been filled or abandoned."""
        self.streams[partition_id].last = max(number, self.streams[partition_id].last or 0)

    def behind(self) -> dict:
        """Returns the heads of the partitions that lag behind the newest commits record."""
        heads = {partition_id: self.heads.get(partition_id, 0) for partition_id in self.streams}
        return {
            partition_id: head
            for partition_id, head in heads.items()
            if (self.last(partition_id) or 0) < head
        }


def _numbered(stream: _Stream, partition_id, offset: int, number: int, height: int, leaf) -> RecordResult:
    last = stream.last
    if last is not None and number <= last:
        return RecordResult(partition_id, offset, REPEATED, number, height)
    if last is not None and number > last + 1:
        return RecordResult(partition_id, offset, GAP, number, height, last, leaf=leaf)
    stream.last, stream.height = number, height
    return RecordResult(partition_id, offset, NEXT, number, height, leaf=leaf)
