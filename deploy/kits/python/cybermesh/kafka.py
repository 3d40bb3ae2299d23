"""Produces signed events and consumes verified records with `confluent-kafka`.

`SignedProducer` numbers, bundles, signs and sends events. `follow` verifies the records of `control.*`. `settings` is
the client configuration, such as `{"bootstrap.servers": "broker:9092"}` plus any credentials. Both need the extra
`kafka` of the package.
"""

import threading
import time
import zlib
from collections import deque, namedtuple
from collections.abc import Callable, Generator, Iterable, Mapping
from concurrent.futures import Future
from contextlib import suppress
from itertools import groupby, islice

from .bundle import Bundle, sign_bundle
from .event_json import event_from_fields
from .event_rules import check_fields
from .events import check_payload, decode_event, decode_wrapper, event_id
from .genesis import open_genesis
from .keyring import KeySet
from .limits import (
    BUNDLE_BYTES_MAX,
    BUNDLE_BYTES_SAFE,
    BUNDLE_EVENTS_MAX,
    EVENT_BYTES_MAX,
    NUMBER_MAX,
    SIGNED_EVENT_OVERHEAD_MAX,
)
from .messages import BUNDLE, EVENT
from .protobuf import encode
from .readers import Reader
from .records import COMMITS, EPOCHS, GAP, NEXT, REFUSED, REPEATED, RecordResult, RecordVerifier
from .refusal import Refusal, ensure
from .seqs import Seqs

# The timeout of broker requests.
WAIT_S = 30
# The records that the scan of a partition holds in memory. Without forgeries, they cost at most one signature check.
SCAN_RECORDS = 1000
# A commits record precedes the other records of its height. 15 s cover a takeover by another bridge between them.
LATE_S = 15
# A lying bridge can write a record just before its commits record, so a consumer waits this long for a proof.
PROOF_WAIT_S = 1
# A busy producer gathers events for this long.
GATHER_S = 0.005
# The events of a bundle. The remainder holds the signatures, the nonces and the framing.
GATHER_BYTES_MAX = BUNDLE_BYTES_SAFE - SIGNED_EVENT_OVERHEAD_MAX
# The severities of the critical lane.
CRITICAL = (5, 6)

_Gathered = namedtuple("_Gathered", "event size cursor future encrypt")


