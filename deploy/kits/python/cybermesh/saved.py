"""Saved topics: their file, and the check that names what was removed, altered, reordered or repeated.

A file is what `kcat -f '%t %p %o %S\\n%s\\n'` writes: a line `topic partition offset length` before each
value, a line's end behind it.

Records are read in three passes (epochs, commits, all others), so that whatever proves a record is known before
it. A finding has the code `record.missing`, `record.order`, `record.repeated`, or that of the rule which an
altered record breaks. What was cut off at the end, with its commits records, nobody can know without a node.

In a part, the first records of a partition can be older than every saved commits record. The check counts them
as unchecked. They can be forged, so such a report is never "verified".
"""

import re
from collections import Counter
from dataclasses import dataclass

from .limits import MIB
from .records import ANYWHERE, COMMITS, EPOCHS, GAP, NEXT, REFUSED, Read, Records
from .refusal import Refusal, ensure
from .transactions import record_from_bytes

HEAD_BYTES_MAX = 512
HEAD = re.compile(rb"([!-~]*) ([0-9]+) ([0-9]+) (-1|[0-9]+)\n?")
VALUE_BYTES_MAX = 2 * MIB
FINDINGS_MAX = 1000


@dataclass
class Finding:
    """Something that is wrong: where (no offset: it is not there), with which record, by which rule."""

    place: tuple
    offset: int | None
    number: int | None
    refusal: Refusal


@dataclass
class Report:
    """What is wrong, how many records are proven, up to which height, and on which ended epoch they rest."""

    findings: list
    records: int
    height: int
    retired: int | None
    # By (topic, partition), how many of its first records are older than every commits record.
    unchecked: dict

    def verdict(self) -> str:
        """The weakest statement that applies."""
        if self.findings:
            return "refused"
        if self.unchecked:
            return "partly checked"
        return "verified" if self.retired is None else "rests on retired keys"


def write_saved(file, place: tuple, offset: int, value: bytes | None) -> None:
    """Appends a record to a binary file."""
    topic, partition = place
    length = -1 if value is None else len(value)
    file.write(f"{topic} {partition} {offset} {length}\n".encode("ascii") + (value or b"") + b"\n")


def read_saved(file):
    """Yields `(place, offset, value)` for each record of a binary file."""
    while line := file.readline(HEAD_BYTES_MAX):
        head = HEAD.fullmatch(line)
        ensure(head is not None, "wire.malformed", "no line `topic partition offset length`")
        place, offset, length = (head[1].decode("ascii"), int(head[2])), int(head[3]), max(int(head[4]), 0)
        ensure(place[1] < 1 << 32 and offset < 1 << 64, "wire.malformed", "a number that is too large")
        ensure(length <= VALUE_BYTES_MAX, "wire.too_large", f"a value of {length} bytes")
        value = file.read(length + 1)
        ensure(len(value) == length + 1 and value.endswith(b"\n"), "wire.malformed", "not as long as it says")
        yield place, offset, value[:-1]


def check_saved(genesis: bytes, chain: bytes, files, topics=(), part: bool = False) -> Report:
    """Checks records in binary files that can be read three times.

    `topics` are those that must be complete, all by default; `part` lets each partition begin and end anywhere.
    """
    audit = _Audit(Records(genesis, chain, begin=ANYWHERE if part else 0, any_order=True), part)
    for own in (EPOCHS, COMMITS, None):
        for file in files:
            file.seek(0)
            for place, offset, value in read_saved(file):
                if (place if place in (EPOCHS, COMMITS) else None) == own and len(
                    audit.findings
                ) < FINDINGS_MAX:
                    audit.take(place, offset, value)
    return audit.end(
        lambda place: not part and (not topics or place in (EPOCHS, COMMITS) or place[0] in topics)
    )


