"""Replays a trace and stops at the first difference from the reference.

After each block, every row in the trace must match the reference, and every row that the reference changed must be
in the trace. The audit leaves of a block are compared as one list. The exact rows of the trace, with the reference's
own secret and salts, must give the state root. The rows of `exact` are compared byte by byte.
"""

import json
from collections import Counter

from . import exact, rows, trace
from .errors import Disagreement, TraceError
from .state import State
from .tree import Tree

GOVERNED = "governance.applied"
# These outcomes depend on heights and signatures, which a trace lacks.
UNCHECKED = ("governance.expired", "governance.repeated", "governance.quorum_lost")
VALUES = ("rights_revision", "left_out", "evicted", "transitions", "due_ms", "rule_changes", "denials")
ROWS = {"streams": rows.stream_row, "roles": rows.role_row, "principals": rows.principal_row}


class Comparison:
    """The reference state during the replay of a trace."""

    def __init__(self, genesis):
        self.state = State(*trace.read_genesis(genesis))
        self.snapshot = rows.snapshot(self.state)
        self.blocks = self.events = 0
        self.rows, self.outcomes = Counter(), Counter()
        self.tree = Tree(trace.take_bytes(genesis, "nonce", 32))
        self._tree("genesis", trace.take(genesis, "tree", dict))

    def block(self, plain) -> None:
        """Applies a block; raises the first disagreement."""
        height, now = trace.take(plain, "height", int), trace.take(plain, "now_ms", int)
        self.state.begin_block(now)
        items = trace.take_list(plain, "items", dict)
        for index, item in enumerate(items):
            self.item(f"block {height}, item {index}", item, now)
        self.state.end_block(now)
        self._after(f"block {height}, after", trace.take(plain, "after", dict))
        self.tree.begin_block([trace.take_bytes(item, "signed") for item in items])
        self._tree(f"block {height}", trace.take(plain, "tree", dict))
        self.blocks += 1

    def _tree(self, where: str, plain) -> None:
        self.tree.write(trace.read_writes(plain))
        _agree(f"{where}, state root", self.tree.root().hex(), trace.take(plain, "root", str))
        _agree(f"{where}, tenants", sorted(self.state.tenants()), sorted(self.tree.tenants()))
        expected, found = exact.exact_rows(self.state), self.tree.rows(exact.SPACES)
        for key, _ in sorted(expected.items() ^ found.items()):
            _agree(f"{where}, row {key.hex()}", expected.get(key, b"").hex(), found.get(key, b"").hex())
        for nonce in trace.take_list(plain, "nonces", str):
            _agree(f"{where}, nonce of an audit leaf", self.tree.next_audit_nonce().hex(), nonce)

    def item(self, where: str, item, now: int) -> None:
        found = trace.take(item, "outcome", str)
        if "governance" in item:
            self._govern(where, trace.take(item, "governance", dict), found, now)
            return
        if "report" in item:
            _agree(where, trace.report(self.state.versions, trace.take(item, "report", dict), now), found)
            self.outcomes[found] += 1
            return
        expected = self.state.apply(trace.read_event(item), now)
        _agree(where, expected, found)
        self.events += 1
        self.outcomes[found] += 1

    def _govern(self, where: str, action, found: str, now: int) -> None:
        """Decides the outcome of a change of rights, the fleet, a policy, a reader or the version. Others have the trace's outcome."""
        if action.get("action") in trace.RIGHTS_ACTIONS and found not in UNCHECKED:
            _agree(where, trace.change_rights(self.state.rights, action, now) or GOVERNED, found)
            self.outcomes[found] += 1
        elif action.get("action") in trace.FLEET_ACTIONS and found not in UNCHECKED:
            _agree(where, trace.change_fleet(self.state.fleet, action) or GOVERNED, found)
            self.outcomes[found] += 1
        elif action.get("action") == "set_policy" and found not in UNCHECKED:
            _agree(where, trace.change_policy(self.state, action) or GOVERNED, found)
            self.outcomes[found] += 1
        elif action.get("action") == "set_reader" and found not in UNCHECKED:
            _agree(where, trace.change_reader(self.state, action) or GOVERNED, found)
            self.outcomes[found] += 1
        elif action.get("action") == "upgrade" and found not in UNCHECKED:
            refused = self.state.versions.upgrade(
                trace.take(action, "version", int), trace.take(action, "force", bool)
            )
            _agree(where, refused or GOVERNED, found)
            self.outcomes[found] += 1
        elif found == GOVERNED:
            trace.govern(self.state, action)

    def _after(self, where: str, after) -> None:
        unknown = sorted(after.keys() - {*trace.TABLES, *VALUES})
        if unknown:
            raise TraceError(f"{where}: no table is called {', '.join(unknown)}")
        listed = set()
        for name, row_of in ROWS.items():
            for row in trace.table(after, name):
                key = trace.row_key(name, row)
                listed.add((name, key))
                _agree_on_row(f"{where}, {name} {shown(key)}", row_of(self.state, key), row)
                self.rows[name] += 1
        self._unlisted(where, listed)
        _agree(
            f"{where}, rights revision", self.state.rights.revision, trace.take(after, "rights_revision", int)
        )
        _agree_on_row(where, rows.limits(self.state) | rows.reports(self.state), after)
        self.rows += Counter(
            {"evicted": self.state.evicted, "left-out rules": len(self.state.rules.left_out)}
        )
        _agree_on_row(
            where, {"transitions": rows.transitions(self.state), "due_ms": self.state.due_ms()}, after
        )
        self.rows.update(f"{change['to']} agents" for change in after["transitions"])
        expected = sorted(map(rows.audit_row, self.state.audit), key=_audit_order)
        _agree(f"{where}, audit", expected, sorted(trace.table(after, "audit"), key=_audit_order))
        self.rows.update(leaf["kind"] for leaf in expected)

    def _unlisted(self, where: str, listed: set) -> None:
        before, self.snapshot = self.snapshot, rows.snapshot(self.state)
        for name, key in sorted((before.keys() | self.snapshot.keys()) - listed, key=repr):
            if before.get((name, key), rows.fresh(name)) != self.snapshot.get((name, key), rows.fresh(name)):
                _agree(f"{where}, {name} {shown(key)}", ROWS[name](self.state, key), "no row")

    def summary(self) -> str:
        """Returns the counts of compared events, rows, outcomes and paths."""
        rows_seen, outcomes, paths = (
            ", ".join(f"{count} {name}" for name, count in sorted(counted.items()))
            for counted in (self.rows, self.outcomes, +self.state.reached)
        )
        return f"{self.events} events, {self.blocks} blocks; rows: {rows_seen}; outcomes: {outcomes}; paths: {paths}"


def shown(key) -> str:
    """Formats a row key for messages."""
    parts = key if isinstance(key, tuple) else (key,)
    return " ".join(part.hex() if isinstance(part, bytes) else str(part) for part in parts)


def _audit_order(row):
    return repr([row.get(name) for name in ("kid", "stream", "first", "last", "kind", "bitmap")])


def _agree_on_row(where: str, expected: dict, found: dict) -> None:
    """Compares the columns that the reference computes."""
    for column, value in expected.items():
        if column not in found:
            raise TraceError(f"{where}: missing column {column}")
        _agree(f"{where}, {column}", value, found[column])


def _agree(where: str, expected, found) -> None:
    # The values are compared as JSON text, because Python treats True, 1 and 1.0 as equal.
    expected, found = (json.dumps(one, sort_keys=True) for one in (expected, found))
    if expected != found:
        raise Disagreement(f"{where}: the reference expects {expected}, the trace has {found}")


def compare(file) -> str:
    """Compares a whole trace and returns a summary if it matches."""
    comparison = None
    for kind, content in trace.lines(file):
        if kind == "genesis":
            comparison = Comparison(content)
        else:
            comparison.block(content)
    if comparison is None or comparison.events == 0:
        raise TraceError("a trace without events")
    return comparison.summary()
