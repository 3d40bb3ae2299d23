"""The reports of sources (section "Agents")."""

from dataclasses import dataclass
from types import SimpleNamespace

from cybermesh.event_rules import is_short_name
from cybermesh.limits import NUMBER_MAX
from cybermesh.messages import CLASSES, decode_strict
from cybermesh.refusal import Refusal

from .agent_events import AGENT_EVENT_BYTES_MAX, REQUEST, envelope_rules
from .silence import ABSENT

SOURCES_MAX, HOST_SOURCES_MAX, PATH_BYTES_MAX, REPORT_BYTES_MAX = 256, 4, 192, 1_400
PROBLEM_MAX, DETAIL_BYTES_MAX, NAME_BYTES_MAX = 6, 240, 64
FUNNEL = (
    "read",
    "filtered",
    "refused",
    "dropped",
    "events",
    "last_read_ms",
    "last_event_ms",
    "last_refused_ms",
)
NUMBERS = *FUNNEL, "unread_age_ms", "settings"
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
    silence, report = state.fleet.silence, _read(event)
    if report is None or report.chain != state.chain:
        return REQUEST
    if report.owner and (key.host or not key.lists("Rule.Lift.v1")):
        return REQUEST
    owner = key.tenant, report.owner or key.owner
    path = f"{key.tenant}/{owner[1]}@{event.entity_value}"
    if len(path) > PATH_BYTES_MAX:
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

    funnel = {name: getattr(report, name) for name in FUNNEL}
    if source.last and source.last.settings == report.settings and not report.last_event_ms:
        funnel["last_event_ms"] = source.last.funnel["last_event_ms"]
    age_ms = report.unread_age_ms
    facts = list(funnel.values()), age_ms, age_ms > state.parameters["max_age_ms"], report.settings
    facts += report.problem or None, report.detail, report.passive
    times = {"signed_ms": event.created_at_ms, "at_ms": now}
    source.last = SimpleNamespace(kid=key.kid, settings=report.settings, funnel=funnel, facts=facts, **times)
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
    rules += [0 <= report.problem <= PROBLEM_MAX, _is_printable(report.detail, DETAIL_BYTES_MAX)]
    rules += [_is_printable(report.owner, NAME_BYTES_MAX), report.retired or not report.owner]
    return report if all(rules) else None


def _is_printable(text: str, most: int) -> bool:
    return len(text) <= most and all(" " <= character <= "~" for character in text)
