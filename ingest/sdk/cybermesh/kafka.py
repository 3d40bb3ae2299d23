"""Reads partitions with `confluent-kafka`, which is the extra `kafka` of the package. Nothing here is verified.

`settings` is the client configuration, such as `{"bootstrap.servers": "broker:9092"}` plus any credentials.

Apache Kafka stores a batch as it came, so any writer can give a record a false offset, or bytes that the client cannot
parse. The reader therefore advances by one offset at a time, and only after the broker has answered for that offset.

The client hides the limits of batches, so the rest of a forged batch could take the offsets of the records after it.
After a jump, the reader therefore fetches each offset on its own, until the caller confirms a record. That takes a part
of a second for each offset. A batch can still hide records if it holds a confirmed record, or if a seek leads into it.
"""

import json
import threading
import time
import warnings
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import NamedTuple

from .limits import KIB

# The timeout of broker requests.
WAIT_S = 30
# A reader that waits for records looks at the clock this often.
POLL_S = 0.1
# A partition that stands still before its end for this long is checked for an unreadable record.
STILL_S = 1
# A partition is paused while this many of its records or bytes wait for their turn.
QUEUED_MAX, QUEUED_BYTES_MAX = 4096, 4096 * KIB
# The client's own queue is small, because each pause discards a part of it. Its bytes count only values, so
# the number of records bounds the keys and headers.
FETCHING = {
    "queued.max.messages.kbytes": 4096,
    "queued.min.messages": 256,
    "fetch.queue.backoff.ms": 10,
    "fetch.wait.max.ms": 100,
}


def _reader(client, settings: dict):
    """Only signatures and proofs count, so an open transaction need not delay the reader."""
    own = {"group.id": "cybermesh-kit", "enable.auto.commit": False, "enable.partition.eof": True}
    return client.Consumer(
        {**own, "auto.offset.reset": "earliest", **settings, "isolation.level": "read_uncommitted"}
    )


def _close(reader) -> None:
    """Closes a reader, or abandons it after `WAIT_S`.

    librdkafka deadlocks if an answer "offset out of range" arrives meanwhile, and a forged offset leads to that answer.
    """
    closer = threading.Thread(target=reader.close, daemon=True)
    closer.start()
    closer.join(WAIT_S)
    if closer.is_alive():
        warnings.warn("a Kafka client does not close, and keeps its threads", RuntimeWarning, stacklevel=2)


@contextmanager
def _closing(reader):
    try:
        yield reader
    finally:
        _close(reader)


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


class Entry(NamedTuple):
    """A Kafka record, and the monotonic time at which it arrived."""

    offset: int
    value: bytes
    fetched: float


@dataclass
class _Queue:
    # The offset after the last fetched record.
    reached: int = 0
    entries: deque = field(default_factory=deque)
    size: int = 0
    is_paused: bool = False
    # The offset of the last jump, unless a confirmed record has followed it.
    jumped_at: int | None = None

    def first_unread(self) -> int:
        return self.entries[0].offset if self.entries else self.reached


