"""Decodes and verifies single events. `bundle` has the form in which producers send them.

`SignedEvent.decode` checks in this order: the wrapper's size and encoding, the number of signatures, the count and
the nonce, the event, the path, the signature list and the signer. These checks precede all signature verification.

`verify` checks the signatures that the registry requires, using ZIP-215 for Ed25519. `check_custody` verifies each
hop of the chain of custody by the strict rule.
"""

from copy import copy

from . import cbor, ed25519, hashes, mldsa, trees
from .event_rules import check_fields
from .keys import ED25519, NAMES, KeyList
from .limits import BUNDLE_EVENTS_MAX, EVENT_BYTES_MAX, NONCE_BYTES, SIGNATURES_MAX, SIGNED_EVENT_OVERHEAD_MAX
from .messages import BUNDLE, CUSTODY_HOP, EVENT, SIGNED_EVENT, decode_strict
from .protobuf import encode
from .refusal import Refusal, ensure
from .signatures import LIST, check_by_keys, halves

# The signatures that a registry entry requires. Any additional signature must also be valid.
ALL_KEYS, ED25519_ALONE = 1, 2

CODES = ("event.too_large", "event.malformed")


class Seal:
    """The number of a bundle's events, their root, and the producer's signatures, which are not verified yet."""

    def __init__(self, count: int, root: bytes, producer: bytes, signatures):
        self.count, self.root, self.producer, self.signatures = count, root, producer, signatures
        self.halves = halves(signatures, SIGNATURES_MAX)
        by_producer = all(half.kid == producer for half in self.halves)
        ensure(by_producer, "authn.deny.other_key", "signed by another key than its producer")

    def hash(self) -> bytes:
        """Returns the hash that stands for the bundle in a batch, and for its signatures in a transaction leaf."""
        signatures = encode(BUNDLE, BUNDLE.new(signatures=self.signatures))
        return hashes.tagged(hashes.SEAL, statement(self.count, self.root) + signatures)

    def verify(self, key_list: KeyList, demand: int = ALL_KEYS) -> None:
        """Checks the producer's signatures."""
        known = self.producer == key_list.kid()
        ensure(known, "authn.deny.unknown_key", "the event's producer has other keys")
        signed, keys = {half.algorithm for half in self.halves}, set(key_list.algorithms())
        required = keys & {ED25519} if demand == ED25519_ALONE else keys
        ensure(required <= signed, "authn.deny.half_missing", "a required signature is missing")
        ensure(signed <= keys, "authn.deny.algorithm", "signed with an algorithm without registered key")
        # Every event needs an Ed25519 signature, even if the key list has no Ed25519 key.
        ensure(ED25519 in signed, "authn.deny.signature", "the Ed25519 signature is missing")
        message = hashes.pae(hashes.BUNDLE, statement(self.count, self.root))
        for half in self.halves:
            valid = _producer_half_is_valid(half, key_list.key(half.algorithm), message)
            ensure(valid, "authn.deny.signature", f"invalid {NAMES[half.algorithm]} signature")


class SignedEvent:
    """One event with its nonce and the seal of its bundle."""

    def __init__(self, event, nonce: bytes, seal: Seal):
        self.event, self.nonce, self.seal = event, nonce, seal

    @classmethod
    def decode(cls, data: bytes, in_leaf: bool = False):
        """Runs all checks that need no key. Only the event of a transaction leaf may leave out its payload."""
        signed = decode_wrapper(SIGNED_EVENT, data, EVENT_BYTES_MAX + SIGNED_EVENT_OVERHEAD_MAX)
        count = signed.others + 1
        ensure(count <= BUNDLE_EVENTS_MAX, "event.bundle", f"a bundle of {count} events")
        ensure(len(signed.nonce) == NONCE_BYTES, "event.bundle", "the nonce does not have 16 bytes")
        event = decode_event(signed.event, in_leaf)
        ensure(len(signed.path) % 32 == 0, "event.bundle", "the path is not a list of hashes")
        leaf = trees.leaf_hash(event_id(event) + signed.nonce)
        root = trees.as_code("event.bundle", trees.root_by_path, leaf, signed.index, count, chunks(signed.path, 32))
        return cls(event, signed.nonce, Seal(count, root, event.producer, signed.signatures))

    def id(self) -> bytes:
        """Returns the event id."""
        return event_id(self.event)

    def is_payload_left_out(self) -> bool:
        """Returns whether the event had a payload that its receipt leaves out."""
        return self.event.content_sha256 != hashes.sha256(self.event.payload)

    def check_custody(self, holders) -> None:
        """Checks every hop; `holders` maps kids to key lists, and an unknown holder breaks the chain."""
        content, before = self.event.content_sha256, None
        for number, hop in enumerate(self.event.custody):
            try:
                key_list = holders.get(hop.kid)
                if key_list is None:
                    raise Refusal("event.custody", "unknown holder")
                earlier = before is not None and before.at_ms > hop.at_ms
                ensure(not earlier, "event.custody", "earlier than the hop before it")
                check_by_keys(key_list, hop.signatures, custody_statement(content, before, hop))
            except Refusal as refusal:
                raise Refusal("event.custody", f"hop {number}: {refusal.note}") from None
            before = hop


def decode_wrapper(kind, data: bytes, bytes_max: int):
    """Decodes the outer message of a bundle or of a signed event, and counts its signatures."""
    wrapper = decode_strict(kind, data, bytes_max, *CODES)
    ensure(bool(wrapper.signatures), "event.unsigned", "no signature at all")
    ensure(len(wrapper.signatures) <= SIGNATURES_MAX, LIST, f"{len(wrapper.signatures)} signatures")
    return wrapper


def decode_event(event_bytes: bytes, in_leaf: bool = False):
    """Decodes an event without a signature, and checks every field and the payload's hash."""
    event = decode_strict(EVENT, event_bytes, EVENT_BYTES_MAX, *CODES)
    check_fields(event)
    matches = event.content_sha256 == hashes.sha256(event.payload) or in_leaf and not event.payload
    ensure(matches, "event.content_hash", "the payload has another SHA-256")
    return event


def event_id(event) -> bytes:
    """Returns the id of a decoded event, which covers the payload's hash instead of the payload."""
    covered = copy(event)
    covered.payload = b""
    return hashes.tagged(hashes.EVENT_ID, encode(EVENT, covered))


def statement(count: int, root: bytes) -> bytes:
    """Returns the statement that a producer signs. A path does not prove the size of its tree, so the count is signed."""
    return count.to_bytes(2, "big") + root


def chunks(data: bytes, size: int) -> list:
    """Splits concatenated values of one size."""
    return [data[at : at + size] for at in range(0, len(data), size)]


def custody_statement(content: bytes, before, hop) -> bytes:
    """Returns the bytes that a custodian signs: payload hash, previous hop's hash or zeros, kid, time, note hash."""
    link = hashes.ZERO if before is None else hashes.sha256(encode(CUSTODY_HOP, before))
    note = hashes.sha256(hop.note.encode("utf-8"))
    return hashes.pae(hashes.CUSTODY, cbor.encode([content, link, hop.kid, hop.at_ms, note]))


def _producer_half_is_valid(half, key: bytes, message: bytes) -> bool:
    if half.algorithm == ED25519:
        return ed25519.is_valid_zip215(key, message, half.signature)
    return mldsa.is_valid(half.algorithm, key, message, half.signature)