class SignedProducer:
    """Sends events in signed bundles to one topic. Each partition has its own stream, which preserves the order.

    An idle producer sends an event at once. While bundles are in flight, the producer gathers events for at most 5 ms,
    or until a critical event arrives. `event_bytes` is the limit of the chain's genesis. Several threads may send.
    `defaults` has the fields that an event may leave out. `Home.producer` fills in all arguments.

    A stream may be missing from `seqs` because the producer is new or the file was lost. The stream then resumes
    above both the cluster's highest number (`highest`) and the highest number in the partition.

    With `encrypt_for`, only ciphertexts reach the file and the broker. Without a proven key, `send` raises a `Refusal`.
    """

    def __init__(
        self,
        settings: Mapping[str, object],
        topic: str,
        keys: KeySet,
        seqs: Seqs,
        highest: Callable[[bytes, int], int],
        event_bytes: int = EVENT_BYTES_MAX,
        encrypt_for: Reader | None = None,
        defaults: Mapping[str, object] | None = None,
        first_stream: int = 0,
    ):
        import confluent_kafka

        self.client, self.settings, self.defaults = confluent_kafka, settings, defaults or {}
        self.topic, self.keys, self.seqs, self.highest, self.first_stream = (
            topic,
            keys,
            seqs,
            highest,
            first_stream,
        )
        self.kid, self.event_bytes, self.encrypt_for = keys.key_list.kid(), event_bytes, encrypt_for
        self.lock, self.gathered, self.timer, self.due = threading.RLock(), [], None, 0.0
        self.delivered, self.failed = deque(), deque(seqs.unsent(self.kid, topic))
        # The client is public for use in transactions. Nodes also execute events of aborted transactions.
        self.kafka = confluent_kafka.Producer({"enable.idempotence": True, "linger.ms": 0, **settings})
        self.partitions = len(self.kafka.list_topics(topic, WAIT_S).topics[topic].partitions)
        if not self.partitions:
            raise OSError(f"the broker has no topic {topic}")
        self._resend()

    def send(self, event: Mapping[str, object], cursor: int | None = None) -> Future[bytes]:
        """Sends an event with the field names of `event.proto`; numbers and time are filled in.

        The future yields the event's id once its bundle is on disk. From then on a crash cannot lose the event.
        `cursor` is the event's position in the caller's input, and is stored together with the bundle.
        """
        stream = self.first_stream + zlib.crc32(event["entity_value"].encode("utf-8")) % self.partitions
        # An invalid event must not use a number, and must not cause the refusal of its neighbours.
        numbered = {**self.defaults, **event, "producer": self.kid.hex(), "stream": stream, "seq": NUMBER_MAX}
        draft = event_from_fields(numbered, self.kid)
        encrypt = self.encrypt_for.cipher_for(draft) if self.encrypt_for else lambda _event: None
        # This trial gives the size, and finds an invalid key. The final ciphertext needs the event's number.
        encrypt(draft)
        encoded = encode(EVENT, draft)
        ensure(
            len(encoded) <= self.event_bytes,
            "event.too_large",
            f"an event has at most {self.event_bytes} bytes",
        )
        check_fields(draft)
        check_payload(draft)
        entry = _Gathered(draft, len(encoded), cursor, Future(), encrypt)
        entry.future.set_running_or_notify_cancel()
        with self.lock:
            if not self.seqs.has(self.kid, stream):
                self.seqs.begin(
                    self.kid, stream, self._scan(stream - self.first_stream, self.highest(self.kid, stream))
                )
            if sum(other.size for other in self.gathered) + entry.size > GATHER_BYTES_MAX:
                self._close()
            self.kafka.poll(0)
            is_due = time.monotonic() >= self.due if self.gathered else len(self.kafka) == 0
            if is_due or draft.severity_id in CRITICAL or len(self.gathered) + 1 == BUNDLE_EVENTS_MAX:
                self._close(entry)
            else:
                self._gather(entry)
        return entry.future

    def cursor(self) -> int:
        """Returns the cursor of the newest event on disk, or 0. After a crash, the caller resumes its input there."""
        with self.lock:
            return self.seqs.cursor(self.kid, self.topic)

    def flush(self, seconds: float = WAIT_S) -> int:
        """Sends gathered events and failed bundles, waits for delivery, and returns the number of undelivered bundles."""
        with self.lock:
            self._resend()
            self._close()
            undelivered = self.kafka.flush(seconds) + len(self.failed)
            self._close()
            return undelivered

    def _gather(self, entry: _Gathered) -> None:
        if not self.gathered:
            self.due, self.timer = (
                time.monotonic() + GATHER_S,
                threading.Timer(GATHER_S, self._close_when_due),
            )
            self.timer.start()
        self.gathered.append(entry)

    def _close_when_due(self) -> None:
        with self.lock:
            # Another call may have closed these events while the timer waited for the lock.
            if self.timer is threading.current_thread():
                self._close()

    def _close(self, *last: _Gathered) -> None:
        """Stores the gathered events as bundles with one sync, and sends them. After an error they stay gathered."""
        entries = [*self.gathered, *last]
        cursors = [entry.cursor for entry in entries if entry.cursor is not None]
        by_stream = sorted(entries, key=lambda entry: entry.event.stream)
        with self.seqs.file:
            while self.delivered:
                self.seqs.forget(self.delivered.popleft())
            bundles = [
                self._store(list(run))
                for _, run in groupby(by_stream, lambda entry: _bundle_key(entry.event))
            ]
            if cursors:
                self.seqs.set_cursor(self.kid, self.topic, cursors[-1])
        self.gathered, self.timer = [], None
        for bundle in bundles:
            self._produce(bundle)
        for entry in entries:
            entry.future.set_result(event_id(encode(EVENT, entry.event)))

    def _store(self, entries: list) -> tuple:
        stream = entries[0].event.stream
        for seq, entry in enumerate(entries, self.seqs.spend(self.kid, stream, len(entries))):
            entry.event.seq = seq
            entry.encrypt(entry.event)
        return self.seqs.keep(
            self.kid, self.topic, stream, sign_bundle([entry.event for entry in entries], self.keys)
        )

    def _resend(self) -> None:
        for _ in range(len(self.failed)):
            self._produce(self.failed.popleft())

    def _produce(self, bundle: tuple) -> None:
        row_id, stream, value = bundle

        def on_delivery(error, _message):
            if error is None:
                self.delivered.append(row_id)
            else:
                self.failed.append(bundle)

        while True:
            try:
                return self.kafka.produce(
                    self.topic, value, partition=stream - self.first_stream, on_delivery=on_delivery
                )
            except BufferError:  # The client's queue is full.
                self.kafka.poll(1)
            except self.client.KafkaException as error:  # For example, no transaction is open.
                return on_delivery(error, None)

    def _scan(self, partition: int, highest: int) -> int:
        """Raises `highest` to this producer's highest sequence number in a partition.

        The scan reads each retained record once, up to the present end. It cannot stop at the producer's last bundle,
        because any writer of the topic can replay an old one.
        """
        # Aborted events also consume their numbers.
        reader = _reader(self.client, self.settings, "read_uncommitted")
        try:
            low, end = _ends(self.client, reader, self.client.TopicPartition(self.topic, partition))
            reader.assign([self.client.TopicPartition(self.topic, partition, low)])
            values = _up_to(reader, end)
            while end > low and (chunk := list(islice(values, SCAN_RECORDS))):
                highest = self._highest_own(chunk, self.first_stream + partition, highest)
            return highest
        finally:
            reader.close()

    def _highest_own(self, values: list, stream: int, highest: int) -> int:
        """Raises `highest` to the stream's highest signed number. Any writer can forge numbers, and copy other streams."""
        claimed = []
        # For speed, the scan decodes only records that contain the key's id, and only their last event.
        for value in (value for value in values if self.kid in value):
            with suppress(Refusal):
                for event in map(decode_event, decode_wrapper(BUNDLE, value, BUNDLE_BYTES_MAX).events[-1:]):
                    if (event.producer, event.stream) == (self.kid, stream) and event.seq > highest:
                        claimed.append((event.seq, value))
        for seq, value in sorted(claimed, reverse=True):
            with suppress(Refusal):
                Bundle.decode(value).seal.verify(self.keys.key_list)
                return seq
        return highest


