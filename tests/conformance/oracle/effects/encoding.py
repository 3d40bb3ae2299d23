"""The keys and values of rows (`docs/spec/state.md`)."""

from cybermesh import cbor

ARRAY = 0x80


def key_of(space: int, scope: str, name: bytes = b"") -> bytes:
    """Returns the key of a row."""
    return bytes([space]) + scope.encode() + b"\0" + name


def encode(value) -> bytes:
    """Returns the canonical CBOR of a value. Rows have booleans, which the kit's CBOR lacks."""
    if isinstance(value, bool):
        return b"\xf5" if value else b"\xf4"
    if isinstance(value, (list, tuple)):
        length = cbor.encode(len(value))
        return bytes([ARRAY | length[0]]) + length[1:] + b"".join(map(encode, value))
    return cbor.encode(value)
