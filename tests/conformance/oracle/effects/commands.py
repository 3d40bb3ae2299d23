"""The expiry and the order of commands (section 2)."""

from typing import NamedTuple

from .encoding import key_of

AGE_MAX_MS = 3_600_000
MARKER_MS = 121 * 60_000
MARKERS_MAX = 250_000
MARKERS_SPACE = 40
# The results that write a marker. None stands for an applied command.
MARKED = (None, "verdict.recorded", "rule.unknown")


class Marker(NamedTuple):
    """The newest command of a key and stream for one target."""

    kid: bytes
    seq: int
    expires_ms: int


def is_expired(state, event, now: int) -> bool:
    """Returns whether a command is too old."""
    return now - event.created_at_ms > min(state.parameters["max_age_ms"], AGE_MAX_MS)


def in_order(state, event, target: bytes, now: int, run):
    """Runs a well-formed command unless a later one has overtaken it, and returns the result."""
    key = key_of(MARKERS_SPACE, event.tenant, event.producer + event.stream.to_bytes(4, "big") + target)
    marker = state.markers.get(key)
    if marker is not None and marker.seq > event.seq:
        return "command.overtaken"
    if marker is None and markers_of(state, event.producer) >= MARKERS_MAX:
        return "command.too_many"
    result = run()
    if result in MARKED:
        state.markers[key] = Marker(event.producer, event.seq, now + MARKER_MS)
    return result


def markers_of(state, kid: bytes) -> int:
    """Returns the number of a key's markers."""
    return sum(marker.kid == kid for marker in state.markers.values())
