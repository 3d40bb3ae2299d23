"""Signs and verifies the envelope of the QSL event bus.

`sig_compact` is `header.payload.signature` in base64url. The payload is `detailCore` by RFC 8785, and the signature is
ML-DSA-44 with an empty context over `header.payload`. The signature covers nothing else: `source`, `detail-type`,
`resources`, `trace` and `id` are not signed.

A `Refusal` has one of the stable codes `qsl.malformed`, `qsl.duplicate_key`, `qsl.number`, `qsl.depth`, `qsl.header`,
`qsl.unknown_key`, `qsl.signature`, `qsl.payload_mismatch` and `qsl.time_skew`.
"""

import base64
import json
import math
import re
from datetime import UTC, datetime, timedelta
from decimal import Decimal

from . import mldsa
from .keys import ML_DSA_44
from .refusal import Refusal, ensure

# QSL calls ML-DSA-44 by its former name.
HEADER = {"alg": "Dilithium2", "hash": "SHA-256", "typ": "QSL-JWS-PQC"}
SKEW_MAX_MS = 5 * 60 * 1000
MESSAGE_BYTES_MAX = 1 << 20
DEPTH_MAX = 32
# Every larger double is an integer, and RFC 8785 writes 1e20 as one, so the limit applies to every spelling.
NUMBER_MAX = 1 << 53
MALFORMED = "qsl.malformed"
RFC_3339 = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?(Z|[+-]\d\d:\d\d)", re.ASCII)
EPOCH, MILLISECOND = datetime(1970, 1, 1, tzinfo=UTC), timedelta(milliseconds=1)


def envelope(keys, record: dict, now_ms: int) -> dict:
    """Returns the envelope of a record of `/v1/records/stream`, as `cybermesh forward` makes it."""
    event = record.get("event")
    ensure(
        bool(event) and not event.get("encrypted"),
        MALFORMED,
        "the record has no event with a readable payload",
    )
    core = parse(base64.b64decode(event["payload"]))
    trace, resource = event.get("trace") or {}, event.get("resource")
    detail = {
        "version": "v1",
        "id": record["record_id"],
        "trace": {
            "correlationId": trace.get("correlation_id"),
            "userId": trace.get("user"),
            "tenantId": trace.get("tenant_user") or event["tenant"],
            "deviceId": trace.get("device"),
        },
        "resource": resource,
        "detailCore": core,
        "sig_compact": sign(keys, core, now_ms),
    }
    source = "qsl." + event["type"].split(".")[0].lower()
    return {
        "source": source,
        "detail-type": event["type"],
        "resources": [resource] if resource else [],
        "detail": detail,
    }


def sign(keys, core: dict, now_ms: int) -> str:
    """Returns the `sig_compact` of a `detailCore`. `keys` is a `KeySet` of the role `forwarder`."""
    if keys.role != "forwarder":
        raise ValueError("qsl needs a key from `cybermesh key create FILE --role forwarder`")
    ensure(isinstance(core, dict), MALFORMED, "detailCore is not a JSON object")
    _check(core, DEPTH_MAX)
    sent = (EPOCH + now_ms * MILLISECOND).isoformat(timespec="milliseconds").replace("+00:00", "Z")
    header = HEADER | {"kid": keys.key_list.kid().hex(), "ts": sent}
    signed = f"{encode(canonical(header))}.{encode(canonical(core))}"
    key = next(key for key in keys.signing if key.algorithm == ML_DSA_44)
    return f"{signed}.{encode(key.sign(signed.encode('ascii')))}"


def verify(text: bytes, key_of, received_ms: int) -> dict:
    """Verifies the text of a message, and returns the parsed message.

    `key_of(kid)` returns the public key of a trusted kid, or None. `received_ms` is the time at which the queue
    received the message (`SentTimestamp` in SQS), so that a message may wait in the queue for any time.
    """
    ensure(len(text) <= MESSAGE_BYTES_MAX, MALFORMED, "the message is larger than 1 MiB")
    message = parse(text, DEPTH_MAX + 2)
    detail = _member(message, "detail", dict, MALFORMED)
    core = _member(detail, "detailCore", dict, MALFORMED)
    parts = _member(detail, "sig_compact", str, MALFORMED).split(".", 3)
    ensure(len(parts) == 3, MALFORMED, "sig_compact does not have three parts")
    header, signature = parse(decode(parts[0])), decode(parts[2])
    for name, value in HEADER.items():
        ensure(_member(header, name, str, "qsl.header") == value, "qsl.header", f"{name} is not {value}")
    sent_ms = _time_ms(_member(header, "ts", str, "qsl.header"))
    key = key_of(_member(header, "kid", str, "qsl.header"))
    ensure(key is not None, "qsl.unknown_key", "the kid names no trusted key")
    signed = f"{parts[0]}.{parts[1]}".encode()
    ensure(mldsa.is_valid(ML_DSA_44, key, signed, signature), "qsl.signature", "the signature is invalid")
    ensure(
        encode(canonical(core)) == parts[1],
        "qsl.payload_mismatch",
        "detailCore differs from the signed payload",
    )
    ensure(abs(sent_ms - received_ms) <= SKEW_MAX_MS, "qsl.time_skew", "ts is more than 5 minutes off")
    return message


