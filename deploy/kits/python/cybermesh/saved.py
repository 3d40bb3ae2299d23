"""Checks files of saved records for removed, altered and reordered records.

The format is the output of `kcat -f '%t %p %o %S\\n%s\\n'`: a line `topic partition offset length`, the value and a
newline. The check makes three passes (epochs, commits, all others), so every proof is known before its record.

A finding has the code `record.missing` or `record.order`, or the code of the check that an altered record fails. A
repeated record is only counted. Only a node can reveal a truncation that also removed the matching
commits records.

Each commits record names its predecessor by hash (`record.link`), so the newest certificate proves all records.

In a partial export, a partition's first records can be older than every saved commits record. Such records count as
unchecked and may be forged, so the report is never "verified".
"""

import re
from collections import Counter
from dataclasses import dataclass
from itertools import product

from .announced import decode_value
from .consensus import EpochChange
from .limits import MIB
from .records import ANYWHERE, COMMITS, EPOCHS, GAP, NEXT, REFUSED, CommitsRecord, RecordResult, RecordVerifier
from .refusal import Refusal, ensure
from .transactions import record_from_bytes

HEAD_BYTES_MAX = 512
HEAD = re.compile(rb"([!-~]*) ([0-9]+) ([0-9]+) (-1|[0-9]+)\n?")
VALUE_BYTES_MAX = 2 * MIB
FINDINGS_MAX = 1000


@dataclass
class Finding:
    """A problem with one record. A missing record has no offset."""

    partition_id: tuple
    offset: int | None
    number: int | None
    refusal: Refusal


@dataclass
class Report:
    """The findings, the count and top height of the proven records, and the newest signers' epoch if it ended."""

    findings: list
    records: int
    height: int
    retired: int | None
    # The number of leading records of each partition that are older than every commits record.
    unchecked: dict
    # The number of further copies of proven records.
    repeated: int
    # The protocol version of the newest proven epoch.
    protocol: int

    def status(self) -> str:
        """Returns the overall result, which is the weakest status that applies."""
        if self.findings:
            return "refused"
        if self.unchecked:
            return "partly checked"
        return "verified" if self.retired is None else "rests on retired keys"


def read_saved(file):
    """Yields `((topic, partition), offset, value)` for each record of a binary file."""
    while line := file.readline(HEAD_BYTES_MAX):
        head = HEAD.fullmatch(line)
        ensure(head is not None, "wire.malformed", "no line `topic partition offset length`")
        partition_id, offset, length = (head[1].decode("ascii"), int(head[2])), int(head[3]), max(int(head[4]), 0)
        ensure(partition_id[1] < 1 << 32 and offset < 1 << 64, "wire.malformed", "a number that is too large")
        ensure(length <= VALUE_BYTES_MAX, "wire.too_large", f"a value of {length} bytes")
        value = file.read(length + 1)
        ensure(len(value) == length + 1 and value.endswith(b"\n"), "wire.malformed", "wrong value length")
        yield partition_id, offset, value[:-1]


def check_saved(genesis: bytes, chain: bytes, files, topics=(), part: bool = False) -> Report:
    """Checks the records in seekable binary files.

    `topics` lists the topics that must be complete, all by default. `part` lets each partition begin and end
    anywhere.
    """
    return check_segments(genesis, chain, [files], topics, part)


def check_segments(genesis: bytes, chain: bytes, segments, topics=(), part: bool = False) -> Report:
    """Works like `check_saved` in bounded memory. Each segment is a list of files with all records of its heights."""
    saved_check = _SavedCheck(RecordVerifier(genesis, chain, begin=ANYWHERE if part else 0, any_order=True), part)
    for files in segments:
        for own, file in product((EPOCHS, COMMITS, None), files):
            file.seek(0)
            for partition_id, offset, value in read_saved(file):
                belongs = (partition_id if partition_id in (EPOCHS, COMMITS) else None) == own
                if belongs and len(saved_check.findings) < FINDINGS_MAX:
                    saved_check.push(partition_id, offset, value)
        saved_check.records.outboxes.clear()
    return saved_check.end(
        lambda partition_id: not part and (not topics or partition_id in (EPOCHS, COMMITS) or partition_id[0] in topics)
    )


def _decoded(partition_id: tuple, value: bytes):
    """Returns an epoch change or a commits record, or None for any other or malformed record."""
    kind = {EPOCHS: EpochChange, COMMITS: CommitsRecord}.get(partition_id)
    try:
        return kind and decode_value(kind, value)
    except Refusal:
        return None


