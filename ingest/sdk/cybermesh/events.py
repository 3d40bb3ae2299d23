"""Reads and verifies single events. `bundle` has the form in which producers send them.

`read` is for an event that a chain has decided, perhaps by later rules. It checks only framing and hashes, so a text
may contain any character. `decode` also applies the rules of admission. Both keep the fields of later versions.

`Seal.verify` checks the signatures that the registry requires, using ZIP-215 for Ed25519.
"""

from types import SimpleNamespace

from . import ed25519, hashes, messages, mldsa, trees
from .event_rules import SIGNATURE_LIST, check_fields, check_signature_list
from .framing import check_wire_types, split
from .keys import ED25519, NAMES, KeyList
from .limits import (
    BUNDLE_EVENTS_MAX,
    EVENT_BYTES_MAX,
    ITEM_BYTES_MAX,
    NONCE_BYTES,
    SIGNATURES_MAX,
    SIGNED_EVENT_OVERHEAD_MAX,
)
from .messages import decode_strict, parse
from .refusal import as_code, ensure

# The signatures that a registry entry requires. Any additional signature must also be valid.
ALL_KEYS, ED25519_ALONE = 1, 2

CODES = ("event.too_large", "event.malformed")
SIGNATURES_FIELD = messages.SignedEvent.SIGNATURES_FIELD_NUMBER
# The limit for a decided event leaves room for later algorithms.
SIGNATURES_READ_MAX = 16
PAYLOAD_FIELD, HASH_FIELD = messages.Event.PAYLOAD_FIELD_NUMBER, messages.Event.CONTENT_SHA256_FIELD_NUMBER
KNOWN_FIELDS = set(messages.Event.DESCRIPTOR.fields_by_number)
# A proof reads no other field.
FIELDS_IN_PROOF = {messages.Event.PRODUCER_FIELD_NUMBER, PAYLOAD_FIELD, HASH_FIELD}


class Seal:
    """The number of a bundle's events, their root, and the producer's signatures, which are not verified yet."""

    def __init__(self, count: int, root: bytes, producer: bytes, signatures):
        self.count, self.root, self.producer, self.signatures = count, root, producer, signatures

    def hash(self) -> bytes:
        """Returns the hash that stands for the signatures in a transaction leaf."""
        signatures = messages.Bundle(signatures=self.signatures).SerializeToString()
        return hashes.tagged(hashes.SEAL, statement(self.count, self.root) + signatures)

    def verify(self, key_list: KeyList, demand: int = ALL_KEYS) -> None:
        """Checks the producer's signatures."""
        check_signature_list(self.signatures, self.producer)
        known = self.producer == key_list.kid()
        ensure(known, "authn.deny.unknown_key", "the event's producer has other keys")
        signed, keys = {half.alg for half in self.signatures}, set(key_list.algorithms())
        required = keys & {ED25519} if demand == ED25519_ALONE else keys
        ensure(required <= signed, "authn.deny.half_missing", "a required signature is missing")
        ensure(signed <= keys, "authn.deny.algorithm", "signed with an algorithm without registered key")
        # Every event needs an Ed25519 signature, even if the key list has no Ed25519 key.
        ensure(ED25519 in signed, "authn.deny.signature", "the Ed25519 signature is missing")
        message = hashes.pae(hashes.BUNDLE, statement(self.count, self.root))
        for half in self.signatures:
            valid = _producer_half_is_valid(half, key_list.key(half.alg), message)
            ensure(valid, "authn.deny.signature", f"invalid {NAMES[half.alg]} signature")


class SignedEvent:
    """One event with its nonce and the seal of its bundle."""

    def __init__(self, event, nonce: bytes, seal: Seal):
        self.event, self.nonce, self.seal = event, nonce, seal

    @classmethod
    def decode(cls, data: bytes):
        """Applies the rules of admission to all but the signatures."""
        wrapper = decode_wrapper(messages.SignedEvent, data, EVENT_BYTES_MAX + SIGNED_EVENT_OVERHEAD_MAX)
        return cls._sealed(wrapper, decode_event)

    @classmethod
    def read(cls, data: bytes):
        """Reads what a proof needs of the event in a transaction leaf, which may leave out its payload."""
        signatures = sum(number == SIGNATURES_FIELD for number, _, _ in split(data))
        ensure(signatures <= SIGNATURES_READ_MAX, SIGNATURE_LIST, f"{signatures} signatures")
        return cls._sealed(decode_strict(messages.SignedEvent, data, ITEM_BYTES_MAX, *CODES), _read_in_leaf)

    @classmethod
    def _sealed(cls, wrapper, read_inner):
        count = wrapper.others + 1
        ensure(count <= BUNDLE_EVENTS_MAX, "event.bundle", f"a bundle of {count} events")
        ensure(len(wrapper.nonce) == NONCE_BYTES, "event.bundle", "the nonce does not have 16 bytes")
        event = read_inner(wrapper.event)

        ensure(len(wrapper.path) % 32 == 0, "event.bundle", "the path is not a list of hashes")
        leaf = trees.leaf_hash(event.id + wrapper.nonce)
        root = as_code(
            "event.bundle", trees.root_by_path, leaf, wrapper.index, count, chunks(wrapper.path, 32)
        )
        return cls(event, wrapper.nonce, Seal(count, root, event.producer, wrapper.signatures))

    def is_payload_left_out(self) -> bool:
        """Returns whether the event had a payload that its receipt leaves out."""
        return self.event.content_sha256 != hashes.sha256(self.event.payload)


