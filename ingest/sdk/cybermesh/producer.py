"""Numbers, bundles, signs and sends events with `confluent-kafka`, which is the extra `kafka` of the package.

`settings` is the client configuration, such as `{"bootstrap.servers": "broker:9092"}` plus any credentials.
"""

import asyncio
import threading
import time
import zlib
from collections import deque, namedtuple
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from contextlib import closing, suppress
from itertools import islice

from . import messages
from .bundle import Bundle, sign_bundle
from .event_json import event_from_fields
from .event_rules import check_fields
from .events import check_payload, decode_event, decode_wrapper, event_id
from .kafka import WAIT_S, Partitions
from .keyring import KeySet
from .limits import (
    BUNDLE_BYTES_MAX,
    BUNDLE_BYTES_SAFE,
    BUNDLE_EVENTS_MAX,
    EVENT_BYTES_MAX,
    NUMBER_MAX,
    SIGNED_EVENT_OVERHEAD_MAX,
)
from .readers import Reader
from .refusal import Refusal, ensure
from .seqs import Seqs

# The records that the scan of a partition holds in memory. Without forgeries, they cost at most one signature check.
SCAN_RECORDS = 1000
# A producer sends at most one bundle in this time by default, and never lingers for longer than the limit.
LINGER_MS, LINGER_MS_MAX = 250, 5000
# A critical event leaves a quiet stream at once, and waits at most this long in a busy one.
CRITICAL_LINGER_S = 0.1
# A stream is busy above 15 events a second. As in a leaky bucket, each sent event adds to its load, which is in seconds.
LOAD_OF_EVENT_S, QUIET_LOAD_S, LOAD_MAX_S = 1 / 15, 1, 2
# The events of a bundle. The remainder holds the signatures, the nonces and the framing.
GATHER_BYTES_MAX = BUNDLE_BYTES_SAFE - SIGNED_EVENT_OVERHEAD_MAX
# The severities of the critical lane.
CRITICAL = (5, 6)

_Gathered = namedtuple("_Gathered", "event size cursor future encrypt")


class _Stored(Future):
    """The id of an event that may still linger. A caller that waits for the id ends the lingering."""

    def __init__(self, store: Callable[[Future], None]):
        super().__init__()
        self.set_running_or_notify_cancel()
        self._store = store

    def result(self, timeout: float | None = None):
        self._store(self)
        return super().result(timeout)

    def exception(self, timeout: float | None = None):
        self._store(self)
        return super().exception(timeout)

    def __await__(self):
        self._store(self)
        return asyncio.wrap_future(self).__await__()


