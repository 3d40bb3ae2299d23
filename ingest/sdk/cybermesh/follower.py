"""Follows one topic of `control.*` from a position, and yields each proven record once, or a `Gap`.

The commits records lead. Each names the hash of the one before it, and the newest number of each partition. The follower
therefore knows which record comes next, and drops all others: forgeries, repeats, and records that are out of order.
Only a node can reveal that Kafka withholds the newest commits records, so the follower asks one at intervals.

The follower reads no commits record before its position. It keeps one decision, and a bounded queue for each partition.
"""

import re
import time
from collections.abc import Generator, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from math import inf

from . import cbor
from .announced import decode_value
from .cluster import Answer, Cluster
from .consensus import Decision
from .genesis import Genesis
from .kafka import Entry, Partitions
from .nodes import Node
from .receipt import prove
from .records import COMMITS, EPOCHS, CommitsRecord, check_emitted, read_record
from .refusal import Refusal, ensure

NOW, OLDEST = "now", "oldest"
EXPIRED, MISSING, STALLED, UNREACHABLE = "expired", "missing", "stalled", "unreachable"
# 15 s cover the takeover by another bridge.
PATIENCE_S = 15
# A record usually follows its commits record within this time.
USUAL_S = 0.25
# A bridge may learn of an epoch this much earlier than the follower's nodes.
EPOCH_WAIT_S = 1
# A node may be a little behind Kafka, so a follower that starts at a node's height steps back this many records.
OVERLAP = 32
HEADS_SPACE = b"\x11*\0"


@dataclass(frozen=True)
class Record:
    """A proven record. The topic determines the encoding of `value`. Only the record of an applied event has `event`."""

    position: str
    height: int
    partition: int
    seq: int
    key: bytes
    value: bytes
    event: bytes


@dataclass(frozen=True)
class Gap:
    """The follower cannot give all records. `note` is for people, and `cause` is one of these:

    - `expired`: Kafka has deleted records or their proofs. The follower continues after them.
    - `missing`: Kafka lacks records or their proofs, but has older ones. The follower continues after them.
    - `stalled`: a node proves records that have not reached Kafka; check the bridges. The follower waits for them.
    - `unreachable`: no node proves a recent state, so Kafka could withhold the newest records. The follower continues.
    """

    position: str
    cause: str
    note: str


