"""The reference state and the order of checks (sections 1, 2 and 4)."""

from collections import Counter, defaultdict
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import dataclass, field
from hashlib import sha256

from cybermesh.event_rules import ENFORCED, ENROL, REPORT

from . import automatic, commands, quotas, shared
from .access import ALL_TENANTS, tenant_of
from .conditions import Facts
from .encoding import key_of
from .findings import apply_finding, is_evidence
from .fleet import Fleet
from .keys import RESERVED, Key
from .policies import Policies, Policy, first_policies
from .readers import Readers
from .requests import request
from .rights import Rights
from .rules import Rules, row_key
from .scores import HALVINGS, Subject, fleet_scope
from .silence import earliest
from .slots import Conduct
from .sources import apply_report
from .subjects import normalize
from .verdicts import VERDICTS, apply_verdict
from .versions import Versions
from .window import Windows

RULES = (
    "Rule.Deny.v1",
    "Rule.Allow.v1",
    "Rule.Quarantine.v1",
    "Rule.Suspend.v1",
    "Rule.Lift.v1",
    "Rule.Approve.v1",
)
RULES += ("Rule.DenyList.v1", "Rule.AllowList.v1")
TLP_GREEN = 2
ROWS_PER_CHANGE = 2
EXPIRIES_MAX = 4_096
CONDUCT_SPACE, SUBJECTS_SPACE = 7, 10
# The streams of an ended key: the wait for the first, the pause between two, and what each costs of EXPIRIES_MAX.
STREAMS_GRACE_MS, STREAMS_PAUSE_MS, STREAM_COST = 86_400_000, 10_000, 1_024
# The subject rows of a host: their number, their bytes, and what their deletion costs of EXPIRIES_MAX.
HOST_ROWS_MAX, HOST_BYTES_MAX, HOST_COST = 2_048, 1 << 20, 256
APPLIED, LATE = "event.applied", "event.applied_late"


@dataclass
class Event:
    """An event of a block."""

    id: bytes
    type: str
    tenant: str
    producer: bytes
    stream: int
    seq: int
    created_at_ms: int
    entity_kind: str
    entity_value: str
    resource: str
    severity_id: int
    confidence_bp: int
    content_type: str
    encrypted: bool
    payload: bytes
    algorithms: list
    # The bytes of the event with its share of its bundle's signatures, and those of the whole signed event.
    size: int = 0
    signed_size: int = 0
    # The bytes of the event alone.
    bare_size: int = 0
    title: str = ""
    labels: dict = field(default_factory=dict)
    device_id: str = ""
    schema_version: int = 1
    layer: int = 0
    clearance: int = 0
    tlp: int = 0

    def is_restricted(self) -> bool:
        """Returns whether the event must make no offer."""
        return self.clearance > 0 or self.tlp > TLP_GREEN

    def time(self, now: int) -> int:
        """Returns the time at which the event counts."""
        return min(self.created_at_ms, now)


