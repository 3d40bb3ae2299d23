"""The rules by which a node admits an event. A producer applies them to its own events, and no proof depends on them.

An invalid event is refused as `event.field`, and the note names the first invalid field.
"""

import re

from .keys import SIGNATURE_BYTES
from .limits import CUSTODY_HOPS_MAX, EVENT_TEXT_MAX, LABELS_BYTES_MAX, LABELS_MAX, NUMBER_MAX, SIGNATURES_MAX
from .messages import name_is_valid, text_is_clean, value_is_valid
from .refusal import as_code, check_rules, ensure
from .schema import ascending

# The largest integer that JavaScript and JSON represent exactly.
TIME_MS_MAX = 2**53 - 1
CONFIDENCE_MAX = 10_000
MEDIA_TYPE_MAX = 128
TRACEPARENT_BYTES = 55
ENCAPSULATION_BYTES = 1120
TLP = range(6)
SIGNATURE_LIST = "authn.deny.signature_list"
# The types of the events of agents and sources.
UNNUMBERED = ENROL, ENFORCED, REPORT = "Agent.Enrol.v1", "Agent.Enforced.v1", "Source.Report.v1"

# The patterns use `\Z` because `$` allows a trailing newline, and `[0-9]` because `\d` matches non-ASCII digits.
EVENT_TYPE = re.compile(r"[A-Z][A-Za-z0-9]*\.[A-Z][A-Za-z0-9]*\.v[1-9][0-9]{0,4}\Z")
SHORT_NAME = re.compile(r"[A-Za-z0-9._-]{1,64}\Z")
KIND = re.compile(r"[a-z0-9_]{1,32}\Z")
LABEL_NAME = re.compile(r"[a-z][a-z0-9_]{0,63}\Z")
PSEUDONYM = re.compile(r"p-[0-9a-f]{24}\Z")


def is_event_type(text: str) -> bool:
    """Returns whether a text is an event type, `Entity.Action.vN`."""
    return len(text) <= EVENT_TEXT_MAX and EVENT_TYPE.match(text) is not None


def is_short_name(text: str) -> bool:
    """Returns whether a text can name a reader."""
    return SHORT_NAME.match(text) is not None


def kind_is_valid(text: str) -> bool:
    """Returns whether a text is the kind of a subject."""
    return KIND.match(text) is not None


def check_fields(event) -> None:
    """Checks every field, in the same order as a node."""
    check_rules("event.field", _rules(event))


def check_signature_list(signatures, signer: bytes) -> None:
    """Checks the algorithms, lengths, order and key id of one signer's signatures, without verifying them."""
    check_rules(SIGNATURE_LIST, _signature_rules(signatures))
    ensure(
        all(half.kid == signer for half in signatures),
        "authn.deny.other_key",
        "a signature names another key",
    )


def _signature_rules(signatures):
    yield "the number of signatures", 1 <= len(signatures) <= SIGNATURES_MAX
    for half in signatures:
        yield "the length of a key id", len(half.kid) == 32
        yield "the algorithm or length of a signature", len(half.sig) == SIGNATURE_BYTES.get(half.alg)
    yield "the order of the signatures", ascending((half.kid, half.alg) for half in signatures)


def _rules(event):
    """Yields each field's name and validity lazily, so that checking stops at the first invalid field."""
    yield "type", is_event_type(event.type)
    yield "schema_version", event.schema_version > 0
    yield "network", name_is_valid(event.network)
    yield "tenant", name_is_valid(event.tenant)
    yield "producer", len(event.producer) == 32
    yield "seq", 1 <= event.seq <= NUMBER_MAX
    yield "created_at_ms", event.created_at_ms <= TIME_MS_MAX
    yield "entity_kind", kind_is_valid(event.entity_kind)
    yield "entity_value", value_is_valid(event.entity_value)
    is_urn = event.resource.startswith("urn:") and text_is_clean(event.resource, 5, EVENT_TEXT_MAX)
    yield "resource", event.resource == "" or is_urn
    yield "severity_id", event.severity_id <= 6 or event.severity_id == 99
    yield "confidence_bp", event.confidence_bp <= CONFIDENCE_MAX
    yield "device_id", text_is_clean(event.device_id, 0, EVENT_TEXT_MAX)
    yield "tlp", event.tlp in TLP
    yield "content_type", text_is_clean(event.content_type, 1 if event.payload else 0, MEDIA_TYPE_MAX)
    yield "content_sha256", len(event.content_sha256) == 32
    yield "title", text_is_clean(event.title, 0, EVENT_TEXT_MAX)
    yield from _label_rules(event.labels)
    if event.HasField("trace"):
        yield from _trace_rules(event.trace)
    if event.HasField("encryption"):
        yield from _encryption_rules(event.encryption)
    yield "custody", len(event.custody) <= CUSTODY_HOPS_MAX
    for hop in event.custody:
        yield from _hop_rules(hop)


def _label_rules(labels):
    yield "labels", len(labels) <= LABELS_MAX and ascending([label.name for label in labels])
    yield (
        "labels",
        sum(len((label.name + label.value).encode("utf-8")) for label in labels) <= LABELS_BYTES_MAX,
    )
    for label in labels:
        yield (
            "labels",
            LABEL_NAME.match(label.name) is not None and text_is_clean(label.value, 1, EVENT_TEXT_MAX),
        )


def _trace_rules(trace):
    texts = (trace.correlation_id, trace.user, trace.tenant_user, trace.device)
    yield "trace", all(text_is_clean(text, 0, EVENT_TEXT_MAX) for text in texts)
    parent = trace.traceparent
    valid = (
        len(parent) == TRACEPARENT_BYTES and parent.isascii() and text_is_clean(parent, 0, TRACEPARENT_BYTES)
    )
    yield "trace.traceparent", parent == "" or valid


def _encryption_rules(encryption):
    yield "encryption.scheme", encryption.scheme == 1
    yield "encryption.recipient", len(encryption.recipient) == 32
    yield "encryption.encapsulation", len(encryption.encapsulation) == ENCAPSULATION_BYTES
    yield "encryption.reader", is_short_name(encryption.reader)
    yield "encryption.person", encryption.person == "" or PSEUDONYM.match(encryption.person) is not None


def _hop_rules(hop):
    yield "custody.at_ms", hop.at_ms <= TIME_MS_MAX
    yield "custody.note", text_is_clean(hop.note, 0, EVENT_TEXT_MAX)
    as_code("event.field", check_signature_list, hop.signatures, hop.kid)
