"""Reads the JSON form of an event, which `proto/event.schema.json` describes.

`cybermesh event sign` reads the same form, and `tests/conformance/event_files.json` tests both readers. The kit also takes the
other fields of `event.proto`, such as `custody`, with bytes in hex.

Unknown fields and wrong types raise `ValueError`. `event_rules` validates the values.
"""

import ipaddress
import json
import numbers
import re
import time
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress

from google.protobuf.descriptor import FieldDescriptor

from . import cbor, hashes
from .event_rules import CONFIDENCE_MAX, UNNUMBERED
from .keyring import KeySet
from .messages import Event, text_is_clean

RANGES = {
    FieldDescriptor.TYPE_UINT32: (0, 2**32 - 1),
    FieldDescriptor.TYPE_UINT64: (0, 2**64 - 1),
    FieldDescriptor.TYPE_ENUM: (-(2**31), 2**31 - 1),
}
EVENT_FIELDS = Event.DESCRIPTOR.fields_by_name
# The fields that the JSON form has beyond `event.proto`.
OWN_FIELDS = {"confidence", "evidence", "payload_text", "payload_hex"}
EVIDENCE_TYPE = "application/vnd.cybermesh.evidence.v1+json"
EVIDENCE_TEXT_MAX = 1024
HASH = re.compile(r"[0-9a-fA-F]{64}\Z")
# The owner of an address in global unicast has its whole /64. In Teredo, strangers share one.
GLOBAL_UNICAST, TEREDO = ipaddress.ip_network("2000::/3"), ipaddress.ip_network("2001::/32")


def event_from_json(text: str, producer: bytes):
    """The event that a JSON text describes, for this producer."""
    return event_from_fields(json.loads(text, object_pairs_hook=_without_repeats), producer)


def _without_repeats(members: list) -> dict:
    if repeated := [name for name, count in Counter(name for name, _ in members).items() if count > 1]:
        raise ValueError(f"the field {repeated[0]} appears twice")
    return dict(members)