def decode_wrapper(kind, data: bytes, bytes_max: int):
    """Decodes the outer message of a bundle or of a signed event, and counts its signatures."""
    wrapper = decode_strict(kind, data, bytes_max, *CODES)
    ensure(bool(wrapper.signatures), "event.unsigned", "no signature at all")
    ensure(len(wrapper.signatures) <= SIGNATURES_MAX, SIGNATURE_LIST, f"{len(wrapper.signatures)} signatures")
    return wrapper


def read_event(data: bytes, numbers: set[int] = KNOWN_FIELDS):
    """Returns the fields of a decided event with its `id`. `unknown_fields` has the encoded fields of later versions."""
    event, _ = _read_framed(data, numbers)
    check_payload(event)
    return event


def read_proven_event(data: bytes):
    """Works like `read_event` for the event of a verified receipt, which may leave out the payload."""
    event, _ = _read_framed(data, KNOWN_FIELDS)
    return event


def decode_event(data: bytes):
    """Works like `read_event`, and also applies the rules of admission."""
    ensure(len(data) <= EVENT_BYTES_MAX, "event.too_large", f"an event has at most {EVENT_BYTES_MAX} bytes")
    event, message = _read_framed(data, KNOWN_FIELDS)
    ensure(
        message.SerializeToString() + event.unknown_fields == data,
        "event.malformed",
        "the encoding is not canonical",
    )
    check_fields(message)
    check_payload(event)
    return event


def _read_in_leaf(data: bytes):
    event, _ = _read_framed(data, FIELDS_IN_PROOF)
    ensure(len(event.content_sha256) == 32, "event.content_hash", "the event lacks the hash of its payload")
    if event.payload:
        check_payload(event)
    return event


def _read_framed(data: bytes, wanted: set[int]):
    """Reads only the wanted fields. Returns the event with its id, and the message that it was copied from."""
    fields = list(split(data))
    selected = [(number, content, encoded) for number, content, encoded in fields if number in wanted]
    check_wire_types(messages.Event.DESCRIPTOR, selected)
    message = parse(messages.Event, b"".join(encoded for _, _, encoded in selected), "event.malformed")
    event = _plain(message)

    # The id does not cover the payload, so the payload must have one form and one hash.
    numbers = [number for number, _, _ in fields]
    ensure(
        numbers.count(PAYLOAD_FIELD) == bool(event.payload),
        "event.malformed",
        "the payload is empty or repeated",
    )
    ensure(numbers.count(HASH_FIELD) <= 1, "event.malformed", "the payload's hash is repeated")

    event.id, event.encoded = event_id(data), data
    event.unknown_fields = b"".join(encoded for number, _, encoded in fields if number not in KNOWN_FIELDS)
    return event, message


def _plain(message):
    """Copies a message to an object that takes more attributes and can be pickled. An absent message becomes None."""
    plain = SimpleNamespace()
    for field in message.DESCRIPTOR.fields:
        value = getattr(message, field.name)
        if field.message_type and field.has_presence:
            value = _plain(value) if message.HasField(field.name) else None
        elif field.message_type:
            value = [_plain(element) for element in value]
        setattr(plain, field.name, value)
    return plain


def check_payload(event) -> None:
    """Refuses a payload that does not match the event's hash. An absent payload counts as empty."""
    ensure(
        event.content_sha256 == hashes.sha256(event.payload),
        "event.content_hash",
        "the payload has another SHA-256",
    )


def event_id(data: bytes) -> bytes:
    """Returns the id of a well framed event, which covers the payload's hash instead of the payload."""
    covered = (encoded for number, _, encoded in split(data) if number != PAYLOAD_FIELD)
    return hashes.tagged(hashes.EVENT_ID, b"".join(covered))


def statement(count: int, root: bytes) -> bytes:
    """Returns the statement that a producer signs. A path does not prove the size of its tree, so the count is signed."""
    return count.to_bytes(2, "big") + root


def chunks(data: bytes, size: int) -> list:
    """Splits concatenated values of one size."""
    return [data[at : at + size] for at in range(0, len(data), size)]


def _producer_half_is_valid(half, key: bytes, message: bytes) -> bool:
    if half.alg == ED25519:
        return ed25519.is_valid_zip215(key, message, half.sig)
    return mldsa.is_valid(half.alg, key, message, half.sig)