def _bundle_key(event):
    """Events with equal keys may share a bundle.

    A node refuses a bundle whole, and no answer reaches a producer on Kafka. So a type that the key may lack, and a chain of
    custody that may be invalid, stay apart from other events. The event of an agent must be alone.
    """
    is_alone = event.custody or event.type.startswith("Agent.")
    return event.stream, event.network, event.tenant, event.type, id(event) if is_alone else None


def _reader(client, settings: dict, isolation: str):
    own = {"group.id": "cybermesh-kit", "enable.auto.commit": False, "enable.partition.eof": True}
    return client.Consumer({**own, "auto.offset.reset": "earliest", **settings, "isolation.level": isolation})


def _ends(client, reader, part):
    """Returns a partition's watermarks. The call retries, because the partition's leader may change."""
    until = time.monotonic() + WAIT_S
    while True:
        try:
            return reader.get_watermark_offsets(part, WAIT_S)
        except client.KafkaException:
            if time.monotonic() > until:
                raise
            time.sleep(0.2)


def _position(message) -> int:
    """Returns the read position after a record or an end-of-partition event. Other errors raise `OSError`."""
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
            raise OSError("timed out waiting for the broker")
        position = _position(message)
        if message.error() is None and position <= end:
            yield message.value() or b""


def follow(
    settings: Mapping[str, object], genesis: bytes, chain: bytes, topics: Iterable[str]
) -> Generator[list[RecordResult], None, None]:
    """Yields lists of verification results indefinitely. The caller applies the records with `status == NEXT`.

    The first list covers all existing records, so the caller never acts on a partial history. Each later list has
    the new records and may be empty. Repeats are left out. A GAP means that records are missing or that their proofs
    have expired.
    """
    return follow_records(settings, RecordVerifier(open_genesis(genesis, chain), topics))


