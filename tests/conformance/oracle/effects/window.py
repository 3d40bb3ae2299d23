"""The replay window of a stream, with its closed gaps and reported holes (section 3)."""

from dataclasses import dataclass, field

CHUNK = 1_024
SEQ_MAX = 2**63 - 1
STREAMS_MAX = 64
# The number of chunks that one event scans for holes.
CHUNKS_SCANNED_MAX = 4
FULL = (1 << CHUNK) - 1

# The limits of conflict detection: numbers per group, stored groups, and conflicting events per group.
GROUP, GROUPS_KEPT, OTHERS_MAX = 32, 2_048, 64
HOST_STREAMS_MAX, HOST_GROUPS_KEPT, HOST_CHUNKS_MAX = 4, 32, 16

USED, TAKEN, NO_ROOM, TOO_MANY = "event.seq_used", None, "event.window_full", "event.too_many_streams"
USED_BY_ANOTHER = "event.seq_taken"


def chunk_of(seq: int) -> int:
    """Returns the chunk that contains a sequence number."""
    return (seq - 1) // CHUNK


def start_of(chunk: int) -> int:
    """Returns the first sequence number of a chunk."""
    return CHUNK * chunk + 1


@dataclass
class Chunk:
    """The used sequence numbers of chunk c. Bit i represents number 1,024·c + i + 1."""

    bits: int
    since_ms: int


@dataclass
class Stream:
    """The window of one stream of one producer."""

    low: int = 1
    chunks: dict = field(default_factory=dict)
    # The first chunk that may still have unreported holes.
    unreported: int = 0
    # For each stored group: the event that consumed each number, and the conflicting events.
    users: dict = field(default_factory=dict)
    others: dict = field(default_factory=dict)

    def is_used(self, seq: int) -> bool:
        """Returns whether a sequence number is used or closed."""
        if seq < self.low:
            return True
        chunk = self.chunks.get(chunk_of(seq))
        return chunk is not None and bool(chunk.bits >> (seq - 1) % CHUNK & 1)

    def highest(self) -> int:
        """Returns the highest used number, which is at least `low` - 1."""
        if not self.chunks:
            return self.low - 1
        last = max(self.chunks)
        return start_of(last) + self.chunks[last].bits.bit_length() - 1

    def ranges(self) -> list:
        """Returns the used numbers at or above `low` as inclusive ranges."""
        found = []
        for number, chunk in sorted(self.chunks.items()):
            for seq in range(start_of(number), start_of(number + 1)):
                if seq < self.low or not chunk.bits >> (seq - 1) % CHUNK & 1:
                    continue
                if found and found[-1][1] == seq - 1:
                    found[-1][1] = seq
                else:
                    found.append([seq, seq])
        return found

    def claim(self, seq: int, now: int, gap_ms: int, chunks_max: int):
        """Consumes a number, and returns the rejection (or None) and the audit leaves."""
        if self.is_used(seq):
            return USED, []
        leaves, number = [], chunk_of(seq)
        if number not in self.chunks and len(self.chunks) > chunks_max:
            second = self._next(chunk_of(self.low))
            if now >= self.chunks[second].since_ms + gap_ms:
                leaves = self._close(min(second, number))
            elif sum(chunk.bits != FULL for chunk in self.chunks.values()) > chunks_max:
                return NO_ROOM, []
        lowest = self._open(chunk_of(self.low), now)
        self._open(number, now).bits |= 1 << (seq - 1) % CHUNK
        if not self._has_holes(chunk_of(self.low)):
            del self.chunks[chunk_of(self.low)]
            self.low = start_of(chunk_of(self.low)) + lowest.bits.bit_length()
            if self.chunks:
                self._open(chunk_of(self.low), now)
        return TAKEN, leaves

    def _next(self, number: int):
        return min((other for other in self.chunks if other > number), default=None)

    def _open(self, number: int, now: int) -> Chunk:
        if number not in self.chunks:
            above = self.chunks.get(self._next(number))
            below_low = max(self.low - start_of(number), 0)
            self.chunks[number] = Chunk((1 << below_low) - 1, above.since_ms if above else now)
        return self.chunks[number]

    def _close(self, end: int) -> list:
        """Closes the chunks below `end`, of which only the lowest has a bitmap."""
        lowest = chunk_of(self.low)
        leaves = [self._leaf("gap_closed", lowest)] if self._has_holes(lowest) else []
        if lowest + 1 < end:
            leaves.append(("gap_closed", start_of(lowest + 1), start_of(end) - 1, None))
        del self.chunks[lowest]
        self.low = start_of(end)
        return leaves

    def _leaf(self, kind: str, number: int):
        return kind, start_of(number), min(start_of(number + 1) - 1, SEQ_MAX), self.chunks[number].bits

    def mark(self, seq: int, event: bytes, groups_kept: int) -> None:
        """Remembers the event that has consumed a number."""
        self.users.setdefault((seq - 1) // GROUP, {})[seq] = event
        if len(self.users) > groups_kept:
            del self.users[min(self.users)]

    def record_conflict(self, seq: int, event: bytes) -> bool:
        """Returns True once for each new event that conflicts with a used sequence number."""
        group = (seq - 1) // GROUP
        user, others = self.users.get(group, {}).get(seq), self.others.setdefault(group, [])
        if user is None or event in (user, *others) or len(others) >= OTHERS_MAX:
            return False
        others.append(event)
        return True

    def report_holes(self, now: int, max_age_ms: int) -> list:
        """Audit leaves of chunks whose holes are old enough; each chunk is reported once."""
        leaves = []
        self.unreported = max(self.unreported, chunk_of(self.low))
        for _ in range(CHUNKS_SCANNED_MAX):
            number = self.unreported
            if number > max(self.chunks, default=-1):
                break
            if number not in self.chunks:
                end = self._next(number)
                if now < self.chunks[end].since_ms + max_age_ms:
                    break
                leaves.append(("gap", start_of(number), start_of(end) - 1, None))
                self.unreported = end
                continue
            if self.chunks[number].bits != FULL:
                if not self._has_holes(number) or now < self.chunks[number].since_ms + max_age_ms:
                    break
                leaves.append(self._leaf("gap", number))
            self.unreported += 1
        return leaves

    def _has_holes(self, number: int) -> bool:
        """Returns whether a chunk with a bitmap has an unused number below the highest used number."""
        below = min(self.highest() - start_of(number) + 1, CHUNK)
        return self.chunks[number].bits != (1 << below) - 1


class Windows:
    """The streams of all producers."""

    def __init__(self):
        self.streams = {}

    def claim(self, event, now: int, parameters: dict, is_host: bool = False):
        """Consumes an event's sequence number, and returns the rejection (or None) and the audit leaves."""
        producer, number, seq = event.producer, event.stream, event.seq
        stream = self.streams.get((producer, number))
        if stream is None:
            if sum(kid == producer for kid, _ in self.streams) >= (
                HOST_STREAMS_MAX if is_host else STREAMS_MAX
            ):
                return TOO_MANY, []
            stream = self.streams[producer, number] = Stream()
        chunks_max = min(HOST_CHUNKS_MAX, parameters["chunks_max"]) if is_host else parameters["chunks_max"]
        outcome, leaves = stream.claim(seq, now, parameters["gap_ms"], chunks_max)
        if outcome is TAKEN:
            stream.mark(seq, event.id, HOST_GROUPS_KEPT if is_host else GROUPS_KEPT)
            leaves += stream.report_holes(now, parameters["max_age_ms"])
        elif outcome == USED and stream.record_conflict(seq, event.id):
            outcome = USED_BY_ANOTHER
        return outcome, leaves
