"""The exact keys and values of the rows about paths, tickets and agents (`docs/reference/state.md`)."""

from cybermesh import cbor
from cybermesh.access import tenant_of
from cybermesh.keys import ED25519

from .rules import AUTOMATIC, REQUESTED
from .silence import REACHABILITY

SPACES = COUNTS, SCOPES, TICKETS, AGENTS, PEERS, AGENT_DUE, AGENT_CLOCK = 29, 31, 32, 33, 34, 35, 36
# The kit's CBOR has no booleans.
BOOLEANS = {False: b"\xf4", True: b"\xf5"}


def exact_rows(state) -> dict:
    """Returns all rows of `SPACES`."""
    rows, rules, fleet = {}, state.rules, state.fleet
    for tenant in state.tenants():
        paths = rules.paths(tenant)
        counts = rules.count(tenant, AUTOMATIC), rules.count(tenant, REQUESTED), len(paths)
        rows[_key(COUNTS, tenant)] = cbor.encode(counts)
        rows |= {_key(SCOPES, tenant, path.encode()): cbor.encode([path, count]) for path, count in paths.items()}
    for kid, ticket in fleet.tickets.items():
        fields = b"".join(map(cbor.encode, (kid, ticket.scope, ticket.count, ticket.used, ticket.expires_ms)))
        flags = BOOLEANS[ticket.peers] + BOOLEANS[ticket.withdrawn]
        rows[_key(TICKETS, tenant_of(ticket.scope), kid)] = b"\x87" + fields + flags
    for path, agent in fleet.agents.items():
        peer = path, agent.bundle.kid(), agent.bundle.key(ED25519), agent.attributes
        rows[_key(PEERS, f"{tenant_of(path)}/{agent.ticket.hex()}", path.encode())] = cbor.encode(peer)
        rows[_key(AGENTS, tenant_of(path), path.encode())] = cbor.encode([peer, *_status(agent)])
    clock = fleet.silence
    for at_ms, path in clock.queue():
        rows[_key(AGENT_DUE, "*", at_ms.to_bytes(8, "big") + path.encode())] = cbor.encode([at_ms, path])
    if clock.set_ms is not None:
        rows[_key(AGENT_CLOCK, "*")] = cbor.encode([clock.now_ms, clock.set_ms, clock.next_ms])
    return rows


def _key(space: int, scope: str, name: bytes = b"") -> bytes:
    return bytes([space]) + scope.encode() + b"\0" + name


def _status(agent) -> tuple:
    last = agent.last and (agent.last.id, agent.last.signed_ms, agent.last.at_ms, _enforcement(agent.last.enforcement))
    reachability = REACHABILITY.index(agent.reachability)
    return agent.ticket, agent.enrolled_ms, reachability, agent.deadline_ms, agent.queued_ms, last, agent.steps


def _enforcement(signed) -> tuple:
    failures = [(one.output, one.kind, one.value, one.reason) for one in signed.failures]
    heights = signed.height, signed.changed_height
    return *heights, signed.outputs, signed.kinds, signed.failed, failures, signed.paused_until_ms, signed.exceptions