class State:
    """The state of the effects."""

    def __init__(
        self, parameters: dict, protected, keys, principals=(), chain=bytes(32), policies=(), versions=()
    ):
        self.chain, self.height, self.now = chain, 0, 0
        self.parameters = dict(parameters)
        self.keys = {key.kid: key for key in keys}
        self.windows = Windows()
        # The time at which each ended key loses its next stream, or None after the last.
        self.ended = {}
        # How often the replay has taken each path that a comparison should cover.
        self.reached = Counter()
        self.rules = Rules(self.keys, self.reached)
        self.rights = Rights(principals)
        self.fleet = Fleet(self)
        self.readers = Readers()
        self.versions = Versions(*versions)
        # The rows of subjects by (scope, kind, value). The scope is a tenant, a host or a fleet.
        self.subjects = {}
        self.conduct = defaultdict(Conduct)
        # The markers, the budgets and the offers by the keys of their rows.
        self.markers, self.budgets, self.offers = {}, {}, {}
        # The receivers to settle: (time, (tenant, kind, value)).
        self.queued = set()
        # The audit leaves of the current block: (kind, kid, stream, first, last, bitmap).
        self.audit = []
        # The rows of subjects before the current block, and the keys of those that it has changed.
        self.before, self.changed = {}, set()
        # The number of subjects that the current block has deleted before their expiry.
        self.evicted = 0
        self.policies = Policies()
        for policy in first_policies(policies, protected):
            self.policies.set(policy, 0, self.tenants())
        # The activity by (tenant, policy id), and the meters by (tenant, policy id, quota, kid or None).
        self.activity, self.usage = {}, {}
        # The lowest key that the running review has not looked at, or None.
        self.review_from = None
        # The messages of the current block's rejected events.
        self.denials = []

    def begin_block(self, now: int) -> None:
        """Starts a block, deletes the expired rows, and advances the agents' clock."""
        self.height, self.now = self.height + 1, now
        self.audit, self.evicted = [], 0
        self.before, self.changed = dict(self.subjects), set()
        self.rules.left_out, self.rules.changes, self.denials = set(), [], []
        self._expire(now)
        self.fleet.silence.begin_block(now)

    def _expire(self, now: int) -> None:
        rules = {row_key(key): key for key in self.rules.all_keys()}
        queued = {subject_key(key): key for _, key in self.queued}
        ended = {self._conduct_key(kid): kid for kid in self.ended}
        due, left = self._due(now), EXPIRIES_MAX
        while due and left > 0:
            at_ms, _, key = due.pop(0)
            left -= STREAM_COST if key in ended else HOST_COST if key in self.fleet.removed else 1
            if key in ended:
                self._delete_stream(ended[key], now)
            elif key in self.fleet.removed:
                self._delete_host_rows(self.fleet.removed.pop(key)[1])
            elif key in queued:
                self.queued.remove((at_ms, queued[key]))
                shared.settle(self, queued[key][0], queued[key][1:], now)
                # Settling can end or prolong rows that were due.
                due = self._due(now)
            elif key in rules:
                self.rules.end(rules[key])
            else:
                del next(rows for rows in (self.markers, self.budgets, self.offers) if key in rows)[key]

    def _conduct_key(self, kid: bytes) -> bytes:
        return key_of(CONDUCT_SPACE, self.keys[kid].tenant, kid)

    def _delete_stream(self, kid: bytes, now: int) -> None:
        lowest, *others = sorted(stream for stream in self.windows.streams if stream[0] == kid)
        del self.windows.streams[lowest]
        self.ended[kid] = now + STREAMS_PAUSE_MS if others else None
        if not others:
            self.usage.pop(quotas.default_account(self.keys[kid].tenant, kid), None)
        self.reached["deleted streams"] += 1

    def _delete_host_rows(self, path: str) -> None:
        for key in [key for key in self.subjects if key[0] == path]:
            del self.subjects[key]
            self.reached["rows of removed hosts"] += 1

    def _due(self, now: int) -> list:
        return sorted((at_ms, sha256(key).digest(), key) for at_ms, key in self.expiries() if at_ms <= now)

    def end_block(self, now: int) -> None:
        """Ends a block: reviews rules, deletes the old rows of subjects, and publishes scores."""
        self.fleet.silence.end_block()
        automatic.review(self, now)
        for scope, changes in Counter(key[0] for key in self.changed).items():
            self._delete_old_rows(scope, ROWS_PER_CHANGE * changes, now)
        for key in self.changed & self.subjects.keys():
            self.subjects[key].publish(now, self.parameters["half_life_ms"])

    def _limits(self, scope: str) -> tuple:
        """Returns whose subject rows a scope has, and the limits of their number and their bytes."""
        rows, size = self.parameters["scores_max"], self.parameters["score_bytes_max"]
        if scope == tenant_of(scope):
            return "tenant", rows, size
        if scope == fleet_scope(tenant_of(scope)):
            return "fleet", -(-rows // 4), -(-size // 4)
        return "host", min(rows, HOST_ROWS_MAX), min(size, HOST_BYTES_MAX)

    def _delete_old_rows(self, scope: str, most: int, now: int) -> None:
        holder, rows_max, bytes_max = self._limits(scope)
        own = [key for key in self.before if key[0] == scope]
        oldest = sorted(
            (self.before[key].ages_from_ms, sha256(subject_key(key)).digest(), key) for key in own
        )
        size = bytes_of(self.subjects, scope)
        added = max(size - bytes_of(self.before, scope), 0)
        freed = 0
        for nth, (at_ms, _, key) in enumerate(oldest):
            expired = now - at_ms >= HALVINGS * self.parameters["half_life_ms"]
            too_many = sum(other[0] == scope for other in self.subjects) > rows_max
            too_large = size - freed > bytes_max and freed < 2 * added
            is_due = nth < most and (expired or too_many)
            if (is_due or too_large) and self.subjects.get(key) == self.before[key]:
                freed += bytes_of({key: self.subjects.pop(key)}, scope)
                self.evicted += not expired and holder != "host"
                self.reached[f"evicted {holder} rows"] += not expired

    def expiries(self) -> list:
        """Returns the time and the key of each rule, pending rule, marker, budget, offer, ended key, removed host and queued receiver."""
        rules = {row_key(key): rule for key, rule in (self.rules.active | self.rules.pending).items()}
        rows = [
            (row.expires_ms, key) for key, row in (rules | self.markers | self.budgets | self.offers).items()
        ]
        rows += [(at_ms, self._conduct_key(kid)) for kid, at_ms in self.ended.items() if at_ms is not None]
        rows += [(at_ms, key) for key, (at_ms, _) in self.fleet.removed.items()]
        return rows + [(at_ms, subject_key(key)) for at_ms, key in self.queued]

    def due_ms(self):
        """Returns the time by which an expiry or the agents' clock needs a block, or None."""
        return earliest(self.fleet.silence.due_ms(), *(at_ms for at_ms, _ in self.expiries()))

    @contextmanager
    def edit(self, scope: str, name, now: int, is_change: bool = False):
        """Yields a copy of a subject's row, and stores the copy if it differs or `is_change` is set."""
        key = scope, *name
        stored = self.subjects.get(key, Subject())
        subject = deepcopy(stored)
        yield subject
        if is_change or subject != stored:
            subject.ages_from_ms = max(subject.ages_from_ms, now)
            self.subjects[key] = subject
            self.changed.add(key)

    def revoke(self, kid: bytes, stolen: bool) -> None:
        """Ends a key. The revocation of a stolen key starts a review."""
        if not self.keys[kid].ended and any(owner == kid for owner, _ in self.windows.streams):
            self.ended[kid] = self.now + STREAMS_GRACE_MS
        self.keys[kid].ended = True
        if stolen:
            self.keys[kid].stolen, self.review_from = True, b""
            for key in self.keys.values():
                if key.host and key.owner == f"host-{kid[:16].hex()}":
                    self.revoke(key.kid, True)

    def tenants(self) -> set:
        """Returns `*` and the tenants that have ever had a key or a grant."""
        return {ALL_TENANTS} | {key.tenant for key in self.keys.values()} | self.rights.tenants

    def set_policy(self, policy: Policy, replaced: int):
        """Applies `SetPolicy`, and returns its refusal, or None."""
        refused = self.policies.set(policy, replaced, self.tenants())
        if refused is None:
            self.review_from = b""
            self.reached["policies"] += 1
        return refused

    def activity_of(self, tenant: str, policy):
        """Returns the activity of a policy."""
        return self.activity.setdefault((tenant, policy.id), automatic.Activity())

    def apply(self, event: Event, now: int) -> str:
        """Applies an event and returns its outcome."""
        key = self.keys.get(event.producer)
        refused = author_outcome(key, event)
        if refused is not None:
            self.reached[f"{refused} of hosts"] += key is not None and key.host is not None
            return refused
        if event.type == REPORT:
            return apply_report(self, key, event, now)
        if key.of_agent:
            return self.fleet.apply(event, now)
        refused, leaves = self.windows.claim(event, now, self.parameters, key.host is not None)
        self.audit += [(kind, event.producer, event.stream, *rest) for kind, *rest in leaves]
        if refused is not None:
            self.reached[f"{refused} of hosts"] += key.host is not None
            return refused
        name = normalize(event.entity_kind, event.entity_value)
        facts = Facts(event, key, name)
        is_ahead = event.created_at_ms > now + self.parameters["ahead_ms"]
        refused = "event.dated_ahead" if is_ahead else self._effect(event, key, name, facts, now)
        is_command = event.type.split(".")[0] in RESERVED
        repeats_signatures = refused not in (None, "verdict.recorded") or is_evidence(event.type)
        size = event.signed_size if repeats_signatures else event.size
        quotas.charge(self, event, facts, size, is_command, now)
        if refused is not None:
            return refused
        return LATE if now - event.created_at_ms > self.parameters["max_age_ms"] else APPLIED

    def _effect(self, event: Event, key: Key, name, facts: Facts, now: int):
        word = event.type.split(".")[0]
        if word in RESERVED and event.type not in VERDICTS and event.type not in RULES:
            return "event.type_reserved"
        if name is None:
            return "event.subject"
        if word not in RESERVED:
            return apply_finding(self, event, key, name, facts, now)
        if commands.is_expired(self, event, now):
            return "command.expired"
        return (
            apply_verdict(self, event, name, now)
            if word == "Verdict"
            else request(self, event, key, name, now)
        )


def subject_key(key) -> bytes:
    """Returns the key in the state of a (tenant, kind, value)."""
    return key_of(SUBJECTS_SPACE, key[0], "\0".join(key[1:]).encode())


def bytes_of(subjects: dict, scope: str) -> int:
    """Returns the bytes of the keys and values of a scope's subjects."""
    return sum(len(subject_key(key)) + row.size() for key, row in subjects.items() if key[0] == scope)


def author_outcome(key, event: Event):
    """Returns the outcome of a failed registry check, or None."""
    if key is None or key.ended or key.of_agent != (event.type in (ENROL, ENFORCED)):
        return "authn.deny.revoked"
    if not key.demands() <= set(event.algorithms):
        return "authn.deny.demand_raised"
    if not key.lists(event.type) and event.type != REPORT:
        return "authz.deny.type"
    if key.host and (is_evidence(event.type) or event.type.split(".")[0] in RESERVED):
        return "authz.deny.type"
    if key.tenant != event.tenant:
        return "authz.deny.tenant"
    return None
