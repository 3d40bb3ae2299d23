"""The row of a subject: entries, decay, the score and its publication (section 4)."""

from dataclasses import dataclass, field
from typing import NamedTuple

from .encoding import encode
from .parameters import BP_SCALE, UNIT_OF_WEIGHT

ENTRIES_MAX = 8
# A weight of 10,000 reaches 0 after 14 half-lives.
HALVINGS = 14
BAND = 500
ENTRY_BYTES, COUNT_BYTES = 74, 44


class Entry(NamedTuple):
    """The strongest finding of one producer."""

    kid: bytes
    event: bytes
    weight: int
    at_ms: int

    def weight_at(self, now: int, half_life: int) -> int:
        """Returns the decayed weight."""
        return decayed(self.weight, self.at_ms, now, half_life)


@dataclass
class Subject:
    """The row of one subject in one tenant."""

    ages_from_ms: int = 0
    entries: list = field(default_factory=list)
    # The time of the last record, and its scores for each half-life.
    published: tuple = (0, ())
    counts_from_ms: int = 0
    # The counters by (is the tenant's own policy, revision, position of the clause, is doubted).
    counters: dict = field(default_factory=dict)
    is_restricted: bool = False

    def add(self, finding: Entry, own: Entry | None, now: int, half_life: int) -> None:
        """Makes a finding an entry if it is strong enough. `own` is the present entry of its producer."""
        new = finding.weight_at(now, half_life)
        if new == 0:
            return
        if own is not None:
            if 16 * new < 17 * own.weight_at(now, half_life):
                return
            self.entries.remove(own)
        elif len(self.entries) == ENTRIES_MAX:
            old, weakest = min((entry.weight_at(now, half_life), entry) for entry in self.entries)
            if old >= new:
                return
            self.entries.remove(weakest)
        self.entries = sorted([*self.entries, finding])

    def score(self, now: int, half_life: int) -> int:
        """Returns the score in basis points."""
        rest = UNIT_OF_WEIGHT
        for entry in self.entries:
            rest = rest * (BP_SCALE - entry.weight_at(now, half_life)) // BP_SCALE
        return (UNIT_OF_WEIGHT - rest) // BP_SCALE

    def counting(self, now: int, parameters: dict) -> list:
        """Returns the entries that count."""
        half_life, floor = parameters["half_life_ms"], parameters["weight_floor"]
        return [entry for entry in self.entries if entry.weight_at(now, half_life) >= floor]

    def size(self) -> int:
        """Returns the bytes of the encoded row."""
        entries = bytes(ENTRY_BYTES * len(self.entries))
        counters = [
            [name, counter.offences, counter.until_ms, bytes(COUNT_BYTES * len(counter.counts))]
            for name, counter in self.counters.items()
        ]
        row = self.ages_from_ms, entries, self.published, self.counts_from_ms, counters, self.is_restricted
        return len(encode(row))

    def publish(self, now: int, half_life: int) -> None:
        """Projects the score anew if it has left the band that consumers expect."""
        at_ms, scores = self.published
        halvings, rest = divmod(now - at_ms, half_life)
        before, after = (*scores[halvings:], 0, 0)[:2]
        expected = before - (before - after) * rest // half_life
        if self.score(now, half_life) // BAND != expected // BAND:
            projected = (self.score(now + step * half_life, half_life) for step in range(HALVINGS))
            self.published = now, tuple(score for score in projected if score >= BAND)


def fleet_scope(tenant: str) -> str:
    """Returns the scope of a tenant's fleet rows (section 14)."""
    return f"{tenant}/*"


def decayed(weight: int, at_ms: int, now: int, half_life: int) -> int:
    """Returns a weight after decay."""
    age = max(now - at_ms, 0)
    halvings = age // half_life
    if halvings >= HALVINGS:
        return 0
    base = weight >> halvings
    return base - base * (age % half_life) // (2 * half_life)
