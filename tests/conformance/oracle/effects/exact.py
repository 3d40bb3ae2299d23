"""The exact rows about subjects, keys, rules, policies, agents and reports (`docs/spec/state.md`)."""

from collections import Counter, defaultdict
from hashlib import sha256
from struct import pack

from cybermesh.keys import ED25519

from .access import tenant_of
from .commands import markers_of
from .encoding import encode, key_of
from .fleet import HOSTS_SPACE, host_row_key
from .offers import OFFERS_SPACE
from .rules import row_key
from .silence import REACHABILITY
from .state import subject_key

RULES, DUE, COUNTS, SCOPES, TICKETS, AGENTS, PEERS, AGENT_DUE, AGENT_CLOCK = (
    11,
    12,
    25,
    27,
    28,
    29,
    30,
    31,
    32,
)
ACTIVITY, USAGE, PENDING, REVIEW, REPORTED, CONDUCT, SUBJECTS, MARKERS, BUDGETS = (
    35,
    36,
    37,
    38,
    20,
    7,
    10,
    40,
    41,
)
SPACES = (
    RULES,
    DUE,
    COUNTS,
    SCOPES,
    TICKETS,
    AGENTS,
    PEERS,
    AGENT_DUE,
    AGENT_CLOCK,
    ACTIVITY,
    USAGE,
    PENDING,
    REVIEW,
)
SOURCES, SOURCE_COUNTS = 43, 44
SPACES += SOURCES, SOURCE_COUNTS, REPORTED, CONDUCT, SUBJECTS, MARKERS, BUDGETS, OFFERS_SPACE
HOST_RULES, BLOCKING_HOSTS = 47, 48
SPACES += HOSTS_SPACE, HOST_RULES, BLOCKING_HOSTS
HOSTS_NAMED_MAX = 32


def exact_rows(state) -> dict:
    """Returns all rows of `SPACES`."""
    rules, fleet = state.rules, state.fleet
    rows = _expiring_rows(state) | _policy_rows(state) | _conduct_rows(state) | _host_rows(state)
    rows |= {subject_key(key): _subject_row(subject) for key, subject in state.subjects.items()}
    for tenant in state.tenants():
        paths, on_hosts = rules.paths(tenant), Counter(key[3] for key in rules.of_hosts(tenant))
        hosts = sum(tenant_of(path) == tenant for path in filter(fleet.host_key_at, fleet.agents))
        counts = rules.room(tenant), rules.requested(tenant), len(paths)
        pools = [rules.listed(tenant, action) for action in ("deny", "allow")]
        pools += [rules.shared(tenant, is_pending) for is_pending in (False, True)]
        rows[key_of(COUNTS, tenant)] = encode(
            [*counts, *((total, sorted(each.items())) for total, each in pools), on_hosts.total(), hosts]
        )
        rows |= {
            key_of(SCOPES, tenant, path.encode()): encode([path, paths[path], on_hosts[path]])
            for path in paths + on_hosts
        }
    for kid, ticket in fleet.tickets.items():
        fields = (
            kid,
            ticket.scope,
            ticket.count,
            ticket.used,
            ticket.expires_ms,
            ticket.peers,
            ticket.withdrawn,
            ticket.groups,
        )
        rows[key_of(TICKETS, tenant_of(ticket.scope), kid)] = encode(fields)
    for path, agent in fleet.agents.items():
        peer = path, agent.key_list.kid(), agent.key_list.key(ED25519), agent.attributes
        rows[key_of(PEERS, f"{tenant_of(path)}/{agent.ticket.hex()}", path.encode())] = encode(peer)
        rows[key_of(AGENTS, tenant_of(path), path.encode())] = encode([peer, *_status(agent)])
    rows |= {key_of(REPORTED, "*", key): encode(row) for key, row in state.versions.reported.items()}
    clock = fleet.silence
    for source in clock.sources.values():
        (tenant, owner), last = source.owner, source.last
        watch = source.path, REACHABILITY.index(source.reachability), source.deadline_ms, source.queued_ms
        fields = watch, last.kid, last.signed_ms, last.at_ms, *last.facts
        rows[key_of(SOURCES, tenant, f"{owner}\0{source.name}".encode())] = encode(fields)
    for tenant, owner in clock.owners:
        count = sum(source.owner == (tenant, owner) for source in clock.sources.values())
        rows[key_of(SOURCE_COUNTS, tenant, owner.encode())] = encode([count])
    for at_ms, path in clock.queue():
        rows[key_of(AGENT_DUE, "*", at_ms.to_bytes(8, "big") + path.encode())] = encode([at_ms, path])
    if clock.set_ms is not None:
        rows[key_of(AGENT_CLOCK, "*")] = encode([clock.now_ms, clock.set_ms, clock.next_ms])
    return rows