def follow_records(settings: dict, records: RecordVerifier):
    """Works like `follow`, for a caller that fills gaps with `records.skip_to`."""
    import confluent_kafka as client

    reader = _reader(client, settings, "read_committed")
    # This consumer sees the true log ends, even while transactions are open.
    watcher = _reader(client, settings, "read_uncommitted")
    parts = {partition_id: client.TopicPartition(*partition_id) for partition_id in records.streams}
    # `reached` is each partition's read position. `proofs` has the offsets below which awaited proofs must be.
    reached, proofs = dict.fromkeys(parts, 0), None
    # The time at which the buffered records were marked, until `proofs` is read for them.
    marked = None
    paused, found, gaps = set(), [], _Gaps(records)
    # The first pass reads the existing records. Each later pass reads the records announced in the previous pass.
    passes, announced = 0, {}
    # The times at which the pass began, and at which its targets were read.
    began = targeted = 0.0

    def ends(partition_ids) -> dict:
        return {
            partition_id: _ends(client, watcher, parts[partition_id])[1] for partition_id in partition_ids
        }

    def are_reached(ends: dict) -> bool:
        return all(reached[partition_id] >= end for partition_id, end in ends.items())

    try:
        reader.assign(
            [client.TopicPartition(*partition_id, client.OFFSET_BEGINNING) for partition_id in parts]
        )
        targets = ends(parts)
        while True:
            for message in reader.consume(500, 0.2):
                partition_id = message.topic(), message.partition()
                reached[partition_id] = _position(message)
                if message.error() is None:
                    records.push(partition_id, message.offset(), message.value() or b"")
            if proofs and are_reached(proofs):
                records.expire_marked()
                proofs = None
            elif proofs and reached[EPOCHS] >= proofs[EPOCHS]:
                records.expire_marked_commits()
                # Forged commits records can fill the buffer before the end is reached. A new round then marks them
                # too.
                proofs = proofs if records.has_capacity(COMMITS) else None
            found += gaps.poll()
            if proofs is None and marked is None and records.mark_pending():
                marked = time.monotonic()
            if marked is not None and time.monotonic() - marked >= PROOF_WAIT_S:
                marked, proofs = None, ends((COMMITS, EPOCHS))
            full = {partition_id for partition_id in parts if not records.has_capacity(partition_id)}
            reader.pause([parts[partition_id] for partition_id in full - paused])
            reader.resume([parts[partition_id] for partition_id in paused - full])
            paused = full
            if are_reached(targets) and not records.waits_below(targets):
                announced = gaps.lacking(announced)
                if not announced or targeted - began >= LATE_S:
                    found += gaps.missing(announced, targets)
                    announced, began, passes = gaps.announced(), time.monotonic(), passes + 1
                targeted, targets = time.monotonic(), ends(announced)
            if passes >= 2:
                yield found
                found = []
    finally:
        reader.close()
        watcher.close()


class _Gaps:
    """Finds the gaps that the sequence numbers of consecutive proven records do not reveal."""

    def __init__(self, records: RecordVerifier):
        self.records = records
        # The highest number of each partition that the caller has received, as a record or as a gap.
        self.reported = {}

    def poll(self) -> list:
        """Returns the available results, excluding commits, epochs and repeats."""
        begun = {
            partition_id
            for partition_id in self.records.streams
            if self.records.last(partition_id) is not None
        }
        found = []
        for read in self.records.poll():
            if read.partition_id not in (COMMITS, EPOCHS) and read.status != REPEATED:
                found.append(self._mark(read, begun))
        return found

    def _mark(self, read: RecordResult, begun: set) -> RecordResult:
        """Marks a record as a GAP if its predecessors or all commits records have expired."""
        if read.status == NEXT and read.partition_id not in begun and read.number > 1:
            read.status, read.after = GAP, 0
        elif read.status == REFUSED and read.refusal.code == "record.unproven" and not self.records.heads:
            read.status, read.after = GAP, self.records.last(read.partition_id) or 0
        if read.number:
            begun.add(read.partition_id)
            self.reported[read.partition_id] = max(read.number, self.reported.get(read.partition_id, 0))
        return read

    def announced(self) -> dict:
        """Returns the heads in the newest commits record that the caller has not received yet."""
        heads = self.lacking(self.records.behind())
        return {
            partition_id: head
            for partition_id, head in heads.items()
            if partition_id not in (COMMITS, EPOCHS)
        }

    def lacking(self, heads: dict) -> dict:
        """Returns the heads that the caller has not received yet."""
        return {partition_id: head for partition_id, head in heads.items() if self._lacks(partition_id, head)}

    def missing(self, lacking: dict, ends: dict) -> list:
        """Reports a GAP without a leaf for each fully read partition that lacks an announced number."""
        self.reported |= lacking
        last = self.records.last
        return [
            RecordResult(partition_id, ends[partition_id], GAP, head, after=last(partition_id) or 0)
            for partition_id, head in lacking.items()
        ]

    def _lacks(self, partition_id: tuple, number: int) -> bool:
        return max(self.reported.get(partition_id, 0), self.records.last(partition_id) or 0) < number
