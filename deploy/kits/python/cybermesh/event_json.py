"""Reads events from JSON objects that use the field names of `event.proto`.

The payload is `payload_text` or `payload_hex`, and other byte fields are hex. `tlp` is a name such as `amber` or
`TLP_AMBER`. `labels` is an object of texts. `producer`, `content_sha256`, `schema_version`, `created_at_ms` and
`content_type` have defaults.
`cybermesh event sign` reads the same files, and `tests/conformance/event_files.json` tests both readers.

Unknown fields and wrong types raise `ValueError`. `event_rules` validates the values.
"""

import json
import re
import time

from . import hashes
from .messages import EVENT
from .protobuf import BYTES, ENUM, MESSAGE, STRING

ENUMS = {
    "tlp": ("TLP_UNSPECIFIED", "TLP_CLEAR", "TLP_GREEN", "TLP_AMBER", "TLP_AMBER_STRICT", "TLP_RED"),
    "alg": (
        "ALGORITHM_UNSPECIFIED",
        "ALGORITHM_ED25519",
        "ALGORITHM_ML_DSA_44",
        "ALGORITHM_ML_DSA_65",
        "ALGORITHM_ML_DSA_87",
    ),
}
RANGES = {"uint32": (0, 2**32 - 1), "uint64": (0, 2**64 - 1), ENUM: (-(2**31), 2**31 - 1)}


def event_from_json(text: str, producer: bytes):
    """The event that a JSON text describes, for this producer."""
    return event_from_fields(json.loads(text), producer)


def event_from_fields(content: dict, producer: bytes):
    """Builds an event from a parsed JSON object."""
    defaults = {"schema_version": 1, "created_at_ms": time.time_ns() // 1_000_000}
    content = defaults | _typed(content, dict, "event")
    if "payload" in content or {"payload_text", "payload_hex"} <= content.keys():
        raise ValueError("the payload is ambiguous: write either payload_text or payload_hex")
    if "payload_text" in content:
        content["payload"] = _typed(content.pop("payload_text"), str, "payload_text").encode("utf-8").hex()
        content.setdefault("content_type", "text/plain")
    elif "payload_hex" in content:
        content["payload"] = content.pop("payload_hex")
        content.setdefault("content_type", "application/octet-stream")
    if "tlp" in content:
        content["tlp"] = _marking(_typed(content["tlp"], str, "tlp"))
    labels = _typed(content.get("labels", {}), dict, "labels")
    content["labels"] = [{"name": name, "value": labels[name]} for name in sorted(labels)]
    event = _message(EVENT, content, "event")
    event.producer = event.producer or producer
    event.content_sha256 = event.content_sha256 or hashes.sha256(event.payload)
    return event


def _marking(word: str) -> str:
    name = "TLP_" + re.sub("[ +:-]", "_", word.upper()).removeprefix("TLP_")
    if name not in ENUMS["tlp"]:
        raise ValueError(f"unknown marking {word}: write clear, green, amber, amber_strict or red")
    return name


def _message(kind, content, path: str):
    _typed(content, dict, path)
    unknown = content.keys() - kind.names.keys()
    if unknown:
        raise ValueError(f"{path} has no field {', '.join(sorted(unknown))}")
    values = {}
    for name, value in content.items():
        field, inner = kind.names[name], f"{path}.{name}"
        if field.repeated:
            values[name] = [_value(field, element, inner) for element in _typed(value, list, inner)]
        else:
            values[name] = _value(field, value, inner)
    return kind.new(**values)


def _value(field, value, path: str):
    if field.kind == MESSAGE:
        return _message(field.message, value, path)
    if field.kind == STRING:
        return _typed(value, str, path)
    if field.kind == BYTES:
        return hashes.from_hex(_typed(value, str, path))
    if field.kind == ENUM and isinstance(value, str):
        return ENUMS[field.name].index(value)
    low, high = RANGES[field.kind]
    if isinstance(value, bool) or not low <= _typed(value, int, path) <= high:
        raise ValueError(f"{path} is out of range")
    return value


def _typed(value, kind, path: str):
    if not isinstance(value, kind):
        raise ValueError(f"{path} must be of type {kind.__name__}")
    return value
