"""The validators' reports of their protocol versions, and the action `Upgrade` (`docs/spec/governance.md`).

The validators never change in a trace, and the reference knows only the effects of the first protocol version.
"""

from cybermesh.consensus import quorum

REPORT_MS = 30_000


class Versions:
    """The active version, and the last report of each validator as (seq, time, (oldest, newest version))."""

    def __init__(self, protocol: int = 0, validators=()):
        self.protocol, self.validators, self.reported = protocol, list(validators), {}

    def report(self, author: int, seq: int, supported: tuple, now: int) -> str:
        """Applies a log report, and returns its outcome."""
        if author >= len(self.validators):
            return "report.stale"
        last_seq, at_ms, before = self.reported.get(self.validators[author], (0, 0, (0, 0)))
        is_early = last_seq != 0 and now - at_ms < REPORT_MS
        if seq <= last_seq or is_early and supported == before:
            return "report.stale"
        self.reported[self.validators[author]] = seq, at_ms if is_early else now, supported
        return "report.applied"

    def upgrade(self, version: int, force: bool):
        """Applies `Upgrade`, and returns its refusal, or None."""
        if version <= self.protocol:
            return "governance.upgrade_old"
        ready = sum(oldest <= version <= newest for _, _, (oldest, newest) in self.reported.values())
        if ready < (quorum(len(self.validators)) if force else len(self.validators)):
            return "governance.upgrade_unsupported"
        self.protocol = version
        return None