class Partitions:
    """Reads several partitions, each at its own pace. A partition is named by its topic and its number."""

    def __init__(self, settings: dict, believed_gap: int = 0):
        """The reader checks no gap of up to `believed_gap` offsets, so a forged record can hide that many."""
        import confluent_kafka

        self._client, self._settings, self._queues = confluent_kafka, FETCHING | settings, {}
        self._believed_gap = believed_gap
        self._reader = _reader(confluent_kafka, self._settings)

    def bounds(self, partition: tuple) -> tuple[int, int]:
        """Returns the oldest kept offset and the end."""
        return _ends(self._client, self._reader, self._client.TopicPartition(*partition))

    def seek(self, partition: tuple, offset: int) -> None:
        """Continues at this offset, or at the oldest kept one if the partition lacks it."""
        self._fetch_from(partition, offset)
        queue = self._queues[partition]
        queue.entries, queue.size, queue.jumped_at = deque(), 0, None

    def scan(self, partition: tuple, wait_s: float) -> Iterator[Entry]:
        """Yields the unread records, and ends after all that are written within `wait_s` from now."""
        queue, due = self._queues[partition], time.monotonic() + wait_s
        while time.monotonic() < due:
            yield from self._take(partition)

        oldest, end = self.bounds(partition)
        queue.reached = max(queue.reached, oldest)
        while (before := queue.first_unread()) < end:
            # A broker that announces records, and never serves them, must not keep the follower silent.
            due, check_at = time.monotonic() + WAIT_S, time.monotonic() + STILL_S
            while queue.first_unread() == before:
                if time.monotonic() > due:
                    raise OSError(
                        f"the broker does not serve {partition[0]}/{partition[1]} from offset {before}"
                    )
                if time.monotonic() > check_at:
                    while queue.reached < end and self._is_unreadable(partition):
                        self._skip(partition)
                    check_at = time.monotonic() + STILL_S
                yield from self._take(partition)

    def confirm(self, partition: tuple, entry: Entry) -> None:
        """Takes note that a record is proven and new, so a forged batch before it has ended."""
        queue = self._queues[partition]
        if queue.jumped_at is not None and entry.offset >= queue.jumped_at:
            queue.jumped_at = None

    def close(self) -> None:
        """Closes the Kafka client."""
        _close(self._reader)

    def _take(self, partition: tuple) -> Iterator[Entry]:
        """Yields the next record, if one arrives within `POLL_S`."""
        queue = self._queues[partition]
        if not queue.entries:
            self._resume(partition)
            self._fetch()
        if queue.entries:
            queue.size -= len(queue.entries[0].value)
            yield queue.entries.popleft()

    def _fetch(self) -> None:
        for count in range(QUEUED_MAX):
            if (message := self._reader.poll(0 if count else POLL_S)) is None:
                return
            partition, error = (message.topic(), message.partition()), message.error()
            if error is None:
                self._on_record(partition, Entry(message.offset(), message.value() or b"", time.monotonic()))
            # A broker sends a batch of any size. The client only guesses this error from answers without a record.
            elif error.name() != "MSG_SIZE_TOO_LARGE":
                offset = _position(message)
                self._queues[partition].reached = offset

    def _on_record(self, partition: tuple, entry: Entry) -> None:
        queue = self._queues[partition]
        if entry.offset > queue.reached + self._believed_gap:
            # The client believes the claimed offset, and would jump over the records before it. If the gap is true, as
            # after a transaction, this record comes again in its turn.
            self._skip(partition)
            return
        if entry.offset < queue.reached <= self.bounds(partition)[1]:
            # A false offset beyond the end can send the client back to the oldest record, even after a seek.
            self._fetch_from(partition, queue.reached)
            return

        queue.entries.append(entry)
        queue.reached, queue.size = entry.offset + 1, queue.size + len(entry.value)
        if queue.jumped_at is not None:
            self._fetch_from(partition, queue.reached)
        if len(queue.entries) >= QUEUED_MAX or queue.size >= QUEUED_BYTES_MAX:
            self._reader.pause([self._client.TopicPartition(*partition)])
            queue.is_paused = True

    def _is_unreadable(self, partition: tuple) -> bool:
        """Returns whether the broker sends data for the next offset, in which a new client finds no record."""
        unparsed = 0

        def count_unparsed(statistics: str) -> None:
            nonlocal unparsed
            unparsed = sum(broker["rxpartial"] for broker in json.loads(statistics)["brokers"].values())

        counting = {"stats_cb": count_unparsed, "statistics.interval.ms": 50}
        with _closing(_reader(self._client, self._settings | counting)) as probe:
            probe.assign([self._client.TopicPartition(*partition, self._queues[partition].reached)])
            due = time.monotonic() + WAIT_S
            while time.monotonic() < due:
                # A good answer can end in a part of a batch, too. Its records are queued before the next answer is
                # counted, but the count can overtake them, so one more poll follows.
                is_repeated = unparsed > 1
                if probe.poll(POLL_S) is not None:
                    return False
                if is_repeated:
                    return True
        # Silence proves nothing, so an outage skips no record.
        return False

    def _skip(self, partition: tuple) -> None:
        """Continues after an offset that has no usable record, or after all that Kafka has deleted."""
        queue, (oldest, _) = self._queues[partition], self.bounds(partition)
        if queue.reached >= oldest:
            queue.jumped_at = queue.reached
        self._fetch_from(partition, max(queue.reached + 1, oldest))

    def _fetch_from(self, partition: tuple, offset: int) -> None:
        """Makes the client drop what it has fetched ahead, and continue at this offset."""
        if partition in self._queues:
            self._resume(partition)
            self._reader.incremental_unassign([self._client.TopicPartition(*partition)])
        self._queues.setdefault(partition, _Queue()).reached = offset
        self._reader.incremental_assign([self._client.TopicPartition(*partition, offset)])

    def _resume(self, partition: tuple) -> None:
        if self._queues[partition].is_paused:
            self._reader.resume([self._client.TopicPartition(*partition)])
            self._queues[partition].is_paused = False
