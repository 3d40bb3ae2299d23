"""The counts over recent time: the conduct of a key (section 6), and budgets (section 12)."""

from .parameters import BP_SCALE

DAY_MS = 86_400_000
REFUTED_MIN = 10
BUDGETS_SPACE = 41


class Slots:
    """The counts of the current slot and of the `earlier` slots before it."""

    def __init__(self, slot_ms: int, earlier: int):
        self.slot_ms, self.earlier, self.counts = slot_ms, earlier, {}

    def add(self, at_ms: int, now: int) -> None:
        """Adds 1 to the slot of a time, and drops the slots that no longer count."""
        slot = at_ms // self.slot_ms
        self.counts[slot] = self.counts.get(slot, 0) + 1
        self.counts = self._recent(now)

    def total(self, now: int) -> int:
        """Returns the sum of the slots that count."""
        return sum(self._recent(now).values())

    @property
    def expires_ms(self) -> int:
        """The time from which the total is 0."""
        return (max(self.counts) + self.earlier + 1) * self.slot_ms

    def row(self) -> list:
        """Returns the slots as a row has them."""
        return sorted(self.counts.items())

    def _recent(self, now: int) -> dict:
        return {
            slot: count for slot, count in self.counts.items() if slot >= now // self.slot_ms - self.earlier
        }


def new_budget() -> Slots:
    """Returns an unused budget."""
    return Slots(300_000, 12)


class Conduct:
    """The rules of a key, and those that verdicts have refuted."""

    def __init__(self):
        self.rules, self.refuted = Slots(DAY_MS, 7), Slots(DAY_MS, 7)

    def bp(self, now: int) -> int:
        """Returns the conduct."""
        rules, refuted = self.rules.total(now), self.refuted.total(now)
        if refuted < REFUTED_MIN:
            return BP_SCALE
        return BP_SCALE * (rules - refuted) // rules if rules > refuted else 0
