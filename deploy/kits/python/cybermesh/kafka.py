"""Consumes and verifies the records of `control.*` with `confluent-kafka`, which is the extra `kafka` of the package.

`settings` is the client configuration, such as `{"bootstrap.servers": "broker:9092"}` plus any credentials.
"""

import time
from collections.abc import Generator, Iterable, Mapping

from .genesis import open_genesis
from .records import COMMITS, EPOCHS, GAP, NEXT, REFUSED, REPEATED, RecordResult, RecordVerifier

# The timeout of broker requests.
WAIT_S = 30
# A commits record precedes the other records of its height. 15 s cover a takeover by another bridge between them.
LATE_S = 15
# A lying bridge can write a record just before its commits record, so a consumer waits this long for a proof.
PROOF_WAIT_S = 1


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
