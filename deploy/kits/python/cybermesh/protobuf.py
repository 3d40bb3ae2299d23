"""Canonical protobuf. `decode` accepts exactly the output of `encode`.

Fields are in ascending order. A singular field occurs at most once and never with its default value. Varints are
minimal, text is UTF-8, and unknown fields and trailing bytes are refused. Standard libraries write this encoding by
default.

Enums are open: the decoder preserves unknown and negative numbers (ten bytes on the wire) for later validation. An
empty sub-message counts as present. A oneof has at most one member. An `optional` field is None while it is absent,
so its value 0 is written.

Invalid input raises `DecodeError`, which the caller maps to a refusal code.
"""

from types import SimpleNamespace

VARINT, LENGTH = 0, 2
U64 = 1 << 64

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
    """The bytes are not the canonical encoding of this message type."""


class Field:
    """One field; `choice` names the oneof it belongs to."""

    def __init__(self, number: int, name: str, kind: str, message=None, repeated=False, choice=None, optional=False):
        self.number, self.name, self.kind, self.message = number, name, kind, message
        self.repeated, self.choice, self.optional = repeated, choice, optional

    def default(self):
        """Returns the value of an absent field."""
        if self.repeated:
            return []
        return None if self.optional else DEFAULTS[self.kind]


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


def decode(kind: Message, data: bytes):
    """Decodes a message from its canonical encoding."""
    message = kind.new()
    at, last, chosen = 0, 0, set()
    while at < len(data):
        key, at = _read_varint(data, at)
        field = kind.fields.get(key >> 3)
        if field is None or key & 7 != (VARINT if field.kind in VARINTS else LENGTH):
            raise DecodeError("an unknown field, or one of another type")
        if field.number < last or field.number == last and not field.repeated:
            raise DecodeError("fields are not strictly ascending")
        last = field.number
        if field.choice is not None:
            if field.choice in chosen:
                raise DecodeError("two members of a oneof")
            chosen.add(field.choice)
        value, at = _read_value(field, data, at)
        if field.repeated:
            getattr(message, field.name).append(value)
        elif value == field.default():
            raise DecodeError("a default value that is written out")
        else:
            setattr(message, field.name, value)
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


def _read_value(field: Field, data: bytes, at: int):
    number, at = _read_varint(data, at)
    if field.kind in VARINTS:
        return _in_range(field.kind, number), at
    if number > len(data) - at:
        raise DecodeError("truncated")
    value, at = data[at : at + number], at + number
    if field.kind == MESSAGE:
        return decode(field.message, value), at
    if field.kind == STRING:
        try:
            return value.decode("utf-8"), at
        except UnicodeDecodeError:
            raise DecodeError("text that is not UTF-8") from None
    return value, at


def _in_range(kind: str, number: int):
    """Refuses a number that overflows its type. Other decoders would truncate it, which allows a second encoding."""
    if kind == ENUM:
        number = number - U64 if number >= U64 - (1 << 31) else number
        fits = number < 1 << 31
    else:
        fits = kind == UINT64 or number < (1 << 32 if kind == UINT32 else 2)
    if not fits:
        raise DecodeError("a number too large for its field")
    return bool(number) if kind == BOOL else number
