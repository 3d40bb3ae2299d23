"""Decodes the proven records of events, and joins each verdict with the event that it judges.

A verdict names that event by its id, which is the hash of its content. No node can therefore supply another event.
"""

import re
from collections.abc import Generator, Sequence
from contextlib import closing
from dataclasses import dataclass
from typing import Protocol

from .events import read_event, read_proven_event
from .follower import EXPIRED, Gap, Record
from .messages import EventRecord, SignedEvent, parse
from .nodes import BAD_ANSWER, Nodes, Status
from .outcomes import OUTCOMES
from .receipt import verify_receipt
from .refusal import ensure

LABELS = {
    "Verdict.Confirm.v1": "confirm",
    "Verdict.Refute.v1": "refute",
    "Verdict.FalsePositive.v1": "false_positive",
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
    events: Generator[Decided | Gap, None, None], nodes: Nodes, chain: bytes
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
                judged, lacks = _fetch(nodes, chain, judged_id, event.tenant)
                yield Verdict(*place, LABELS[event.type], event, judged_id, judged, lacks)


def _fetch(nodes: Nodes, chain: bytes, event_id: bytes, tenant: str) -> tuple[Event | None, str]:
    """Returns an event of the tenant, and what it lacks. Every node is asked before anything counts as lacking."""
    event, statuses, failure = None, {}, "endpoints.json has no HTTP address"
    for node in list(nodes.all):
        try:
            receipt = verify_receipt(node.read(f"/v1/events/{event_id.hex()}", RECEIPT), chain)
            # The receipt of a redriven event proves the redrive, which has no id.
            statuses[node] = 200
            ensure(receipt.item == event_id, "receipt.transaction", "the receipt is of another item")
            event = read_proven_event(parse(SignedEvent, receipt.content, "event.malformed").event)
            # The chain records a verdict about any id, so an analyst could otherwise label another tenant's events.
            if event.tenant != tenant:
                return None, UNKNOWN
            if not receipt.payload_left_out:
                return event, ""
        except BAD_ANSWER as error:
            statuses.setdefault(node, error.status if isinstance(error, Status) else 0)
            failure = f"{node.address}: {error!r}"
            # The next verdict need not wait for this node.
            nodes.all.remove(node)
            nodes.all.append(node)

    if event:
        return event, PAYLOAD
    # A refusal is no error, because the verdict of another tenant would then stop the follower for good.
    refusals = {410: EXPIRED, 403: FORBIDDEN, 404: UNKNOWN, 200: UNKNOWN}
    refused = [status for status in statuses.values() if status in refusals]
    # Up to f nodes may lie, so their refusals alone must not cost a label.
    if len(refused) > max(len(nodes.all) - 1, 0) // 3:
        return None, next(lacks for status, lacks in refusals.items() if status in refused)
    raise OSError(f"too few nodes answer for the event {event_id.hex()}; {failure}")