def listed_keys(text: bytes) -> dict:
    """Returns the public keys of `/keys/jwks-pqc?compat=qsl` by kid.

    The function refuses the list without `compat=qsl`, which also has the keys of producers.
    """
    keys = {}
    for one in _member(parse(text), "keys", list, MALFORMED):
        ensure(
            _member(one, "kty", str, MALFORMED) == "PQK", MALFORMED, "the list is not of the form compat=qsl"
        )
        keys[_member(one, "kid", str, MALFORMED)] = decode(_member(one, "x", str, MALFORMED))
    return keys


def parse(text: bytes, depth_max: int = DEPTH_MAX):
    """Parses JSON that every parser reads alike: without duplicate keys, unpaired surrogates or numbers above 2^53."""
    try:
        value = json.loads(text.decode("utf-8"), object_pairs_hook=_object, parse_int=_integer)
    except RecursionError:
        raise Refusal("qsl.depth", "arrays and objects are nested too deeply") from None
    except ValueError:
        raise Refusal(MALFORMED, "the text is not JSON in UTF-8") from None
    _check(value, depth_max)
    return value


def canonical(value) -> bytes:
    """Returns the form of RFC 8785 of a value that `parse` accepts."""
    if isinstance(value, dict):
        names = sorted(value, key=lambda name: name.encode("utf-16-be"))
        return b"{" + b",".join(canonical(name) + b":" + canonical(value[name]) for name in names) + b"}"
    if isinstance(value, list):
        return b"[" + b",".join(map(canonical, value)) + b"]"
    if isinstance(value, float):
        return _number(value).encode("ascii")
    return json.dumps(value, ensure_ascii=False).encode("utf-8")


def encode(data: bytes) -> str:
    """Returns base64url without padding."""
    return base64.urlsafe_b64encode(data).decode("ascii").rstrip("=")


def decode(text: str) -> bytes:
    """Decodes base64url, and accepts only the text that `encode` writes."""
    try:
        data = base64.urlsafe_b64decode(text + "==")
    except ValueError:
        data = None
    ensure(data is not None and encode(data) == text, MALFORMED, "a part is not base64url")
    return data


def _number(value: float) -> str:
    """Writes a double below 10^21 as ECMAScript does. `repr` finds the same shortest digits."""
    if value.is_integer():
        return str(int(value))
    return format(Decimal(repr(value)), "f" if abs(value) >= 1e-6 else "e")


def _object(members) -> dict:
    found = dict(members)
    ensure(len(found) == len(members), "qsl.duplicate_key", "an object has a key twice")
    return found


def _integer(text: str):
    # A long run of digits is slow to convert, and `_check` refuses the number in either type.
    return int(text) if len(text) <= 20 else float(text)


def _check(value, levels: int) -> None:
    if isinstance(value, (dict, list)):
        ensure(levels > 0, "qsl.depth", "arrays and objects are nested too deeply")
        if isinstance(value, dict):
            ensure(all(isinstance(name, str) for name in value), MALFORMED, "a key is not a string")
            value = [*value, *value.values()]
        for inner in value:
            _check(inner, levels - 1)
    elif isinstance(value, str):
        ensure(not re.search("[\ud800-\udfff]", value), MALFORMED, "a string has an unpaired surrogate")
    elif value is not None:
        is_number = isinstance(value, int) or isinstance(value, float) and math.isfinite(value)
        ensure(is_number, MALFORMED, "a value is not JSON")
        ensure(abs(value) <= NUMBER_MAX, "qsl.number", "a number is above 2^53; write it as a string")


def _member(value, name: str, kind: type, code: str):
    ensure(
        isinstance(value, dict) and isinstance(value.get(name), kind),
        code,
        f"{name} is missing or of a wrong type",
    )
    return value[name]


def _time_ms(text: str) -> int:
    ensure(RFC_3339.fullmatch(text) is not None, "qsl.header", "ts is not a time of RFC 3339")
    try:
        return (datetime.fromisoformat(text) - EPOCH) // MILLISECOND
    except ValueError:
        raise Refusal("qsl.header", "ts is not a time of RFC 3339") from None
