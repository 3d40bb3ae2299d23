"""Reads partitions with `confluent-kafka`, which is the extra `kafka` of the package. Nothing here is verified.

`settings` is the client configuration, such as `{"bootstrap.servers": "broker:9092"}` plus any credentials.
"""

import time
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

from .limits import KIB

# The timeout of broker requests.
WAIT_S = 30
# A reader that waits for records looks at the clock this often.
POLL_S = 0.1
# A partition is paused while this many of its records or bytes wait for their turn.
QUEUED_MAX, QUEUED_BYTES_MAX = 4096, 4096 * KIB
# The client's own queue is small, because each pause discards a part of it.
FETCHING = {"queued.max.messages.kbytes": 4096, "fetch.queue.backoff.ms": 10, "fetch.wait.max.ms": 100}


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

    def first_unread(self) -> int:
        return self.entries[0].offset if self.entries else self.reached


class Partitions:
    """Reads several partitions, each at its own pace. A partition is named by its topic and its number."""

    def __init__(self, settings: dict):
        import confluent_kafka

        self._client, self._queues = confluent_kafka, {}
        # Only proofs count, so an open transaction need not delay the reader.
        self._reader = _reader(confluent_kafka, FETCHING | settings, "read_uncommitted")

    def bounds(self, partition: tuple) -> tuple[int, int]:
        """Returns the oldest kept offset and the end."""
        return _ends(self._client, self._reader, self._client.TopicPartition(*partition))

    def seek(self, partition: tuple, offset: int) -> None:
        """Continues at this offset, or at the oldest kept one if the partition lacks it."""
        if partition in self._queues:
            self._resume(partition)
            self._reader.incremental_unassign([self._client.TopicPartition(*partition)])
        queue = self._queues.setdefault(partition, _Queue())
        queue.reached, queue.entries, queue.size = offset, deque(), 0
        self._reader.incremental_assign([self._client.TopicPartition(*partition, offset)])

    def scan(self, partition: tuple, wait_s: float) -> Iterator[Entry]:
        """Yields the unread records, and ends after all that are written within `wait_s` from now."""
        queue, due = self._queues[partition], time.monotonic() + wait_s
        while time.monotonic() < due:
            yield from self._take(partition)

        oldest, end = self.bounds(partition)
        queue.reached = max(queue.reached, oldest)
        while (before := queue.first_unread()) < end:
            # A broker that announces records, and never serves them, must not keep the follower silent.
            due = time.monotonic() + WAIT_S
            while queue.first_unread() == before:
                if time.monotonic() > due:
                    raise OSError(
                        f"the broker does not serve {partition[0]}/{partition[1]} from offset {before}"
                    )
                yield from self._take(partition)

    def close(self) -> None:
        """Closes the Kafka client."""
        self._reader.close()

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
            offset, partition = _position(message), (message.topic(), message.partition())
            queue = self._queues[partition]
            queue.reached = offset
            if message.error() is None:
                queue.entries.append(Entry(message.offset(), message.value() or b"", time.monotonic()))
                queue.size += len(queue.entries[-1].value)
            if len(queue.entries) >= QUEUED_MAX or queue.size >= QUEUED_BYTES_MAX:
                self._reader.pause([self._client.TopicPartition(*partition)])
                queue.is_paused = True

    def _resume(self, partition: tuple) -> None:
        if self._queues[partition].is_paused:
            self._reader.resume([self._client.TopicPartition(*partition)])
            self._queues[partition].is_paused = False