class _SavedCheck:
    def __init__(self, records: RecordVerifier, part: bool):
        self.records, self.findings, self.proven, self.height = records, [], 0, 0
        # The missing number ranges of each partition, as {first: last}.
        self.missing = {partition_id: {} for partition_id in records.streams}
        # The refused records since the last proven record. Each refused record may account for a missing number.
        self.refused = {partition_id: [] for partition_id in records.streams}
        self.part, self.unchecked, self.first_commit = part, Counter(), None
        # The partitions with a proven or refused record. Only earlier records can count as unchecked.
        self.begun = {EPOCHS, COMMITS}
        # The decision hash of the newest proven commits record, and the epoch of its certificate.
        self.last_commit, self.signers = None, None
        # The decision hashes of the proven epoch changes.
        self.epoch_ends, self.repeated = set(), 0

    def push(self, partition_id: tuple, offset: int, value: bytes) -> None:
        if partition_id not in self.records.streams:
            refusal = Refusal("record.partition", "the chain has no such topic or partition")
            self.findings.append(Finding(partition_id, offset, None, refusal))
            return
        proof = _decoded(partition_id, value)
        if self.part and partition_id == COMMITS and proof and self.first_commit:
            # A bridge that takes over may repeat commits records from before the beginning of the export.
            if self.records.by_partition(proof.heads).get(COMMITS, 0) < self.first_commit.number:
                self.unchecked[partition_id] += 1
                return
        is_new_decision = proof is not None and not self.knows(partition_id, proof.decision)
        self.records.push(partition_id, offset, value)
        # An earlier pass has read every possible proof of this record.
        self.records.mark_pending()
        self.records.expire_marked()
        for read in self.records.poll():
            if self.proof_expired(read, value):
                self.unchecked[partition_id] += 1
            else:
                self.note(read, is_new_decision)
            if partition_id == EPOCHS and read.status == NEXT:
                self.epoch_ends.add(proof.decision.hash())

    def knows(self, partition_id: tuple, decision) -> bool:
        """Returns whether an earlier record of the epochs or commits topic has proven this decision."""
        if partition_id == EPOCHS:
            return decision.hash() in self.epoch_ends
        return self.records.outboxes.get(decision.height, [None])[0] == decision.hash()

    def proof_expired(self, read: RecordResult, value: bytes) -> bool:
        """Returns whether a record begins its partition and names a height whose commits record can have expired."""
        return (
            self.part
            and self.first_commit is not None
            and self.first_commit.number > 1
            and read.status == REFUSED
            and read.refusal.code == "record.unproven"
            and read.partition_id not in self.begun
            and record_from_bytes(value).height < self.first_commit.height
        )

    def note(self, read: RecordResult, is_new_decision: bool) -> None:
        partition_id, number = read.partition_id, read.number
        self.begun.add(partition_id)
        if read.status == REFUSED:
            self.refused[partition_id].append(self.find(read, read.refusal))
        elif read.status == GAP and partition_id == EPOCHS:
            self.missing[partition_id].setdefault(read.after + 1, number - 1)
            self.find(read, Refusal("record.unproven", "the previous epoch change is missing"))
        elif read.status in (NEXT, GAP):
            if read.status == GAP:
                self.jump(partition_id, read.after, number)
                self.records.skip_to(partition_id, number)
            self.refused[partition_id].clear()
            if partition_id == COMMITS:
                self.first_commit = self.first_commit or read
                self.note_link(read)
            self.proven, self.height = self.proven + 1, max(self.height, read.height)
        elif self.was_missing(partition_id, number):
            self.find(read, Refusal("record.order", "the record comes after later records"))
        elif is_new_decision:
            # The chain of hashes does not cover this decision, so it may be forged.
            self.find(read, Refusal("record.link", "the record repeats a number with another decision"))
        else:
            self.repeated += 1

    def note_link(self, read: RecordResult) -> None:
        """Records a finding unless a proven commits record names the previous one. A gap is already a finding."""
        previous = self.last_commit
        self.last_commit, outbox, self.signers = self.records.outboxes[read.height]
        if read.status == NEXT and previous not in (None, outbox.previous):
            self.find(read, Refusal("record.link", "the previous commits record has another decision"))

    def find(self, read: RecordResult, refusal: Refusal) -> Finding:
        self.findings.append(Finding(read.partition_id, read.offset, read.number, refusal))
        return self.findings[-1]

    def jump(self, partition_id: tuple, after: int, number: int) -> None:
        """Records a gap. If the refused records exactly fill the gap, they count as altered instead of missing."""
        refused = self.refused[partition_id]
        if len(refused) != number - after - 1:
            self.missing[partition_id].setdefault(after + 1, number - 1)
            return
        for finding, between in zip(refused, range(after + 1, number)):
            finding.number = between

    def was_missing(self, partition_id: tuple, number: int) -> bool:
        runs = self.missing[partition_id]
        first = next((first for first, last in runs.items() if first <= number <= last), None)
        if first is None:
            return False
        last = runs.pop(first)
        runs.update({a: b for a, b in ((first, number - 1), (number + 1, last)) if a <= b})
        return True

    def end(self, asked) -> Report:
        for partition_id, head in self.records.behind().items():
            if asked(partition_id):
                self.jump(partition_id, self.records.last(partition_id) or 0, head + 1)
        for partition_id, runs in self.missing.items():
            for first, last in sorted(runs.items()):
                refusal = Refusal("record.missing", f"numbers {first} to {last} are missing")
                self.findings.append(Finding(partition_id, None, first, refusal))
        # Findings about epochs and commits come first, because they can explain the other findings.
        topics = [EPOCHS[0], COMMITS[0]]
        self.findings.sort(key=lambda one: topics.index(one.partition_id[0]) if one.partition_id[0] in topics else 2)
        unchecked = dict(sorted(self.unchecked.items()))
        retired = self.signers if self.signers is not None and self.records.known.has_ended(self.signers) else None
        protocol = self.records.known.committees[-1].protocol
        return Report(self.findings[:FINDINGS_MAX], self.proven, self.height, retired, unchecked, self.repeated, protocol)
