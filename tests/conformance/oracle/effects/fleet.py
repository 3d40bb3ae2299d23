"""Tickets, enrolments and acknowledgements (section "Agents").

A trace has dummy signatures, so the reference checks only that an agent has signed with each of its keys.
"""

from dataclasses import dataclass, field
from types import SimpleNamespace

from cybermesh.event_rules import ENFORCED, ENROL
from cybermesh.keys import ED25519, KeyList
from cybermesh.refusal import Refusal
from cybermesh.schema import decode_canonical

from .access import tenant_of
from .agent_events import read_payload
from .encoding import key_of
from .keys import Key
from .parameters import BP_SCALE
from .silence import ABSENT, Silence

STEPS_MAX = 16
HOSTS_SPACE = 46
APPLIED, UNKNOWN_KEY = "agent.applied", "governance.key_unknown"


@dataclass
class Ticket:
    """The right to enrol `count` agents below a scope."""

    scope: str
    count: int
    expires_ms: int
    peers: bool
    used: int = 0
    withdrawn: bool = False
    groups: list = field(default_factory=list)


@dataclass
class Acknowledgement:
    """An applied acknowledgement with its decoded `Enforcement`."""

    id: bytes
    signed_ms: int
    at_ms: int
    enforcement: object


@dataclass
class Agent:
    """An enrolled agent. `deadline_ms` and `queued_ms` are times on the clock of `Silence`."""

    path: str
    key_list: KeyList
    attributes: list
    ticket: bytes
    enrolled_ms: int
    reachability: str = ABSENT
    deadline_ms: int = 0
    queued_ms: int | None = None
    last: Acknowledgement | None = None
    steps: list = field(default_factory=list)
    host_key: Key | None = None


def host_row_key(key: Key) -> bytes:
    """Returns the key of the row that maps a host key's owner to its host."""
    return key_of(HOSTS_SPACE, key.tenant, key.owner.encode())


def is_below(path: str, scope: str) -> bool:
    """Returns whether a path has all segments of a scope, and at least one more."""
    return path.startswith(scope + "/")