class SignedProducer:
    """Sends the events of one stream in signed bundles. They all go to one partition, and those of one type stay in order.

    The producer sends at most one bundle in `linger_ms`, unless the bundle is full or flushed. The first event after
    a pause leaves at once. So does a critical event, except that above 15 events a second it can wait for 100 ms.
    `event_bytes` is the limit of the chain's genesis. Several threads may send.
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
        stream: int = 0,
        linger_ms: float = LINGER_MS,
    ):
        import confluent_kafka

        if not 0 <= linger_ms <= LINGER_MS_MAX:
            raise ValueError(f"linger_ms must be between 0 and {LINGER_MS_MAX}")
        self.client, self.settings, self.defaults = confluent_kafka, settings, defaults or {}
        self.topic, self.keys, self.seqs, self.highest, self.stream = topic, keys, seqs, highest, stream
        self.kid, self.event_bytes, self.encrypt_for = keys.key_list.kid(), event_bytes, encrypt_for
        self.lock, self.gathered, self.timer = threading.RLock(), [], None
        # Events linger until `due`, which lies one period after the last bundle. The load is zero at `unloaded_at`.
        self.linger_s = linger_ms / 1000
        self.sent_at = self.due = self.unloaded_at = time.monotonic()
        self.delivered, self.failed = deque(), deque(seqs.unsent(self.kid, topic))
        # The client is public for use in transactions. Nodes also execute events of aborted transactions.
        self.kafka = confluent_kafka.Producer({"enable.idempotence": True, "linger.ms": 0, **settings})
        self.partitions = len(self.kafka.list_topics(topic, WAIT_S).topics[topic].partitions)
        if not self.partitions:
            raise OSError(f"the broker has no topic {topic}")
        self._resend()

    def send(self, event: Mapping[str, object], cursor: int | None = None) -> Future[bytes]:
        """Sends an event in its JSON form; numbers and time are filled in.

        The future yields the event's id once its bundle is on disk. From then on a crash cannot lose the event.
        A wait for the future's result sends the bundle at once. `cursor` is the event's position in the caller's input,
        and is stored together with the bundle.
        """
        stream = self.stream
        # An invalid event must not use a number, and must not cause the refusal of its neighbours.
        numbered = {**self.defaults, **event, "producer": self.kid.hex(), "stream": stream, "seq": NUMBER_MAX}
        draft = event_from_fields(numbered, self.kid)
        encrypt = self.encrypt_for.cipher_for(draft) if self.encrypt_for else lambda _event: None
        # This trial gives the size, and finds an invalid key. The final ciphertext needs the event's number.
        encrypt(draft)
        encoded = draft.SerializeToString()
        ensure(
            len(encoded) <= self.event_bytes,
            "event.too_large",
            f"an event has at most {self.event_bytes} bytes",
        )
        # Times in seconds have at most 32 bits until the year 2106.
        ensure(draft.created_at_ms >= 2**32, "event.field", "created_at_ms takes milliseconds, not seconds")
        check_fields(draft)
        check_payload(draft)
        entry = _Gathered(draft, len(encoded), cursor, _Stored(self._close_for), encrypt)
        with self.lock:
            if not self.seqs.has(self.kid, stream):
                self.seqs.begin(self.kid, stream, self._scan(self.highest(self.kid, stream)))
            if sum(other.size for other in self.gathered) + entry.size > GATHER_BYTES_MAX:
                self._close()
            self.kafka.poll(0)
            now, due = time.monotonic(), self.due
            if draft.severity_id in CRITICAL:
                is_busy = self.unloaded_at - now > QUIET_LOAD_S
                due = min(due, self.sent_at + CRITICAL_LINGER_S) if is_busy else now
            if now >= due or len(self.gathered) + 1 == BUNDLE_EVENTS_MAX:
                self._close(entry)
            else:
                self._gather(entry, due)
        return entry.future

    def cursor(self) -> int:
        """Returns the cursor of the newest event on disk, or 0. After a crash, the caller resumes its input there."""
        with self.lock:
            return self.seqs.cursor(self.kid, self.topic, self.stream)

    def flush(self, seconds: float = WAIT_S) -> int:
        """Sends gathered events and failed bundles, waits for delivery, and returns the number of undelivered bundles."""
        with self.lock:
            self._resend()
            self._close()
            undelivered = self.kafka.flush(seconds) + len(self.failed)
            self._close()
            return undelivered

    def close(self, seconds: float = WAIT_S) -> None:
        """Flushes, and closes the file. Raises `OSError` for unconfirmed bundles, which may still take effect."""
        with self.lock:
            undelivered = self.flush(seconds)
            self.seqs.file.close()
        if undelivered:
            raise OSError(
                f"the outcome of {undelivered} bundles is unknown, because the broker has not confirmed them; "
                "the next producer resends them, so don't send their events again; "
                "check with `cybermesh event show ID`"
            )

    def __enter__(self) -> "SignedProducer":
        return self

    def __exit__(self, *_exception) -> None:
        self.close()

    def _close_for(self, awaited: Future) -> None:
        if not awaited.done():
            with self.lock:
                if any(entry.future is awaited for entry in self.gathered):
                    try:
                        self._close()
                    except Exception as error:
                        error.add_note(
                            "the event stays queued and may still take effect, so don't send it again"
                        )
                        raise

    def _gather(self, entry: _Gathered, due: float) -> None:
        if not self.gathered or due < self.due:
            if self.timer:
                self.timer.cancel()
            self.due = due
            # The timer is no daemon, so a process that ends without a flush still stores its last events.
            self.timer = threading.Timer(self.due - time.monotonic(), self._close_when_due)
            self.timer.daemon = False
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
        with self.seqs.file:
            while self.delivered:
                self.seqs.forget(self.delivered.popleft())
            bundles = [self._store(group) for group in _divide(entries)]
            if cursors:
                self.seqs.set_cursor(self.kid, self.topic, self.stream, cursors[-1])
        if self.timer:
            self.timer.cancel()
        if entries:
            now = time.monotonic()
            load_s = max(self.unloaded_at - now, 0) + len(entries) * LOAD_OF_EVENT_S
            self.sent_at, self.due = now, now + self.linger_s
            self.unloaded_at = now + min(load_s, LOAD_MAX_S)
        self.gathered, self.timer = [], None
        for bundle in bundles:
            self._produce(bundle)
        for entry in entries:
            entry.future.set_result(event_id(entry.event.SerializeToString()))

    def _store(self, entries: list) -> tuple:
        stream = self.stream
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
                partition = self._partition(stream)
                return self.kafka.produce(self.topic, value, partition=partition, on_delivery=on_delivery)
            except BufferError:  # The client's queue is full.
                self.kafka.poll(1)
            except self.client.KafkaException as error:  # For example, no transaction is open.
                return on_delivery(error, None)

    def _partition(self, stream: int) -> int:
        """The hash of the key spreads the producers over the partitions."""
        return zlib.crc32(self.kid + stream.to_bytes(4)) % self.partitions

    def _scan(self, highest: int) -> int:
        """Raises `highest` to this producer's highest sequence number in its partition.

        The scan reads each retained record once, up to the present end. It cannot stop at the producer's last bundle,
        because any writer of the topic can replay an old one.
        """
        partition = self.topic, self._partition(self.stream)
        # Each transaction leaves a gap of one offset, and a check of each would take hours.
        with closing(Partitions(self.settings, believed_gap=1)) as kafka:
            values = _all_values(kafka, partition)
            while chunk := list(islice(values, SCAN_RECORDS)):
                highest = self._highest_own(chunk, self.stream, highest)
        return highest

    def _highest_own(self, values: list, stream: int, highest: int) -> int:
        """Raises `highest` to the stream's highest signed number. Any writer can forge numbers, and copy other streams."""
        claimed = []
        # For speed, the scan decodes only records that contain the key's id, and only their last event.
        for value in (value for value in values if self.kid in value):
            with suppress(Refusal):
                wrapper = decode_wrapper(messages.Bundle, value, BUNDLE_BYTES_MAX)
                for event in map(decode_event, wrapper.events[-1:]):
                    if (event.producer, event.stream) == (self.kid, stream) and event.seq > highest:
                        claimed.append((event.seq, value))
        for seq, value in sorted(claimed, reverse=True):
            with suppress(Refusal):
                Bundle.decode(value).seal.verify(self.keys.key_list)
                return seq
        return highest


def _divide(entries: list[_Gathered]) -> list[list[_Gathered]]:
    """Returns the entries of each bundle."""
    groups = {}
    for entry in entries:
        groups.setdefault(_bundle_key(entry.event), []).append(entry)
    return list(groups.values())


def _bundle_key(event):
    """Events with equal keys may share a bundle.

    A node refuses a bundle whole, and no answer reaches a producer on Kafka. So a type that the key may lack, and a chain of
    custody that may be invalid, stay apart from other events. The event of an agent must be alone.
    """
    is_alone = event.custody or event.type.startswith("Agent.")
    return event.network, event.tenant, event.type, id(event) if is_alone else None


def _all_values(kafka: Partitions, partition: tuple):
    """Yields the retained records, also those of aborted transactions, whose events have used their numbers."""
    kafka.seek(partition, kafka.bounds(partition)[0])
    for entry in kafka.scan(partition, 0):
        # The records of other producers have no proof here, and the scan must not crawl through them.
        kafka.confirm(partition, entry)
        yield entry.value