def event_from_fields(content: Mapping[str, object], producer: bytes):
    """Builds an event from a parsed JSON object."""
    defaults = {"schema_version": 1, "created_at_ms": time.time_ns() // 1_000_000}
    fields = defaults | _present(content, "event", {*EVENT_FIELDS, *OWN_FIELDS})
    _take_confidence(fields)
    if "evidence" in fields:
        _take_evidence(fields)
    else:
        _take_payload(fields)
    if "tlp" in fields:
        fields["tlp"] = _marking(_typed(fields["tlp"], str, "tlp"))
    labels = _present(fields.get("labels", {}), "labels")
    fields["labels"] = [{"name": name, "value": labels[name]} for name in sorted(labels)]

    event = Event(**_values(Event.DESCRIPTOR, fields, "event"))
    event.producer = event.producer or producer
    event.content_sha256 = event.content_sha256 or hashes.sha256(event.payload)
    _widen(event)
    return event


def sign_custody(event: Mapping[str, object], keys: KeySet, note: str) -> dict[str, object]:
    """Returns the event with one more hop in its chain of custody, which a registered key signs now.

    The hop covers the payload, and so the summary, the hash and the location of evidence. The result is plain JSON, which the
    next custodian can sign, and a producer can send.
    """
    kid = keys.key_list.kid()
    built = event_from_fields(event, kid)
    previous = built.custody[-1] if built.custody else None
    # A custodian whose clock is behind must not invalidate the chain.
    at_ms = max(time.time_ns() // 1_000_000, previous.at_ms if previous else 0)
    before = hashes.sha256(previous.SerializeToString()) if previous else bytes(32)

    statement = cbor.encode([built.content_sha256, before, kid, at_ms, hashes.sha256(note.encode())])
    signatures = keys.sign(hashes.pae("cybermesh/custody/v1", statement))
    hop = {
        "kid": kid.hex(),
        "at_ms": at_ms,
        "note": note,
        "signatures": [{"kid": kid.hex(), "alg": alg, "sig": sig.hex()} for alg, sig in signatures],
    }
    return {**event, "custody": [*_typed(event.get("custody") or [], list, "custody"), hop]}


def _take_confidence(fields: dict) -> None:
    """A forgotten confidence would be 0, and the anomaly would silently block nothing."""
    if "confidence" not in fields:
        if "confidence_bp" not in fields and str(fields.get("type")).startswith("Anomaly."):
            raise ValueError("an anomaly needs `confidence`, a number from 0 to 1")
        if _typed(fields.get("confidence_bp", 0), int, "confidence_bp") > CONFIDENCE_MAX:
            raise ValueError("confidence_bp is above 10000")
        return

    confidence = fields.pop("confidence")
    if "confidence_bp" in fields:
        raise ValueError("write either confidence or confidence_bp")
    # The comparison also refuses NaN.
    if (
        isinstance(confidence, bool)
        or not isinstance(confidence, numbers.Real)
        or not 0 <= float(confidence) <= 1
    ):
        raise ValueError("confidence must be a number from 0 to 1, such as 0.93")
    fields["confidence_bp"] = int(float(confidence) * CONFIDENCE_MAX + 0.5)


def _take_payload(fields: dict) -> None:
    if len(fields.keys() & {"payload", "payload_text", "payload_hex"}) > 1:
        raise ValueError("write only one of payload, payload_text and payload_hex")
    if "payload" in fields:
        fields["payload"] = _json_hex(fields["payload"])
        fields.setdefault("content_type", "application/json")
    elif "payload_text" in fields:
        fields["payload"] = _typed(fields.pop("payload_text"), str, "payload_text").encode().hex()
        fields.setdefault("content_type", "text/plain")
    elif "payload_hex" in fields:
        fields["payload"] = fields.pop("payload_hex")
        fields.setdefault("content_type", "application/octet-stream")


def _take_evidence(fields: dict) -> None:
    """Makes the evidence the payload, and the supported event the resource. The sender's `payload` becomes `details`."""
    evidence = _present(fields.pop("evidence"), "evidence", {"summary", "sha256", "location", "supports"})
    if not str(fields.get("type")).startswith("Evidence."):
        raise ValueError("evidence is an event of its own, with a type such as Evidence.Captured.v1")
    if fields.keys() & {"payload_text", "payload_hex", "content_type"}:
        raise ValueError("the details of evidence go in payload")

    if "supports" in evidence:
        if fields.get("resource"):
            raise ValueError("write either resource or evidence.supports")
        fields["resource"] = "urn:cybermesh:event:" + _hash(evidence["supports"], "supports")

    content = {"summary": _line(evidence.get("summary"), "summary")}
    if "sha256" in evidence:
        content["sha256"] = _hash(evidence["sha256"], "sha256")
    if "location" in evidence:
        content["location"] = _line(evidence["location"], "location")
    if "payload" in fields:
        content["details"] = fields["payload"]
    fields.update(payload=_json_hex(content), content_type=EVIDENCE_TYPE)


def _line(text, path: str) -> str:
    if not text_is_clean(_typed(text, str, path), 1, EVIDENCE_TEXT_MAX):
        raise ValueError(
            f"the evidence's {path} must be one line of 1 to 1,024 bytes, without control characters"
        )
    return text


def _hash(value, path: str) -> str:
    """Takes the bytes that `send` and `hashlib` return, or their hex digits."""
    digits = value.hex() if isinstance(value, bytes) else _typed(value, str, path)
    if not HASH.match(digits):
        raise ValueError(f"the evidence's {path} must have 64 hex digits")
    return digits.lower()


def _json_hex(value) -> str:
    try:
        text = json.dumps(value, ensure_ascii=False, allow_nan=False, separators=(",", ":"), default=_listed)
    except (TypeError, ValueError) as error:
        raise ValueError(f"payload is not JSON: {error}") from None
    # A lone surrogate in an attacker's text becomes its JSON escape.
    return text.encode(errors="backslashreplace").hex()


def _listed(value):
    """Converts the arrays and numbers of NumPy."""
    if not hasattr(value, "tolist"):
        raise TypeError(f"it contains a value of the type {type(value).__name__}")
    return value.tolist()


def _widen(event) -> None:
    """A report about an IPv6 address counts for its /64. The value keeps the address, and a command is never widened."""
    is_command = event.type.startswith(("Rule.", "Verdict.")) or event.type in (
        *UNNUMBERED,
        "Person.Erase.v1",
    )
    if event.entity_kind == "ip" and not is_command and "%" not in event.entity_value:
        with suppress(ValueError):
            address = ipaddress.IPv6Address(event.entity_value)
            if address in GLOBAL_UNICAST and address not in TEREDO:
                event.entity_kind, event.entity_value = "cidr", event.entity_value + "/64"


def _present(content, path: str, known=None) -> dict:
    """Returns the members of an object that are not null. Refuses a name that is not among the `known` ones."""
    names = _typed(content, Mapping, path).keys()
    if unknown := names - (known or names):
        raise ValueError(f"{path} has no field {', '.join(sorted(unknown))}")
    return {name: value for name, value in content.items() if value is not None}


def _marking(word: str) -> str:
    name = "TLP_" + re.sub("[ +:-]", "_", word.upper()).removeprefix("TLP_")
    if name not in _enum_numbers(EVENT_FIELDS["tlp"]):
        raise ValueError(f"unknown marking {word}: write clear, green, amber, amber_strict or red")
    return name


def _values(descriptor, content, path: str) -> dict:
    """Converts a JSON object to the arguments of a message class."""
    values = {}
    for name, value in _present(content, path, set(descriptor.fields_by_name)).items():
        field, inner = descriptor.fields_by_name[name], f"{path}.{name}"
        # All lists in an event hold messages. Older runtimes lack `is_repeated`, and newer ones lack `label`.
        if field.message_type and not field.has_presence:
            values[name] = [_value(field, element, inner) for element in _typed(value, list, inner)]
        else:
            values[name] = _value(field, value, inner)
    return values


def _value(field, value, path: str):
    if field.message_type:
        return _values(field.message_type, value, path)
    if field.type == field.TYPE_STRING:
        # Encoding here turns a lone surrogate into a ValueError with every backend.
        return _typed(value, str, path).encode()
    if field.type == field.TYPE_BYTES:
        return hashes.from_hex(_typed(value, str, path))
    if field.enum_type and isinstance(value, str):
        if value not in _enum_numbers(field):
            raise ValueError(f"{path} cannot be {value}")
        return _enum_numbers(field)[value]
    low, high = RANGES[field.type]
    # NumPy's integers are no `int`.
    if not isinstance(value, numbers.Integral):
        raise ValueError(f"{path} must be of type int")
    if isinstance(value, bool) or not low <= int(value) <= high:
        raise ValueError(f"{path} is out of range")
    return int(value)


def _enum_numbers(field) -> dict[str, int]:
    # upb's own `values_by_name` raises SystemError for a name with a lone surrogate.
    return {value.name: value.number for value in field.enum_type.values}


def _typed(value, kind, path: str):
    if not isinstance(value, kind):
        raise ValueError(f"{path} must be of type {kind.__name__}")
    return value