def _host_rows(state) -> dict:
    rows = {host_row_key(key): encode([key.host, key.kid]) for key in state.keys.values() if key.host}
    for tenant in state.tenants():
        blocking = defaultdict(list)
        counts = Counter(("\0".join(key[:2]), len(key) > 5, key[3]) for key in state.rules.of_hosts(tenant))
        for (name, is_pending, path), count in sorted(counts.items()):
            key = key_of(HOST_RULES, tenant, name.encode() + bytes([0, is_pending]) + path.encode())
            rows[key] = encode([path, count])
            if not is_pending:
                blocking[name].append(path)
        for name, paths in blocking.items():
            rows[key_of(BLOCKING_HOSTS, tenant, name.encode())] = encode(
                [len(paths), paths[:HOSTS_NAMED_MAX]]
            )
    return rows


def _subject_row(subject) -> bytes:
    entries = b"".join(pack(">32s32sHQ", *entry) for entry in subject.entries)
    counters = [
        (
            name,
            counter.offences,
            counter.until_ms,
            b"".join(pack(">Q4s32s", *count) for count in counter.counts),
        )
        for name, counter in sorted(subject.counters.items())
    ]
    score = subject.ages_from_ms, entries, subject.published
    return encode([*score, subject.counts_from_ms, counters, subject.is_restricted])


def _conduct_rows(state) -> dict:
    rows, rules, streams = {}, state.rules, Counter(kid for kid, _ in state.windows.streams)
    for kid in streams.keys() | state.ended.keys() | rules.quarantined.keys():
        tenant, conduct = state.keys[kid].tenant, state.conduct[kid]
        row = [conduct.rules.row(), conduct.refuted.row(), rules.in_quarantine(kid), streams[kid]]
        rows[key_of(CONDUCT, tenant, kid)] = encode([*row, markers_of(state, kid), rules.room(tenant, kid)])
    return rows


def _expiring_rows(state) -> dict:
    rows = {row_key(key): encode(rule.row(key)) for key, rule in state.rules.active.items()}
    rows |= {row_key(key): pending.row(key) for key, pending in state.rules.pending.items()}
    rows |= {key: encode([marker.seq, marker.expires_ms]) for key, marker in state.markers.items()}
    rows |= {key: encode(budget.row()) for key, budget in state.budgets.items()}
    rows |= {key: encode([offer.rule.row(offer.key), offer.receivers]) for key, offer in state.offers.items()}
    for at_ms, key in state.expiries():
        rows[key_of(DUE, "*", at_ms.to_bytes(8, "big") + sha256(key).digest())] = encode([at_ms, key])
    return rows


def _policy_rows(state) -> dict:
    rows = {}
    for (tenant, policy), one in state.activity.items():
        numbers = one.revision, one.matches, one.blocks, one.late, one.too_wide, one.too_many
        rows[key_of(ACTIVITY, tenant, "/".join(policy).encode())] = encode([policy, *numbers])
    for (tenant, policy, position, kid, is_command), meters in state.usage.items():
        name = (
            "/".join(policy).encode() + bytes([0, position]) + (kid or b"") + (b"\1" if is_command else b"")
        )
        rows[key_of(USAGE, tenant, name)] = encode([[policy, position, kid, is_command], *meters])
    if state.review_from is not None:
        rows[key_of(REVIEW, "*")] = encode([state.review_from])
    return rows


def _status(agent) -> tuple:
    last = agent.last and (
        agent.last.id,
        agent.last.signed_ms,
        agent.last.at_ms,
        _enforcement(agent.last.enforcement),
    )
    reachability = REACHABILITY.index(agent.reachability)
    return (
        agent.ticket,
        agent.enrolled_ms,
        reachability,
        agent.deadline_ms,
        agent.queued_ms,
        last,
        agent.steps,
    )


def _enforcement(signed) -> tuple:
    failures = [(one.output, one.kind, one.value, one.reason) for one in signed.failures]
    heights = signed.height, signed.changed_height
    return (
        *heights,
        list(signed.outputs),
        list(signed.kinds),
        signed.failed,
        failures,
        signed.paused_until_ms,
        signed.exceptions,
        signed.dropped_packets,
    )
