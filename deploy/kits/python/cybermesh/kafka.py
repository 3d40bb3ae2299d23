"""Kafka through its stock client (`pip install confluent-kafka`): signed events in, proven records out.

`SignedProducer` numbers, signs and sends events. `follow` tells which records of `control.*` may be applied.
`settings` are those of the client: `{"bootstrap.servers": "broker:9092"}`, and what the broker demands.
"""

import json
import subprocess
import time
import zlib

from .event import SignedEvent, sign_event
from .event_json import event_from_fields
from .event_rules import check_fields
from .keyring import KeySet
from .records import COMMITS, EPOCHS, GAP, NEXT, REFUSED, Read, Records
from .refusal import Refusal
from .seqs import Seqs

# Whoever waits so long for a broker is told.
WAIT_S = 30
TAIL_RECORDS = 1000


def highest_of_cluster(kid: bytes, stream: int) -> int:
    """The highest number that the cluster has seen of a stream: asked of a node, proven by `cybermesh`."""
    asked = ["cybermesh", "--output", "json", "state", "get", "stream", f"{kid.hex()}/{stream}"]
    answer = subprocess.run(asked, capture_output=True, text=True, check=False)
    if answer.returncode not in (0, 5):  # 5: the state holds nothing about it.
        raise OSError(f"no node says which numbers are spent: {answer.stderr.strip()}")
    return json.loads(answer.stdout).get("highest_seq", 0)


