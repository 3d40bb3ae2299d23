"""The reports of sources (section "Agents")."""

from dataclasses import dataclass
from types import SimpleNamespace

from cybermesh.event_rules import is_short_name
from cybermesh.limits import NUMBER_MAX
from cybermesh.messages import CLASSES, decode_strict
from cybermesh.refusal import Refusal

from .agent_events import AGENT_EVENT_BYTES_MAX, REQUEST, envelope_rules
from .silence import ABSENT

SOURCES_MAX, HOST_SOURCES_MAX, PATH_BYTES_MAX, REPORT_BYTES_MAX = 256, 4, 192, 1_024
NUMBERS = "read", "filtered", "refused", "dropped", "unread_age_ms"
SourceReport = CLASSES["cybermesh.event.v1.SourceReport"]


@dataclass
class Source:
    """A source with its newest report. `owner` is the tenant and the name of the key's owner."""

    path: str
    owner: tuple
    name: str
    reachability: str = ABSENT
    deadline_ms: int = 0
    queued_ms: int | None = None
    last: SimpleNamespace | None = None


def apply_report(state, key, event, now: int) -> str:
    """Applies the report of a registered producer, and returns its outcome."""
    silence, owner = state.fleet.silence, (key.tenant, key.owner)
    path, report = f"{key.tenant}/{key.owner}@{event.entity_value}", _read(event)
    if report is None or report.chain != state.chain or len(path) > PATH_BYTES_MAX:
        return REQUEST
    source = silence.sources.get(path) or Source(path, owner, event.entity_value)
    refused = silence.untimely(source.last, event.created_at_ms, now)
    if refused and not (report.retired and refused == "agent.too_often"):
        return refused
    if report.retired and source.reachability == ABSENT:
        return "source.unknown"
    most = HOST_SOURCES_MAX if key.host else SOURCES_MAX
    if not source.last and sum(other.owner == owner for other in silence.sources.values()) >= most:
        return "source.too_many"

    *counts, age_ms = (getattr(report, name) for name in NUMBERS)
    facts = counts, age_ms, age_ms > state.parameters["max_age_ms"]
    source.last = SimpleNamespace(kid=key.kid, signed_ms=event.created_at_ms, at_ms=now, facts=facts)
    silence.sources[path] = source
    silence.owners.add(owner)
    (silence.retire if report.retired else silence.hear)(source)
    return "agent.applied"


def _read(event):
    try:
        report = decode_strict(SourceReport, event.payload, AGENT_EVENT_BYTES_MAX, REQUEST, REQUEST)
    except Refusal:
        return None
    envelope = SimpleNamespace(**vars(event), encryption=event.encrypted or None, custody=[])
    host, _, name = event.entity_value.partition("/")
    rules = [event.entity_kind == "source", is_short_name(host), is_short_name(name)]
    rules += [event.bare_size <= REPORT_BYTES_MAX]
    rules += [holds for _, holds in envelope_rules(envelope)]
    rules += [getattr(report, number) <= NUMBER_MAX for number in NUMBERS]
    return report if all(rules) else None
