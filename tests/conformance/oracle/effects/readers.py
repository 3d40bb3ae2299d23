"""The readers of the tenants (`docs/spec/governance.md`). The reference knows only the number of their periods."""

READERS_MAX, NAMES_MAX = 8, 256


class Readers:
    """The revision and the number of periods of each reader, by tenant and name."""

    def __init__(self):
        self.rows = {}

    def set(self, tenant: str, name: str, replaced: int, periods: int, tenants: set):
        """Applies `SetReader`, and returns its refusal, or None."""
        if tenant not in tenants:
            return "governance.reader"
        rows = self.rows.get(tenant, {})
        revision, before = rows.get(name, (0, 0))
        if revision != replaced:
            return "governance.stale_revision"
        rows = rows | {name: (revision + 1, periods)}
        if (
            before == periods == 0
            or len(rows) > NAMES_MAX
            or sum(count > 0 for _, count in rows.values()) > READERS_MAX
        ):
            return "governance.reader"
        self.rows[tenant] = rows
        return None