class SignedProducer:
    """Sends signed events to one topic, with one stream for each partition: its order is the partition's.

    Where `seqs` knows nothing of a stream (a new producer, or a lost file), the stream goes on above what the
    cluster has seen, as `highest` tells, and above what still stands in the partition.
    """

    def __init__(self, settings: dict, topic: str, keys: KeySet, seqs: Seqs, highest=highest_of_cluster):
        import confluent_kafka

        self.client, self.settings = confluent_kafka, settings
        self.topic, self.keys, self.seqs, self.highest = topic, keys, seqs, highest
        self.kid, self.failed = keys.bundle.kid(), []
        # For transactions. Nodes read aborted events too: what is signed is said.
        self.kafka = confluent_kafka.Producer({"enable.idempotence": True, **settings})
        self.partitions = len(self.kafka.list_topics(topic, WAIT_S).topics[topic].partitions)
        if not self.partitions:
            raise OSError(f"the broker has no topic {topic}")

    def send(self, event: dict, headers=None) -> bytes:
        """Signs and sends an event with the field names of `event.proto`; numbers and time are filled in."""
        entity = event["entity_value"].encode("utf-8")
        partition = zlib.crc32(entity) % self.partitions
        own = {"schema_version": 1, "created_at_ms": time.time_ns() // 1_000_000, **event}
        own |= {"stream": partition, "seq": 1}
        # An invalid field must not use a number: the chain would report a gap.
        check_fields(event_from_fields(own, self.kid))
        own["seq"] = self._next(partition)
        signed = sign_event(event_from_fields(own, self.kid), self.keys)
        self._produce(partition, entity, signed, headers)
        return signed

    def flush(self, seconds: float = WAIT_S) -> int:
        """Waits until all is delivered, once more with what has failed; how many events are still not."""
        failed, self.failed = self.failed, []
        for event in failed:
            self._produce(*event)
        return self.kafka.flush(seconds) + len(self.failed)

    def _produce(self, *event) -> None:
        partition, key, value, headers = event

        def delivered(error, _message):
            if error is not None:
                self.failed.append(event)

        while True:
            try:
                self.kafka.produce(
                    self.topic, value, key, partition, on_delivery=delivered, headers=headers or []
                )
                self.kafka.poll(0)
                return
            except BufferError:  # The client's queue is full.
                self.kafka.poll(1)

    def _next(self, stream: int) -> int:
        seq = self.seqs.next(self.kid, stream)
        while seq is None:
            self.seqs.begin(self.kid, stream, max(self.highest(self.kid, stream), self._tail(stream)))
            seq = self.seqs.next(self.kid, stream)
        return seq

    def _tail(self, partition: int) -> int:
        """The highest own number in a partition: its newest own event has it, so it is read from behind."""
        place = self.client.TopicPartition(self.topic, partition)
        # Aborted events are spent as well.
        reader = _reader(self.client, self.settings, "read_uncommitted")
        try:
            low, end = _ends(self.client, reader, place)
            step, found = TAIL_RECORDS, 0
            while end > low and not found:
                begin = max(low, end - step)
                reader.assign([self.client.TopicPartition(self.topic, partition, begin)])
                found = self._newest_own(_up_to(reader, end))
                end, step = begin, 2 * step
            return found
        finally:
            reader.close()

    def _newest_own(self, values) -> int:
        """The highest number with an own signature: whoever may write to the topic could claim any other."""
        claimed = []
        for value in values:
            try:
                claimed.append(SignedEvent.decode(value))
            except Refusal:
                continue
        for signed in sorted(claimed, key=lambda one: one.event.seq, reverse=True):
            try:
                signed.verify(self.keys.bundle)
                return signed.event.seq
            except Refusal:
                continue
        return 0


def _reader(client, settings: dict, isolation: str):
    own = {"group.id": "cybermesh-kit", "enable.auto.commit": False, "enable.partition.eof": True}
    return client.Consumer({**own, "auto.offset.reset": "earliest", **settings, "isolation.level": isolation})


def _ends(client, reader, part):
    """Where a partition begins and ends. Its leader may change while one asks."""
    until = time.monotonic() + WAIT_S
    while True:
        try:
            return reader.get_watermark_offsets(part, WAIT_S)
        except client.KafkaException:
            if time.monotonic() > until:
                raise
            time.sleep(0.2)


def _position(message) -> int:
    """How far a partition was read: behind a record, or at the partition's end. Raises what else a client says."""
    error = message.error()
    if error is None:
        return message.offset() + 1
    if error.name() != "_PARTITION_EOF":
        raise OSError(error.str())
    return message.offset()


def _up_to(reader, end: int):
    position = 0
    while position < end:
        message = reader.poll(WAIT_S)
        if message is None:
            raise OSError("the broker is silent")
        position = _position(message)
        if message.error() is None and position <= end:
            yield message.value() or b""


def follow(settings: dict, genesis: bytes, chain: bytes, topics):
    """Yields lists of what became of the records of some topics, for ever; apply those with `judged == NEXT`.

    The first list holds all that stands there now, so that nobody acts on half of it; each later one what has come
    since, which may be nothing. A GAP says that records are missing, or that their proofs have expired.
    """
    return follow_records(settings, Records(genesis, chain, topics))


def follow_records(settings: dict, records: Records, tail: int | None = None):
    """`follow` for a caller that fills gaps by `records.go_on`. With `tail`, it reads only the last offsets of the past."""
    import confluent_kafka as client

    reader = _reader(client, settings, "read_committed")
    # Sees the ends of logs as they are, whatever transactions are open.
    watcher = _reader(client, settings, "read_uncommitted")
    parts = {place: client.TopicPartition(*place) for place in records.streams}
    # How far each partition was read; the ends that proofs lie below.
    reached, proofs = dict.fromkeys(parts, 0), None
    paused, found, gaps = set(), [], _Gaps(records)
    # The first pass reads what stands. Each later pass reads what the commits records of the one before announced.
    passes, announced = 0, {}

    def begin(place: tuple) -> int:
        # Every epoch change is needed, however old it is.
        if tail is None or place == EPOCHS:
            return client.OFFSET_BEGINNING
        low, high = _ends(client, watcher, parts[place])
        return max(low, high - tail)

    def ends(places) -> dict:
        return {place: _ends(client, watcher, parts[place])[1] for place in places}

    def are_reached(ends: dict) -> bool:
        return all(reached[place] >= end for place, end in ends.items())

    try:
        reader.assign([client.TopicPartition(*place, begin(place)) for place in parts])
        stood = ends(parts)
        while True:
            for message in reader.consume(500, 0.2):
                place = message.topic(), message.partition()
                reached[place] = _position(message)
                if message.error() is None:
                    records.take(place, message.offset(), message.value() or b"")
            if proofs and are_reached(proofs):
                records.settle()
                proofs = None
            elif proofs and reached[EPOCHS] >= proofs[EPOCHS]:
                records.settle_commits()
                # So many made-up ones that their end is not read before those behind the first are asked about, too.
                proofs = proofs if records.room(COMMITS) else None
            found += gaps.judge()
            if proofs is None and records.asks():
                proofs = ends((COMMITS, EPOCHS))
            full = {place for place in parts if not records.room(place)}
            reader.pause([parts[place] for place in full - paused])
            reader.resume([parts[place] for place in paused - full])
            paused = full
            if are_reached(stood) and not records.waits_below(stood):
                found += gaps.missing(announced, stood)
                announced = gaps.announced()
                stood, passes = ends(announced), passes + 1
            if passes >= 2:
                yield found
                found = []
    finally:
        reader.close()
        watcher.close()


class _Gaps:
    """Finds the gaps that do not show between the numbers of two proven records."""

    def __init__(self, records: Records):
        self.records = records
        # The highest number of each partition that the caller has heard of, as a record or as a gap.
        self.told = {}

    def judge(self) -> list:
        """The records that can be judged now, without commits and epochs."""
        begun = {place for place in self.records.streams if self.records.last(place) is not None}
        return [self._mark(read, begun) for read in self.records.judge() if read.place not in (COMMITS, EPOCHS)]

    def _mark(self, read: Read, begun: set) -> Read:
        """Makes a GAP of a record whose predecessors have expired, or that no commits record is left to prove."""
        if read.judged == NEXT and read.place not in begun and read.number > 1:
            read.judged, read.after = GAP, 0
        elif read.judged == REFUSED and read.refusal.code == "record.unproven" and not self.records.heads:
            read.judged, read.after = GAP, self.records.last(read.place) or 0
        if read.number:
            begun.add(read.place)
            self.told[read.place] = max(read.number, self.told.get(read.place, 0))
        return read

    def announced(self) -> dict:
        """The numbers that the newest commits record names, where the caller has not heard of them."""
        behind = self.records.behind().items()
        return {place: head for place, head in behind if place not in (COMMITS, EPOCHS) and self._lacks(place, head)}

    def missing(self, announced: dict, ends: dict) -> list:
        """A GAP without a leaf for each partition that was read to its end, and lacks an announced number."""
        lacking = {place: head for place, head in announced.items() if self._lacks(place, head)}
        self.told |= lacking
        last = self.records.last
        return [Read(place, ends[place], GAP, head, after=last(place) or 0) for place, head in lacking.items()]

    def _lacks(self, place: tuple, number: int) -> bool:
        return max(self.told.get(place, 0), self.records.last(place) or 0) < number
