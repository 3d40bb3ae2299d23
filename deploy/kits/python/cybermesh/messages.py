"""The protobuf messages of events and records, with strict decoding and text validation."""

from .limits import NAME_BYTES_MAX, VALUE_BYTES_MAX
from .protobuf import BYTES, ENUM, MESSAGE, STRING, UINT32, UINT64, DecodeError, Field, Message, decode
from .refusal import Refusal, ensure

SIGNATURE = Message(
    "Signature",
    Field(1, "kid", BYTES),
    Field(2, "alg", ENUM),
    Field(3, "sig", BYTES),
)

TRACE = Message(
    "Trace",
    Field(1, "correlation_id", STRING),
    Field(2, "user", STRING),
    Field(3, "tenant_user", STRING),
    Field(4, "device", STRING),
    Field(5, "traceparent", STRING),
)

ENCRYPTION = Message(
    "Encryption",
    Field(1, "scheme", UINT32),
    Field(2, "recipient", BYTES),
    Field(3, "encapsulation", BYTES),
    Field(4, "reader", STRING),
    Field(5, "person", STRING),
)

CUSTODY_HOP = Message(
    "CustodyHop",
    Field(1, "kid", BYTES),
    Field(2, "at_ms", UINT64),
    Field(3, "note", STRING),
    Field(4, "signatures", MESSAGE, SIGNATURE, repeated=True),
)

LABEL = Message("Label", Field(1, "name", STRING), Field(2, "value", STRING))

EVENT = Message(
    "Event",
    Field(1, "type", STRING),
    Field(2, "schema_version", UINT32),
    Field(3, "network", STRING),
    Field(4, "tenant", STRING),
    Field(5, "producer", BYTES),
    Field(6, "stream", UINT32),
    Field(7, "seq", UINT64),
    Field(8, "created_at_ms", UINT64),
    Field(9, "entity_kind", STRING),
    Field(10, "entity_value", STRING),
    Field(11, "resource", STRING),
    Field(12, "severity_id", UINT32),
    Field(13, "confidence_bp", UINT32),
    Field(14, "trace", MESSAGE, TRACE),
    Field(15, "layer", UINT32),
    Field(16, "device_id", STRING),
    Field(17, "clearance", UINT32),
    Field(18, "tlp", ENUM),
    Field(19, "content_type", STRING),
    Field(20, "payload", BYTES),
    Field(21, "content_sha256", BYTES),
    Field(22, "encryption", MESSAGE, ENCRYPTION),
    Field(23, "custody", MESSAGE, CUSTODY_HOP, repeated=True),
    Field(24, "labels", MESSAGE, LABEL, repeated=True),
    Field(25, "title", STRING),
)

BUNDLE = Message(
    "Bundle",
    Field(1, "events", BYTES, repeated=True),
    Field(2, "signatures", MESSAGE, SIGNATURE, repeated=True),
    Field(3, "nonces", BYTES),
)

SIGNED_EVENT = Message(
    "SignedEvent",
    Field(1, "event", BYTES),
    Field(2, "signatures", MESSAGE, SIGNATURE, repeated=True),
    Field(3, "nonce", BYTES),
    Field(4, "index", UINT32),
    Field(5, "others", UINT32),
    Field(6, "path", BYTES),
)

LEAF = Message(
    "Leaf",
    Field(1, "topic", STRING),
    Field(2, "partition", UINT32),
    Field(3, "seq", UINT64),
    Field(4, "key", BYTES),
    Field(5, "value", BYTES),
    Field(6, "event", BYTES),
)

CONTROL_RECORD = Message(
    "ControlRecord",
    Field(1, "leaf", MESSAGE, LEAF),
    Field(2, "height", UINT64),
    Field(3, "index", UINT64),
    Field(4, "path", BYTES, repeated=True),
)


def decode_strict(kind: Message, data: bytes, bytes_max: int, too_large: str, malformed: str):
    """Decodes a canonical message. The size check comes first, so oversized input is never parsed."""
    ensure(len(data) <= bytes_max, too_large, f"{len(data)} bytes, a {kind.name} has at most {bytes_max}")
    try:
        return decode(kind, data)
    except DecodeError as error:
        raise Refusal(malformed, f"invalid or non-canonical {kind.name}: {error}") from None


def name_is_valid(text: str) -> bool:
    """Returns whether a name has 1 to 64 printable ASCII characters. ASCII rules out Unicode look-alikes."""
    return 1 <= len(text) <= NAME_BYTES_MAX and _is_printable(text)


def value_is_valid(text: str) -> bool:
    """Returns whether a subject value is printable ASCII, so that no Unicode look-alike can evade a rule."""
    return 1 <= len(text) <= VALUE_BYTES_MAX and _is_printable(text)


def text_is_clean(text: str, bytes_min: int, bytes_max: int) -> bool:
    """Returns whether text is safe to log: bounded in UTF-8 bytes, without invisible or reordering characters."""
    fits = bytes_min <= len(text.encode("utf-8")) <= bytes_max
    return fits and not any(_hides(ord(one)) for one in text)


def _is_printable(text: str) -> bool:
    return all(" " <= one <= "~" for one in text)


# The ranges of control, format and separator characters. The list is fixed because producers and nodes must agree,
# regardless of their Unicode version.
HIDING = (
    (0x0000, 0x001F),
    (0x007F, 0x009F),
    (0x00AD, 0x00AD),
    (0x0600, 0x0605),
    (0x061C, 0x061C),
    (0x06DD, 0x06DD),
    (0x070F, 0x070F),
    (0x0890, 0x0891),
    (0x08E2, 0x08E2),
    (0x180E, 0x180E),
    (0x200B, 0x200F),
    (0x2028, 0x202E),
    (0x2060, 0x206F),
    (0xFDD0, 0xFDEF),
    (0xFEFF, 0xFEFF),
    (0xFFF9, 0xFFFB),
    (0x110BD, 0x110BD),
    (0x110CD, 0x110CD),
    (0x13430, 0x1343F),
    (0x1BCA0, 0x1BCA3),
    (0x1D173, 0x1D17A),
    (0xE0001, 0xE0001),
    (0xE0020, 0xE007F),
    (0xE0100, 0xE01EF),
)


def _hides(code: int) -> bool:
    # The last two code points of every plane are noncharacters.
    return code & 0xFFFE == 0xFFFE or any(first <= code <= last for first, last in HIDING)
