"""A test fixture with registered accounts, default events and state queries."""

import json

from effects.keys import Key
from effects.parameters import DEFAULTS
from effects.policies import ENABLED, Policy
from effects.state import Event, State

# A round time, far from zero; block times are given relative to it.
T0 = 1_000_000_000
MINUTE, HOUR, DAY = 60_000, 3_600_000, 86_400_000
CHAIN = bytes([6]) * 32
IP = ("ip", "203.0.113.9")

# Each account has its tenant. The tests use `ops` as operator and `ana` as analyst.
# Only `root` may request the rules of all tenants.
ACCOUNTS = {
    "a1": "acme",
    "a2": "acme",
    "a3": "acme",
    "b1": "bolt",
    "b2": "bolt",
    "ops": "acme",
    "root": "acme",
    "ana": "acme",
    "bob": "bolt",
}
LISTED = ["*", "Rule.*", "Verdict.*"]
AGREED = "subject.score >= 8000 && subject.producers >= 2"


def assert_equal(found, expected) -> None:
    """Fails unless the two values are equal."""
    assert found == expected, f"expected {expected!r}, found {found!r}"


def kid(name: str) -> bytes:
    """Returns an account's key id. Ids ascend in the order of `ACCOUNTS`."""
    return bytes([1 + list(ACCOUNTS).index(name)]) * 32


def key(name: str, **changed) -> Key:
    """Returns an account's key."""
    values = {"types": list(LISTED), "algorithms": [1, 3], "demand": "whole", "standing_bp": 10_000}
    rights = {"all_tenants": name == "root", "owner": name}
    return Key(kid(name), **values | {"tenant": ACCOUNTS[name]} | rights | changed)


def event_id(number: int) -> bytes:
    """The identity of the event with this number."""
    return number.to_bytes(32, "big")


def urn(number: int) -> str:
    """Returns the URN by which a verdict names an event."""
    return f"urn:cybermesh:event:{event_id(number).hex()}"


def policy_file(condition=AGREED, action="block", clause=None, **fields) -> str:
    """Returns the file of a policy with one clause. `clause` has further fields of the clause."""
    first = {"name": "first", "condition": condition, "action": action, "for": ["1h", "4h"]} | (clause or {})
    return json.dumps({"policy": {"name": "test", "tenant": "*", "rules": [first]} | fields})


class Fixture:
    """A state with all accounts registered. `submit` applies the next event of a producer's stream 0."""

    def __init__(self, protected=(), keys=(), **parameters):
        own = {one.kid: one for one in map(key, ACCOUNTS)} | {one.kid: one for one in keys}
        self.state = State(DEFAULTS | parameters, protected, own.values(), chain=CHAIN)
        self.now = T0
        self.submitted = 0
        self.next = {}

    def at(self, later: int):
        """Begins a block `later` ms after T0."""
        self.now = T0 + later
        self.state.begin_block(self.now)
        return self

    def with_policy(self, *arguments, **fields):
        """Enables the policy that `policy_file` makes of these arguments."""
        assert_equal(self.state.set_policy(Policy(policy_file(*arguments, **fields), ENABLED), 0), None)
        return self

    def submit(self, name: str, about=IP, type="Anomaly.Detected.v1", **changed) -> str:
        """Applies an event and returns its outcome. Event ids count from 1 in order of submission."""
        self.submitted += 1
        stream = changed.get("stream", 0)
        seq = changed.get("seq", self.next.get((name, stream), 1))
        self.next[name, stream] = seq + 1
        values = {
            "id": event_id(self.submitted),
            "type": type,
            "tenant": ACCOUNTS[name],
            "producer": kid(name),
            "stream": stream,
            "seq": seq,
            "created_at_ms": self.now,
            "entity_kind": about[0],
            "entity_value": about[1],
            "resource": "",
            "severity_id": 6,
            "confidence_bp": 5_000,
            "content_type": "",
            "encrypted": False,
            "payload": b"",
            "algorithms": [1, 3],
        }
        return self.state.apply(Event(**values | changed), self.now)

    def subject(self, name=IP):
        """Returns the findings about a subject."""
        return self.state.subjects["acme", *name]

    def weights(self, name=IP) -> list:
        """Returns the initial weights of a subject's entries."""
        return [one.weight for one in self.subject(name).entries]

    def score(self, name=IP) -> int:
        """Returns a subject's current score."""
        return self.subject(name).score(self.now, self.state.parameters["half_life_ms"])

    def counting(self, name=IP) -> list:
        """Returns a subject's counting producers."""
        return self.subject(name).counting(self.now, self.state.parameters)

    def automatic(self, name=IP, action="deny"):
        """Returns a subject's automatic rule, or None."""
        return self.state.rules.active.get((*name, "policy", "acme", action))

    def pending(self) -> dict:
        """Returns the reason of each pending rule by the value of its subject."""
        return {name[1]: pending.held for name, pending in self.state.rules.pending.items()}

    def requested(self, scope="acme", action="deny", name=IP):
        """Returns a subject's requested rule, or None."""
        return self.state.rules.active.get((*name, "requested", scope, action))