class _Audit:
    def __init__(self, records: Records, part: bool):
        self.records, self.findings, self.proven, self.height = records, [], 0, 0
        # By partition: numbers not seen yet below the newest one, as {first: last}.
        self.missing = {place: {} for place in records.streams}
        # Findings since the last proven record: one may stand in the place of a missing number.
        self.strange = {place: [] for place in records.streams}
        self.part, self.unchecked, self.first_commit = part, Counter(), None
        # Partitions with a proven or refused record. Unchecked records stand only before that.
        self.begun = {EPOCHS, COMMITS}

    def take(self, place: tuple, offset: int, value: bytes) -> None:
        if place not in self.records.streams:
            refusal = Refusal("record.partition", "the chain has no such topic or partition")
            self.findings.append(Finding(place, offset, None, refusal))
            return
        self.records.take(place, offset, value)
        # Whatever could prove it was read in an earlier pass.
        self.records.asks()
        self.records.settle()
        for read in self.records.judge():
            if self.proof_expired(read, value):
                self.unchecked[place] += 1
            else:
                self.note(read)

    def proof_expired(self, read: Read, value: bytes) -> bool:
        """Whether a record begins its partition and names a height whose commits record can have expired."""
        return (
            self.part
            and self.first_commit is not None
            and self.first_commit.number > 1
            and read.judged == REFUSED
            and read.refusal.code == "record.unproven"
            and read.place not in self.begun
            and record_from_bytes(value).height < self.first_commit.height
        )

    def note(self, read: Read) -> None:
        place, number = read.place, read.number
        self.begun.add(place)
        if read.judged == REFUSED:
            self.strange[place].append(self.find(read, read.refusal))
        elif read.judged == GAP and place == EPOCHS:
            self.missing[place].setdefault(read.after + 1, number - 1)
            self.find(read, Refusal("record.unproven", "the epoch change before it is missing"))
        elif read.judged in (NEXT, GAP):
            if read.judged == GAP:
                self.jump(place, read.after, number)
                self.records.go_on(place, number)
            self.strange[place].clear()
            if place == COMMITS and self.first_commit is None:
                self.first_commit = read
            self.proven, self.height = self.proven + 1, max(self.height, read.height)
        elif self.was_missing(place, number):
            self.find(read, Refusal("record.order", "it stands behind later ones"))
        else:
            self.find(read, Refusal("record.repeated", "it was there before"))

    def find(self, read: Read, refusal: Refusal) -> Finding:
        self.findings.append(Finding(read.place, read.offset, read.number, refusal))
        return self.findings[-1]

    def jump(self, place: tuple, after: int, number: int) -> None:
        """Nothing proven stands between. If as many refused records do, those were altered, and none is missing."""
        strange = self.strange[place]
        if len(strange) != number - after - 1:
            self.missing[place].setdefault(after + 1, number - 1)
            return
        for finding, between in zip(strange, range(after + 1, number)):
            finding.number = between

    def was_missing(self, place: tuple, number: int) -> bool:
        runs = self.missing[place]
        first = next((first for first, last in runs.items() if first <= number <= last), None)
        if first is None:
            return False
        last = runs.pop(first)
        runs.update({a: b for a, b in ((first, number - 1), (number + 1, last)) if a <= b})
        return True

    def end(self, asked) -> Report:
        for place, head in self.records.behind().items():
            if asked(place):
                self.jump(place, self.records.last(place) or 0, head + 1)
        for place, runs in self.missing.items():
            for first, last in sorted(runs.items()):
                refusal = Refusal("record.missing", f"numbers {first} to {last} are not there")
                self.findings.append(Finding(place, None, first, refusal))
        # What else would have proven others comes first: it explains them.
        topics = [EPOCHS[0], COMMITS[0]]
        self.findings.sort(key=lambda one: topics.index(one.place[0]) if one.place[0] in topics else 2)
        unchecked = dict(sorted(self.unchecked.items()))
        return Report(self.findings[:FINDINGS_MAX], self.proven, self.height, self.records.retired(), unchecked)
