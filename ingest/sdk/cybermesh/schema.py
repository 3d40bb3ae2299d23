"""A declarative schema for CBOR messages with bounded fields.

Each field type has two methods: `from_cbor` converts decoded CBOR and checks its bounds, and `to_cbor` converts
back. A message is a `Record` (a positional array) or a `Newtype` (a named list or union).

`decode_canonical` is the entry point. The function checks size, canonical encoding, bounds and the message's own
`check_shape`, in that order.
"""

from . import cbor
from .limits import NUMBER_MAX
from .refusal import Refusal, ensure


def malformed(note: str) -> Refusal:
    """Returns the refusal for bytes that do not match the schema."""
    return Refusal("wire.malformed", note)


class Number:
    """An integer from 0 to `limit`."""

    def __init__(self, limit: int):
        self.limit = limit

    def from_cbor(self, plain):
        # `isinstance` would take a boolean for an integer.
        if type(plain) is not int or plain > self.limit:
            raise malformed(f"expected a number up to {self.limit}")
        return plain

    def to_cbor(self, value):
        return value


class Choice(Number):
    """An integer from a fixed set."""

    def __init__(self, *known: int):
        super().__init__(max(known))
        self.known = known

    def from_cbor(self, plain):
        if super().from_cbor(plain) not in self.known:
            raise malformed(f"number {plain} is none of {self.known}")
        return plain


class Blob:
    """A byte string of at most `limit` bytes."""

    def __init__(self, limit: int):
        self.limit = limit

    def from_cbor(self, plain):
        if not isinstance(plain, bytes) or len(plain) > self.limit:
            raise malformed(f"expected at most {self.limit} bytes")
        return plain

    def to_cbor(self, value):
        return value


class Fixed(Blob):
    """A byte string of exactly `limit` bytes."""

    def from_cbor(self, plain):
        if len(super().from_cbor(plain)) != self.limit:
            raise malformed(f"expected exactly {self.limit} bytes")
        return plain


class Text:
    """Printable ASCII of at most `limit` bytes. ASCII gives each name a unique encoding."""

    def __init__(self, limit: int):
        self.limit = limit

    def from_cbor(self, plain):
        if (
            not isinstance(plain, str)
            or len(plain) > self.limit
            or any(not " " <= one <= "~" for one in plain)
        ):
            raise malformed(f"expected printable ASCII of at most {self.limit} bytes")
        return plain

    def to_cbor(self, value):
        return value


class ListOf:
    """A list of at most `limit` values of one type."""

    def __init__(self, kind, limit: int):
        self.kind, self.limit = kind, limit

    def from_cbor(self, plain):
        if not isinstance(plain, list) or len(plain) > self.limit:
            raise malformed(f"expected a list of at most {self.limit} elements")
        return [self.kind.from_cbor(element) for element in plain]

    def to_cbor(self, value):
        return [self.kind.to_cbor(element) for element in value]


class Maybe:
    """A value or null."""

    def __init__(self, kind):
        self.kind = kind

    def from_cbor(self, plain):
        return None if plain is None else self.kind.from_cbor(plain)

    def to_cbor(self, value):
        return None if value is None else self.kind.to_cbor(value)


class Tagged:
    """A tagged union, encoded as `[tag, content]` and decoded as a pair."""

    def __init__(self, kinds: dict):
        self.kinds = kinds

    def from_cbor(self, plain):
        if not isinstance(plain, list) or len(plain) != 2 or type(plain[0]) is not int:
            raise malformed("expected a tag and its content")
        tag, content = plain
        if tag not in self.kinds:
            raise malformed(f"unknown tag {tag}")
        return tag, self.kinds[tag].from_cbor(content)

    def to_cbor(self, value):
        tag, content = value
        return [tag, self.kinds[tag].to_cbor(content)]


class Bits:
    """A set of validator indexes as a byte string, bit i % 8 of byte i // 8, no zero byte at the end.

    The value is a tuple of indexes, ascending.
    """

    def from_cbor(self, plain):
        if not isinstance(plain, bytes) or len(plain) > 16 or plain.endswith(b"\x00"):
            raise malformed("invalid validator bitmap")
        return tuple(index for index in range(8 * len(plain)) if plain[index // 8] >> index % 8 & 1)

    def to_cbor(self, value):
        word = sum(1 << index for index in set(value))
        return word.to_bytes((word.bit_length() + 7) // 8, "little")


NUMBER = Number(NUMBER_MAX)
U16, U32, U64 = Number(2**16 - 1), Number(2**32 - 1), Number(2**64 - 1)
INDEX = Number(127)
HASH = Fixed(32)


class Wire:
    """The base class of messages. `NAME` is None for types that occur only inside other messages."""

    NAME = None
    BYTES_MAX = 0

    def check_shape(self) -> None:
        """Runs the stateless checks of ordering, ranges and consistency between fields."""

    def encoded(self) -> bytes:
        """The canonical bytes."""
        return cbor.encode(self.to_cbor(self))


class Record(Wire):
    """A positional array; `FIELDS` maps each name to its kind, in order."""

    FIELDS: dict = {}

    def __init__(self, **values):
        if values.keys() != self.FIELDS.keys():
            raise TypeError(f"{type(self).__name__} has the fields {', '.join(self.FIELDS)}")
        self.__dict__.update(values)

    @classmethod
    def from_cbor(cls, plain):
        if not isinstance(plain, list) or len(plain) != len(cls.FIELDS):
            raise malformed(f"invalid {cls.__name__}")
        return cls(**{name: kind.from_cbor(part) for (name, kind), part in zip(cls.FIELDS.items(), plain)})

    @classmethod
    def to_cbor(cls, value):
        return [kind.to_cbor(getattr(value, name)) for name, kind in cls.FIELDS.items()]


class Versioned(Record):
    """A record whose first field is its format version. Another format is unproven, whatever fields follow."""

    VERSION = 1

    @classmethod
    def from_cbor(cls, plain):
        if isinstance(plain, list) and plain:
            version = U16.from_cbor(plain[0])
            note = f"unproven: the {cls.NAME} has format {version}, so it is forged or needs a newer kit"
            ensure(version == cls.VERSION, "wire.version", note)
        return super().from_cbor(plain)


class Newtype(Wire):
    """A message that wraps a single value in `content`."""

    KIND = None

    def __init__(self, content):
        self.content = content

    @classmethod
    def from_cbor(cls, plain):
        return cls(cls.KIND.from_cbor(plain))

    @classmethod
    def to_cbor(cls, value):
        return cls.KIND.to_cbor(value.content)


def decode_canonical(kind, data: bytes):
    """Decodes and validates a message from its canonical bytes."""
    ensure(
        len(data) <= kind.BYTES_MAX,
        "wire.too_large",
        f"{len(data)} bytes, a {kind.NAME} has at most {kind.BYTES_MAX}",
    )
    message = kind.from_cbor(cbor.decode(data))
    message.check_shape()
    return message


def ascending(values) -> bool:
    """Returns whether each value is above the one before it."""
    values = list(values)
    return all(a < b for a, b in zip(values, values[1:]))
