"""Splits an encoded event into its fields, and refuses one that is not *framed* (docs/spec/verification.md).

An event's id covers the received bytes of every field but the payload, including fields of later versions. A Protobuf
library can't return those bytes, and it accepts padded varints and any field order, which would give one event many ids.
"""

from .refusal import ensure

VARINT, LENGTH = 0, 2
FIELD_MAX = 2**29 - 1
MALFORMED = "event.malformed"


def split(data: bytes):
    """Yields the number, the content and the whole encoding of each field. The content of a varint is None."""
    at, previous = 0, 1
    while at < len(data):
        start, content = at, None
        key, at = _read_varint(data, at)
        number, wire_type = divmod(key, 8)
        ensure(previous <= number <= FIELD_MAX, MALFORMED, "a field number is out of order or out of range")
        ensure(wire_type in (VARINT, LENGTH), MALFORMED, "a field has an unsupported wire type")

        length, at = _read_varint(data, at)
        if wire_type == LENGTH:
            ensure(length <= len(data) - at, MALFORMED, "a field is truncated")
            content, at = data[at : at + length], at + length
        previous = number
        yield number, content, data[start:at]


def check_wire_types(descriptor, fields) -> None:
    """Refuses a known field of the wrong wire type, which the library would skip, and nested messages that aren't framed."""
    for number, content, _ in fields:
        if field := descriptor.fields_by_number.get(number):
            has_length = field.type in (field.TYPE_BYTES, field.TYPE_STRING, field.TYPE_MESSAGE)
            ensure(has_length == (content is not None), MALFORMED, "a field has the wrong wire type")
            if field.message_type:
                check_wire_types(field.message_type, split(content))


def _read_varint(data: bytes, at: int):
    number = shift = 0
    while True:
        ensure(at < len(data) and shift < 64, MALFORMED, "a varint is truncated or too long")
        byte = data[at]
        number |= (byte & 0x7F) << shift
        at, shift = at + 1, shift + 7
        if byte < 0x80:
            break
    ensure(number < 2**64 and (byte != 0 or shift == 7), MALFORMED, "a varint is not in its shortest form")
    return number, at