class Fleet:
    """The tickets by key id and the agents by path. Each governance action returns its refusal, or None."""

    def __init__(self, state):
        self.state = state
        self.tickets, self.agents = {}, {}
        # The time at which each removed host loses its subject rows, with its path, by the key of its row.
        self.removed = {}
        self.silence = Silence(self.agents, state.parameters, lambda kid: state.keys[kid].ended)

    def any_within(self, scope: str) -> bool:
        """Returns whether a scope other than `*` binds an agent."""
        return any(path == scope or is_below(path, scope) for path in self.agents)

    def host_key_at(self, path: str):
        """Returns the host key of the agent with this path, or None."""
        return self.agents[path].host_key if path in self.agents else None

    def issue_ticket(self, kid: bytes, algorithms: list, ticket: Ticket):
        """Registers the key of a ticket."""
        if tenant_of(ticket.scope) not in self.state.tenants():
            return "rule.tenant"
        if not _is_hybrid(algorithms):
            return "governance.key_unsound"
        if kid in self.state.keys:
            return "governance.key_exists"
        self._register(kid, ticket.scope, ENROL, algorithms)
        self.tickets[kid] = ticket
        return None

    def withdraw_ticket(self, kid: bytes, with_agents: bool):
        """Withdraws a ticket, whose key stays registered."""
        if kid not in self.tickets:
            return UNKNOWN_KEY
        self.tickets[kid].withdrawn = True
        for path, agent in sorted(self.agents.items()):
            if with_agents and agent.ticket == kid:
                self.remove_agent(path, agent.key_list.kid(), is_stolen=True)
        return None

    def remove_agent(self, path: str, kid: bytes, is_stolen: bool = False):
        """Removes an agent, and ends its key and its host key."""
        if self._holder(path) != kid:
            return UNKNOWN_KEY
        self.state.keys[kid].ended = True
        if host_key := self.host_key_at(path):
            self.state.revoke(host_key.kid, is_stolen)
            self.removed[host_row_key(host_key)] = self.state.now + 1, path
            self.state.reached["withdrawn hosts" if is_stolen else "removed hosts"] += 1
        self.silence.change(self.agents.pop(path), ABSENT)
        return None

    def apply(self, event, now: int) -> str:
        """Applies the event of a registered ticket or agent, and returns its outcome."""
        try:
            payload = read_payload(
                SimpleNamespace(**vars(event), encryption=event.encrypted or None, custody=[])
            )
        except Refusal as refusal:
            return refusal.code
        return (
            self._enrol(event, payload, now)
            if event.type == ENROL
            else self._acknowledge(event, payload, now)
        )

    def _holder(self, path: str):
        return self.agents[path].key_list.kid() if path in self.agents else None

    def _register(self, kid: bytes, scope: str, event_type: str, algorithms: list) -> None:
        key = Key(kid, tenant_of(scope), [event_type], algorithms, "whole", 0, False, of_agent=True)
        self.state.keys[kid] = key

    def _enrol(self, event, enrolment, now: int) -> str:
        path, ticket = event.entity_value, self.tickets.get(event.producer)
        key_list = decode_canonical(KeyList, enrolment.key_list)
        kid, algorithms = key_list.kid(), key_list.algorithms()
        if ticket is None:
            return "ticket.unknown"
        host_list = decode_canonical(KeyList, enrolment.host_key_list) if enrolment.host_key_list else None
        is_host_sound = host_list is None or (
            ticket.groups
            and self._is_sound(host_list, enrolment.host_signatures)
            and _public_keys(host_list).isdisjoint(_public_keys(key_list))
        )
        self.state.reached["invalid host keys"] += not is_host_sound
        refusals = {
            "ticket.scope": not is_below(path, ticket.scope),
            "agent.repeated": self._holder(path) == kid,
            "ticket.withdrawn": ticket.withdrawn,
            "ticket.expired": now >= ticket.expires_ms,
            "ticket.used_up": ticket.used >= ticket.count,
            "agent.name_taken": self.any_within(path) or any(is_below(path, other) for other in self.agents),
            "agent.key": not self._is_sound(key_list, enrolment.signatures) or not is_host_sound,
        }
        if any(refusals.values()):
            return next(code for code, applies in refusals.items() if applies)
        ticket.used += 1
        self._register(kid, path, ENFORCED, algorithms)
        attributes = [(one.name, one.value) for one in enrolment.attributes]
        self.agents[path] = Agent(path, key_list, attributes, event.producer, now)
        if host_list is not None:
            self._register_host(self.agents[path], host_list, ticket)
        self.silence.hear(self.agents[path])
        return APPLIED

    def _is_sound(self, key_list: KeyList, signatures) -> bool:
        kid, algorithms = key_list.kid(), key_list.algorithms()
        has_signed = [(one.kid, one.alg) for one in signatures] == [(kid, one) for one in algorithms]
        return kid not in self.state.keys and _is_hybrid(algorithms) and has_signed

    def _register_host(self, agent: Agent, key_list: KeyList, ticket: Ticket) -> None:
        key = Key(
            key_list.kid(), tenant_of(agent.path), ["*"], key_list.algorithms(), "whole", BP_SCALE, False
        )
        key.owner, key.groups, key.host = f"host-{agent.key_list.kid()[:16].hex()}", ticket.groups, agent.path
        self.state.keys[key.kid] = agent.host_key = key

    def _acknowledge(self, event, enforcement, now: int) -> str:
        if enforcement.chain != self.state.chain or enforcement.height >= self.state.height:
            return "agent.request"
        if self._holder(event.entity_value) != event.producer:
            return "agent.unknown"
        agent = self.agents[event.entity_value]
        if refused := self.silence.untimely(agent.last, event.created_at_ms, now):
            return refused
        before = agent.last and agent.last.enforcement
        was_whole = before and not before.failed and not before.paused_until_ms
        if not was_whole or before.exceptions > enforcement.exceptions or before.kinds != enforcement.kinds:
            agent.steps = []
        if all(height < enforcement.changed_height for height, _ in agent.steps):
            agent.steps = [*agent.steps, (enforcement.changed_height, now)][-STEPS_MAX:]
        agent.last = Acknowledgement(event.id, event.created_at_ms, now, enforcement)
        self.silence.hear(agent)
        return APPLIED


def _public_keys(key_list: KeyList) -> set:
    return {key_list.key(algorithm) for algorithm in key_list.algorithms()}


def _is_hybrid(algorithms: list) -> bool:
    return ED25519 in algorithms and len(algorithms) > 1
