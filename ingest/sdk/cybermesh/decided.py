"""Decodes the proven records of events, and joins each verdict with the event that it judges.

A verdict names that event by its id, which is the hash of its content. No node can therefore supply another event.
"""

import re
from collections.abc import Generator, Sequence
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from typing import Protocol

from .cluster import Cluster, NoAnswer, status_of
from .events import read_event, read_proven_event
from .follower import EXPIRED, Gap, Record
from .messages import EventRecord, SignedEvent, parse
from .nodes import Node
from .outcomes import OUTCOMES
from .receipt import verify_receipt

LABELS = {
    "Verdict.Confirm.v1": "confirm",
    "Verdict.Refute.v1": "refute",
    "Verdict.FalsePositive.v1": "false_positive",
    # These name an event only if they decide about the pending rule that it caused.
    "Rule.Approve.v1": "approve",
    "Rule.Lift.v1": "reject",
}
JUDGED = re.compile("urn:cybermesh:event:([0-9a-f]{64})")
UNKNOWN, FORBIDDEN, PAYLOAD = "unknown", "forbidden", "payload"
RECEIPT = "application/octet-stream"


class Label(Protocol):
    """An attribute that policies can read."""

    name: str
    value: str


class Event(Protocol):
    """An event, which also has the other fields of event.proto. A text may contain any character."""

    id: bytes
    encoded: bytes
    type: str
    tenant: str
    producer: bytes
    created_at_ms: int
    entity_kind: str
    entity_value: str
    resource: str
    severity_id: int
    confidence_bp: int
    content_type: str
    payload: bytes
    labels: Sequence[Label]
    title: str


@dataclass(frozen=True)
class Decided:
    """The proven outcome of an event. A rejected event has only its id, and `event` is `None`."""

    position: str
    height: int
    time_ms: int
    id: bytes
    outcome: str
    event: Event | None


@dataclass(frozen=True)
class Verdict:
    """An analyst's verdict, `event`, about the event `judged`. `label` is `confirm`, `refute` or `false_positive`.

    If `judged` caused a pending rule, the label may also be `approve` or `reject`. These two are about the rule, and
    don't affect the detector's reputation.

    `lacks` is empty if `judged` is whole, and `payload` if the nodes give it without its payload. If `judged` is `None`,
    `lacks` is `expired` for an event that the nodes have pruned, `forbidden` if the client may not read it, and
    otherwise `unknown`. No proof backs these words.
    """

    position: str
    height: int
    time_ms: int
    label: str
    event: Event
    judged_id: bytes
    judged: Event | None
    lacks: str


def follow_events(records: Generator[Record | Gap, None, None]) -> Generator[Decided | Gap, None, None]:
    """Decodes the records of `control.events.v1`."""
    with closing(records):
        for record in records:
            if isinstance(record, Gap):
                yield record
                continue
            value = parse(EventRecord, record.value, "record.malformed")
            event = read_event(record.event) if record.event else None
            outcome = OUTCOMES.get(value.outcome, str(value.outcome))
            yield Decided(record.position, record.height, value.decided_at_ms, value.event_id, outcome, event)


def follow_verdicts(
    events: Generator[Decided | Gap, None, None], cluster: Cluster
) -> Generator[Verdict | Gap, None, None]:
    """Yields the applied verdicts among these events, and the gaps."""
    with closing(events):
        for decided in events:
            if isinstance(decided, Gap):
                yield decided
            elif (
                (event := decided.event)
                and event.type in LABELS
                and (urn := JUDGED.fullmatch(event.resource))
            ):
                judged_id = bytes.fromhex(urn[1])
                place = decided.position, decided.height, decided.time_ms
                judged, lacks = _fetch(cluster, judged_id, event.tenant)
                yield Verdict(*place, LABELS[event.type], event, judged_id, judged, lacks)


class _Incomplete(OSError):
    """A valid receipt lacks the event or its payload, which another node may have."""

    def __init__(self, note: str, event: Event | None = None):
        super().__init__(note)
        self.event = event


def _fetch(cluster: Cluster, event_id: bytes, tenant: str) -> tuple[Event | None, str]:
    """Returns an event of the tenant, and what it lacks."""
    try:
        return cluster.first(f"the event {event_id.hex()}", partial(_proven_event, event_id, tenant))
    except NoAnswer as failure:
        incomplete = [error.event for error in failure.errors if isinstance(error, _Incomplete)]
        if event := next(filter(None, incomplete), None):
            return event, PAYLOAD

        # A refusal is no error, because the verdict of another tenant would then stop the follower for good.
        refusals = {410: EXPIRED, 403: FORBIDDEN, 404: UNKNOWN}
        refused = [refusals[status] for status in map(status_of, failure.errors) if status in refusals]
        refused += [UNKNOWN] * len(incomplete)
        # Up to f nodes may lie, so their refusals alone must not cost a label.
        if len(refused) > cluster.faults:
            return None, next(lacks for lacks in refusals.values() if lacks in refused)
        raise OSError(f"too few nodes answer: {failure}") from None


def _proven_event(event_id: bytes, tenant: str, node: Node) -> tuple[Event | None, str]:
    receipt = verify_receipt(node.read(f"/v1/events/{event_id.hex()}", RECEIPT), node.chain)
    # The receipt of a redriven event proves the redrive, which has no id.
    if receipt.item != event_id:
        raise _Incomplete("the receipt is of another item")

    event = read_proven_event(parse(SignedEvent, receipt.content, "event.malformed").event)
    # The chain records a verdict about any id, so an analyst could otherwise label another tenant's events.
    if event.tenant != tenant:
        return None, UNKNOWN
    if receipt.payload_left_out:
        raise _Incomplete("the payload is left out", event)
    return event, ""