class Follower:
    """The position in one topic. `height` and `decision` are those of the last height whose records are all done."""

    def __init__(self, genesis: Genesis, topic: str, settings: dict, cluster: Cluster, patience_s: float):
        names = [name for name, _ in genesis.topics]
        if topic not in names or topic in (COMMITS[0], EPOCHS[0]):
            raise ValueError(f"{topic} is not a topic of the chain's records, such as control.events.v1")
        self.chain, self.topic, self.index = genesis.committee.chain, topic, names.index(topic)
        self.partitions = [(topic, number) for number in range(genesis.topics[self.index][1])]
        self.settings, self.cluster, self.patience_s = settings, cluster, patience_s
        self.epochs_asked = -inf

        self.height, self.decision, self.seqs = 0, self.chain, [0] * len(self.partitions)
        # The search for the next record of each partition begins at this offset.
        self.offsets = dict.fromkeys([COMMITS, *self.partitions], 0)
        # For a partition with a reported gap: the last number that it lacks, and an offset. That holds only for the
        # commits records below this offset.
        self.holes = {}

    def records(self, position: str) -> Generator[Record | Gap, None, None]:
        """Yields the records after a position, which may also be `NOW` or `OLDEST`."""
        with closing(Partitions(self.settings)) as kafka:
            if position == NOW:
                self.start_now(kafka, "the newest records", lambda _node, _decision: None)
            elif position != OLDEST:
                self._resume(position)
            yield from self.follow(kafka)

    def start_now(self, kafka: Partitions, what: str, read_state) -> Answer:
        """Moves to the newest height, and returns the result of `read_state(node, decision)` for that height."""
        for partition in self.offsets:
            oldest, end = kafka.bounds(partition)
            self.offsets[partition] = max(oldest, end - OVERLAP)

        def read(node: Node) -> tuple:
            seqs, decision = self._newest(node)
            ensure(decision.height >= self.height, "state_proof.height", "the state is behind the follower")
            return (seqs, read_state(node, decision)), decision

        answer = self.cluster.read(what, read)
        (self.seqs, state), decision = answer.value, answer.decision
        self.height, self.holes = decision.height, {}
        self.decision = decision.hash() if decision.outbox.count else decision.outbox.previous
        return replace(answer, value=state)

    def follow(self, kafka: Partitions) -> Iterator[Record | Gap]:
        """Yields the records after the follower's position without end."""
        self._ask_for_epochs()
        for partition, offset in self.offsets.items():
            kafka.seek(partition, offset)

        # `later` has the lowest proven commits record that came before its turn, and the offset of the first such one.
        # `owed` has the heads that a node proved before the round.
        later, owed = None, []
        while True:
            stuck_at = self.height if later else None
            later = yield from self._read_commits(kafka, later)
            if later and (self.height == stuck_at or self._has_expired(kafka, COMMITS)):
                yield from self._jump(kafka, *later)
                later = None
                continue

            if any(seq < head for seq, head in zip(self.seqs, owed)):
                cause = EXPIRED if self._has_expired(kafka, COMMITS) else STALLED
                note = f"Kafka lacks the heights after {self.height}, which a node proves"
                yield Gap(self.position(), cause, note)
            try:
                owed = self.cluster.read_recent("a recent state", self._newest).value
            except OSError as error:
                yield Gap(self.position(), UNREACHABLE, str(error))

    def position(self) -> str:
        """Returns the position as text."""
        numbers = ",".join(map(str, [self.height, *self.seqs, *self.offsets.values()]))
        return f"{self._label()}{self.decision.hex()}:{numbers}"

    def _label(self) -> str:
        return f"{self.chain[:4].hex()}:{self.topic}:"

    def _resume(self, position: str) -> None:
        count = len(self.partitions)
        found = re.fullmatch(re.escape(self._label()) + r"([0-9a-f]{64}):(\d+(?:,\d+)*)", position.strip())
        if not found or found[2].count(",") != 2 * count + 1:
            raise ValueError(
                f"the position is damaged, or belongs to another chain or topic than {self.topic}"
            )
        self.height, *numbers = map(int, found[2].split(","))
        self.decision, self.seqs = bytes.fromhex(found[1]), numbers[:count]
        self.offsets = dict(zip(self.offsets, numbers[count:]))

    def _newest(self, node: Node) -> tuple[list[int], Decision]:
        """Returns the topic's heads in a recent state of the node, and the decision of that state."""
        key = HEADS_SPACE + self.index.to_bytes(2)
        row, decision = node.row(f"heads/{self.topic}", "", key)
        return self._padded(cbor.decode(row)[0] if row else []), decision

    def _padded(self, heads: list[int]) -> list[int]:
        return (heads + [0] * len(self.partitions))[: len(self.partitions)]

    def _read_commits(self, kafka: Partitions, later: tuple | None) -> Generator:
        """Yields the records of the commits records that arrive within the patience, and returns the new `later`."""
        for entry in kafka.scan(COMMITS, self.patience_s):
            commit = self._proven_commit(entry, later[0].decision.height if later else inf)
            if commit is None:
                continue
            kafka.confirm(COMMITS, entry)
            if commit.decision.outbox.previous != self.decision:
                later = commit, later[1] if later else entry.offset
                if self._has_expired(kafka, COMMITS):
                    break
                continue

            self.offsets[COMMITS] = entry.offset
            for number, head in enumerate(self._padded(commit.heads_of(self.index))):
                while self.seqs[number] < head:
                    yield from self._next_record(kafka, number, head, commit.decision)
            self.height, self.decision = commit.decision.height, commit.decision.hash()
            self.offsets[COMMITS] = entry.offset + 1
            if later and later[0].decision.outbox.previous == self.decision:
                kafka.seek(COMMITS, later[1])
                later = None
        return later

    def _proven_commit(self, entry: Entry, below: float) -> CommitsRecord | None:
        """Returns a commits record that is valid and new. From the height `below` on, no signature is worth a check."""
        with suppress(Refusal):
            commit = decode_value(CommitsRecord, entry.value)
            if self.height < commit.decision.height < below:
                self._prove(commit, entry.fetched + EPOCH_WAIT_S)
                self.cluster.raise_floor(commit.decision)
                return commit
        return None

    def _prove(self, commit: CommitsRecord, due: float) -> None:
        """Proves a decision. Its epoch counts as unknown only by answers that the nodes gave after `due`."""
        try:
            prove(commit.decision, commit.decision_proof, self.chain, self.cluster.known)
        except Refusal as refusal:
            if refusal.code != "receipt.epoch_unknown" or self.epochs_asked >= due:
                raise
            time.sleep(max(0.0, due - time.monotonic()))
            self._ask_for_epochs()
            prove(commit.decision, commit.decision_proof, self.chain, self.cluster.known)

    def _ask_for_epochs(self) -> None:
        self.epochs_asked = time.monotonic()
        self.cluster.update_epochs()

    def _next_record(self, kafka: Partitions, number: int, head: int, decision: Decision) -> Iterator:
        """Yields the next record of a partition, or skips the missing records up to `head`. A new hole gives a gap."""
        partition, wanted = self.partitions[number], self.seqs[number] + 1
        last_lacking, commits_end = self.holes.get(partition, (0, 0))
        if wanted <= last_lacking and self.offsets[COMMITS] < commits_end:
            self.seqs[number] = min(last_lacking, head)
            return

        # The lowest later number, and the offset of the first later record. Both may be forged, which only costs a search.
        lowest, offset_of_later = inf, None
        for is_usual in (True, False):
            if not is_usual:
                is_expired, (_, commits_end) = self._has_expired(kafka, partition), kafka.bounds(COMMITS)
            # Kafka may have deleted only repeats, and the record of a recent decision may still come.
            is_old = time.time() - decision.time_us / 1e6 > self.patience_s
            wait_s = USUAL_S if is_usual else 0 if is_expired and is_old else self.patience_s
            for entry, record in _records(kafka, partition, wait_s):
                leaf = record.leaf
                if leaf.seq == wanted and _is_in(record, decision):
                    kafka.confirm(partition, entry)
                    self.seqs[number], self.offsets[partition] = wanted, entry.offset + 1
                    yield Record(
                        self.position(), record.height, number, wanted, leaf.key, leaf.value, leaf.event
                    )
                    return
                if leaf.seq > wanted:
                    lowest = min(lowest, leaf.seq)
                    offset_of_later = entry.offset if offset_of_later is None else offset_of_later

        if offset_of_later is not None:
            self.offsets[partition] = offset_of_later
            kafka.seek(partition, offset_of_later)
        self.holes[partition], self.seqs[number] = (lowest - 1, commits_end), min(lowest - 1, head)
        note = f"Kafka lacks records of {self.topic}/{number} from number {wanted}, height {decision.height}"
        yield Gap(self.position(), EXPIRED if is_expired else MISSING, note)

    def _jump(self, kafka: Partitions, commit: CommitsRecord, offset: int) -> Iterator[Gap]:
        """Continues at a commits record whose predecessor is lacking. Only records without a proof give a gap."""
        cause = EXPIRED if self._has_expired(kafka, COMMITS) else MISSING
        height, before = commit.decision.height, list(self.seqs)
        for number, head in enumerate(self._padded(commit.heads_of(self.index))):
            if self.seqs[number] < head:
                self._skip_below(kafka, number, head, height)

        note = f"Kafka lacks the proofs of the heights {self.height + 1} to {height - 1}"
        self.height, self.decision = height - 1, commit.decision.outbox.previous
        self.offsets[COMMITS] = offset
        kafka.seek(COMMITS, offset)
        if self.seqs != before:
            yield Gap(self.position(), cause, note)

    def _skip_below(self, kafka: Partitions, number: int, head: int, height: int) -> None:
        """Skips the records of a partition below a height. A forged record can only widen the reported gap."""
        partition, last = self.partitions[number], head
        for entry, record in _records(kafka, partition, USUAL_S):
            if record.height >= height and record.leaf.seq > self.seqs[number]:
                last, self.offsets[partition] = min(head, record.leaf.seq - 1), entry.offset
                kafka.seek(partition, entry.offset)
                break
        self.seqs[number] = last

    def _has_expired(self, kafka: Partitions, partition: tuple) -> bool:
        return kafka.bounds(partition)[0] > self.offsets[partition]


def _records(kafka: Partitions, partition: tuple, wait_s: float) -> Iterator[tuple]:
    """Yields the entries of a scan that are well-formed, each with its unproven record."""
    for entry in kafka.scan(partition, wait_s):
        with suppress(Refusal):
            yield entry, read_record(partition, entry.value)


def _is_in(record, decision: Decision) -> bool:
    with suppress(Refusal):
        check_emitted(record, decision)
        return True
    return False
