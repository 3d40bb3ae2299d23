"""Protobuf with the wire types 0 and 2, in three grades of strictness.

- `split` checks only the framing: shortest varints, field numbers that never descend, and no trailing bytes.
- `read` also converts the known fields like a stock library, and skips the others.
- `decode` accepts exactly the output of `encode`: no unknown field, no second value and no written default.

Enums are open, and an empty sub-message counts as present. Invalid input raises `DecodeError`, which the caller maps
to a refusal code.
"""

from types import SimpleNamespace

VARINT, LENGTH = 0, 2
U64 = 1 << 64
FIELD_MAX = (1 << 29) - 1

UINT32, UINT64, ENUM, BOOL, BYTES, STRING, MESSAGE = (
    "uint32",
    "uint64",
    "enum",
    "bool",
    "bytes",
    "string",
    "message",
)
DEFAULTS = {UINT32: 0, UINT64: 0, ENUM: 0, BOOL: False, BYTES: b"", STRING: "", MESSAGE: None}
VARINTS = (UINT32, UINT64, ENUM, BOOL)


class DecodeError(Exception):
    """The bytes are not an encoding of this message type."""


class Field:
    """One field of a message type."""

    def __init__(self, number: int, name: str, kind: str, message=None, repeated=False):
        self.number, self.name, self.kind, self.message = number, name, kind, message
        self.repeated = repeated

    def default(self):
        """Returns the value of an absent field."""
        if self.repeated:
            return []
        return DEFAULTS[self.kind]


class Message:
    """A message type: its fields, ascending by number."""

    def __init__(self, name: str, *fields: Field):
        self.name = name
        self.fields = {field.number: field for field in fields}
        self.names = {field.name: field for field in fields}

    def new(self, **values):
        """Creates a message. Omitted fields have their defaults."""
        unknown = values.keys() - self.names.keys()
        if unknown:
            raise TypeError(f"{self.name} has no field {', '.join(sorted(unknown))}")
        return SimpleNamespace(
            **{name: values.get(name, field.default()) for name, field in self.names.items()}
        )


def encode(kind: Message, message) -> bytes:
    """Returns the canonical encoding of a message."""
    out = bytearray()
    for field in kind.fields.values():
        value = getattr(message, field.name)
        if field.repeated:
            for element in value:
                out += _encode_field(field, element)
        elif value != field.default():
            out += _encode_field(field, value)
    return bytes(out)


def split(data: bytes):
    """Yields the number, the value and the encoding of each field. A value is an integer or bytes."""
    at, previous = 0, 1
    while at < len(data):
        start = at
        key, at = _read_varint(data, at)
        number, wire_type = divmod(key, 8)
        if number < previous or number > FIELD_MAX or wire_type not in (VARINT, LENGTH):
            raise DecodeError("a field out of order, or of an unsupported wire type")

        value, at = _read_varint(data, at)
        if wire_type == LENGTH:
            if value > len(data) - at:
                raise DecodeError("truncated")
            value, at = data[at : at + value], at + value
        previous = number
        yield number, value, data[start:at]


def read(kind: Message, data: bytes):
    """Reads the known fields of a message. The last value of a singular field counts."""
    message = kind.new()
    for number, value, _ in split(data):
        field = kind.fields.get(number)
        if field is None:
            continue
        if field.repeated:
            getattr(message, field.name).append(_convert(field, value))
        else:
            setattr(message, field.name, _convert(field, value))
    return message


def decode(kind: Message, data: bytes):
    """Decodes a message from its canonical encoding."""
    message = read(kind, data)
    if encode(kind, message) != data:
        raise DecodeError("a field is unknown, repeated, out of range or has its default value")
    return message


def _encode_field(field: Field, value) -> bytes:
    if field.kind in VARINTS:
        return _varint(field.number << 3 | VARINT) + _varint(int(value) % U64)
    if field.kind == MESSAGE:
        value = encode(field.message, value)
    elif field.kind == STRING:
        value = value.encode("utf-8")
    return _varint(field.number << 3 | LENGTH) + _varint(len(value)) + value


def _varint(number: int) -> bytes:
    out = bytearray()
    while number >= 0x80:
        out.append(number & 0x7F | 0x80)
        number >>= 7
    out.append(number)
    return bytes(out)


def _read_varint(data: bytes, at: int):
    number = shift = 0
    while True:
        if at >= len(data) or shift > 63:
            raise DecodeError("an unfinished or too long varint")
        byte = data[at]
        number |= (byte & 0x7F) << shift
        at, shift = at + 1, shift + 7
        if byte < 0x80:
            break
    if number >= U64 or byte == 0 and shift > 7:
        raise DecodeError("a varint that is not in its shortest form")
    return number, at


def _convert(field: Field, value):
    if isinstance(value, int) != (field.kind in VARINTS):
        raise DecodeError(f"the field {field.name} has another type")
    if field.kind == MESSAGE:
        return read(field.message, value)
    if field.kind == STRING:
        try:
            return value.decode("utf-8")
        except UnicodeDecodeError:
            raise DecodeError("text that is not UTF-8") from None
    if field.kind == UINT32:
        return value % 2**32
    if field.kind == ENUM:
        return (value + 2**31) % 2**32 - 2**31
    return bool(value) if field.kind == BOOL else value
