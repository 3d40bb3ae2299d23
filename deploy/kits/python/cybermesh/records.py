"""The rule of whoever consumes `control.*`: a record is applied only if it is proven and its number follows.

    epochs -> epoch changes: whose signatures count -.
    commits -> certified decisions --------------+-> outbox roots by height -> every other record

`Records` reads nothing itself. Hand it the records of each partition in order; it says what became of each. One
whose proof was not seen yet waits, and what stands behind it in its partition too. It is given up as
`record.unproven` only after `asks` and `settle`: between them the caller reads commits and epochs up to their
ends. A waiting partition should be paused once `room` says so.

Refuses with `record.*`, `wire.*`, `proof.*`, `epoch_change.*`, `certificate.*` and `receipt.*`.
"""

from collections import deque
from dataclasses import dataclass

from . import hashes
from .agreement import Decision, EpochChange
from .epochs import KnownEpochs
from .genesis import open_genesis
from .limits import DECISION_BYTES_MAX, KIB, PARTITIONS_MAX, QC_BYTES_MAX, TOPICS_MAX
from .receipt import GROUNDS, check_grounds, prove
from .refusal import Refusal, ensure
from .schema import NUMBER, U16, ListOf, Record, Word, ascending, decode_canonical
from .transactions import check_in_outbox, record_from_bytes

COMMITS, EPOCHS = ("control.commits.v1", 0), ("control.epochs.v1", 0)
NEXT, REPEATED, GAP, REFUSED = "next", "repeated", "gap", "refused"
# Where a consumer without memory begins: at the first proven record.
ANYWHERE = None
WAITING_MAX = 1024
WAITING_BYTES_MAX = 4096 * KIB


class TopicHeads(Record):
    """The newest number of each partition of a topic, the topic by its place in the genesis."""

    FIELDS = {"topic": U16, "seqs": ListOf(NUMBER, PARTITIONS_MAX)}


class OutboxHeads(Word):
    """The newest numbers of all topics."""

    NAME, BYTES_MAX = "outbox heads", 512 * KIB
    KIND = ListOf(TopicHeads, TOPICS_MAX)

    def check_shape(self) -> None:
        ensure(ascending(one.topic for one in self.content), "wire.malformed", "heads not ascending by topic")

    def hash(self) -> bytes:
        """What decisions commit to."""
        return hashes.tagged(hashes.HEADS, self.encoded())


class CommitsRecord(Record):
    """A decision that sends something out, why it is to be believed, and the newest numbers after it."""

    NAME, BYTES_MAX = (
        "commits record",
        2 * DECISION_BYTES_MAX + QC_BYTES_MAX + 4 * KIB + OutboxHeads.BYTES_MAX,
    )
    FIELDS = {"decision": Decision, "grounds": GROUNDS, "heads": OutboxHeads}

    def check_shape(self) -> None:
        self.decision.check_shape()
        check_grounds(self.grounds)
        self.heads.check_shape()
        outbox = self.decision.outbox
        ensure(outbox.heads_hash == self.heads.hash(), "record.heads", "other heads than the decision names")
        ensure(outbox.count > 0, "record.heads", "a height that sends nothing has no commits record")


@dataclass
class Read:
    """What became of a record: NEXT (apply it), REPEATED, GAP (behind number `after`) or REFUSED."""

    place: tuple
    offset: int
    judged: str
    number: int | None = None
    height: int | None = None
    after: int | None = None
    refusal: Refusal | None = None
    leaf: object = None


@dataclass
class _Stream:
    last: int | None
    waiting: deque
    size: int = 0


class Records:
    """A consumer of some topics, all by default, from after a number on; always of commits and epochs."""

    def __init__(
        self, genesis: bytes, chain: bytes, topics=None, begin: int | None = ANYWHERE, any_order: bool = False
    ):
        # Saved records prove what they can in whatever order. Who consumes live takes no new past: keys may have ended.
        self.any_order = any_order
        trusted = open_genesis(genesis, chain)
        self.chain, self.known = chain, KnownEpochs(trusted, [], None)
        self.topics = [(one.topic, one.partitions) for one in trusted.topics]
        ensure(bool(self.topics), "record.partition", "a chain without a bus sends nothing")
        named = {COMMITS[0], EPOCHS[0], *(topics or [topic for topic, _ in self.topics])}
        places = [
            (topic, number) for topic, count in self.topics if topic in named for number in range(count)
        ]
        # Epochs are followed one by one from the first: nobody can begin between them.
        self.streams = {place: _Stream(0 if place == EPOCHS else begin, deque()) for place in places}
        self.outboxes, self.heads, self.rests_on = {}, {}, None
        # The height of the newest commits record that was applied.
        self.newest = 0

    def take(self, place: tuple, offset: int, value: bytes) -> None:
        """Takes the next record of a partition; what is not followed is dropped."""
        if place in self.streams:
            self.streams[place].waiting.append([offset, value, "new"])
            self.streams[place].size += len(value)

    def judge(self):
        """Yields a `Read` for whatever can be judged now."""
        others = [place for place in self.streams if place not in (EPOCHS, COMMITS)]
        for place in (EPOCHS, COMMITS, *others):
            stream = self.streams[place]
            while stream.waiting:
                offset, value, patience = stream.waiting[0]
                try:
                    found = self._prove(place, value)
                    if found is None and patience != "over":
                        break
                    ensure(found is not None, "record.unproven", "nothing in the topics proves it")
                except Refusal as refusal:
                    stream.waiting.popleft()
                    stream.size -= len(value)
                    yield Read(place, offset, REFUSED, refusal=refusal)
                    continue
                stream.waiting.popleft()
                stream.size -= len(value)
                read = _numbered(stream, place, offset, *found)
                if place == COMMITS and read.judged in (NEXT, REPEATED):
                    self.newest = max(self.newest, read.height)
                yield read

    def _prove(self, place: tuple, value: bytes):
        """Number, height and leaf; None while the proof may still come."""
        if place == EPOCHS:
            epoch_change = decode_canonical(EpochChange, value)
            if epoch_change.decision.epoch == len(self.known.committees) - 1:
                self.known.extend(epoch_change)
            return epoch_change.decision.epoch + 1, epoch_change.decision.height, None
        if place == COMMITS:
            return self._commit(decode_canonical(CommitsRecord, value))
        record = record_from_bytes(value)
        leaf = record.leaf
        ensure(
            (leaf.topic, leaf.partition) == place, "record.partition", f"it is of {leaf.topic}/{leaf.partition}"
        )
        if record.height not in self.outboxes:
            return None
        check_in_outbox(record, self.outboxes[record.height][1])
        return leaf.seq, record.height, leaf

    def _commit(self, record: CommitsRecord):
        decision, heads = record.decision, self._by_place(record.heads)
        known = self.outboxes.get(decision.height)
        number = heads.get(COMMITS, 0)
        if known is None or known[0] != decision.hash():
            if decision.height <= self.newest and not self.any_order:
                # The past is not told anew: whoever stole keys that have ended could sign any.
                late = f"height {decision.height}, behind {self.newest}"
                last = self.last(COMMITS)
                ensure(last is not None and number <= last, "record.order", late)
                return number, decision.height, None
            try:
                top = prove(record, self.chain, self.known)
            except Refusal as refusal:
                if refusal.code == "receipt.epoch_unknown":
                    return None
                raise
            self.rests_on = min(top.epoch, top.epoch if self.rests_on is None else self.rests_on)
            self.outboxes[decision.height] = decision.hash(), decision.outbox
        if number > self.heads.get(COMMITS, 0):
            self.heads = heads
        return number, decision.height, None

    def _by_place(self, heads: OutboxHeads) -> dict:
        named = [
            (self.topics[one.topic][0], one.seqs) for one in heads.content if one.topic < len(self.topics)
        ]
        return {(topic, number): seq for topic, seqs in named for number, seq in enumerate(seqs)}

    def room(self, place: tuple) -> bool:
        """Whether a partition should be read on now."""
        stream = self.streams[place]
        return len(stream.waiting) < WAITING_MAX and stream.size < WAITING_BYTES_MAX

    def waits_below(self, ends: dict) -> bool:
        """Whether a record that stands below these ends waits."""
        fronts = [(self.streams[place].waiting, end) for place, end in ends.items()]
        return any(waiting and waiting[0][0] < end for waiting, end in fronts)

    def asks(self) -> bool:
        """Whether records wait. Ends of commits and epochs that are taken after this call are above their proofs."""
        self._grow_older(self.streams, "new", "asked")
        return any(stream.waiting for stream in self.streams.values())

    def settle(self) -> None:
        """Commits and epochs were read up to those ends: what was asked about and is not proven is nothing."""
        self._grow_older(self.streams, "asked", "over")

    def settle_commits(self) -> None:
        """Epochs alone were: that is enough for commits. Many may wait behind a made-up one."""
        self._grow_older([COMMITS], "asked", "over")

    def _grow_older(self, places, old: str, new: str) -> None:
        for one in (one for place in places for one in self.streams[place].waiting):
            one[2] = new if one[2] == old else one[2]

    def last(self, place: tuple) -> int | None:
        """The newest number applied of a partition."""
        return len(self.known.committees) - 1 if place == EPOCHS else self.streams[place].last

    def go_on(self, place: tuple, number: int) -> None:
        """Goes on after this number: a gap was filled, or is given up."""
        self.streams[place].last = max(number, self.streams[place].last or 0)

    def behind(self) -> dict:
        """Partitions that the newest commits record knows to be further, with their newest number there."""
        heads = {place: self.heads.get(place, 0) for place in self.streams}
        return {place: head for place, head in heads.items() if (self.last(place) or 0) < head}

    def retired(self) -> int | None:
        """An ended epoch whose keys a proof rests on: who stole them could have made it since."""
        ended = self.rests_on is not None and self.known.has_ended(self.rests_on)
        return self.rests_on if ended else None


def _numbered(stream: _Stream, place, offset: int, number: int, height: int, leaf) -> Read:
    last = stream.last
    if last is not None and number <= last:
        return Read(place, offset, REPEATED, number, height)
    if last is not None and number > last + 1:
        return Read(place, offset, GAP, number, height, last, leaf=leaf)
    stream.last = number
    return Read(place, offset, NEXT, number, height, leaf=leaf)
