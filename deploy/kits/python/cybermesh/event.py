"""Decodes, verifies and signs events. A decoded event retains its original bytes.

`SignedEvent.decode` checks in this order: the wrapper's size and encoding, the presence of a signature, the event's
size and encoding, its fields, the payload hash, the signature list and the signer. These checks precede all
signature verification.

`verify` checks the signatures that the registry requires, using ZIP-215 for Ed25519. `check_custody` verifies each
hop of the chain of custody by the strict rule.
"""

from . import cbor, ed25519, hashes, mldsa
from .event_rules import check_fields
from .keys import ED25519, NAMES, KeyBundle
from .limits import EVENT_BYTES_MAX, SIGNATURES_MAX, SIGNED_EVENT_OVERHEAD_MAX
from .messages import CUSTODY_HOP, EVENT, SIGNED_EVENT, decode_strict
from .protobuf import encode
from .refusal import Refusal, ensure
from .signatures import check_by_bundle, halves, signature_list

# The signatures that a registry entry requires. Any additional signature must also be valid.
WHOLE_BUNDLE, ED25519_ALONE = 1, 2

CODES = ("event.too_large", "event.malformed")


class SignedEvent:
    """A decoded event whose signatures have not been verified yet."""

    def __init__(self, event, event_bytes: bytes, found):
        self.event, self.event_bytes, self.halves = event, event_bytes, found

    @classmethod
    def decode(cls, data: bytes):
        """Decodes a signed event and runs all checks that need no key."""
        wrapper = decode_strict(SIGNED_EVENT, data, EVENT_BYTES_MAX + SIGNED_EVENT_OVERHEAD_MAX, *CODES)
        ensure(bool(wrapper.signatures), "event.unsigned", "no signature at all")
        event = decode_event(wrapper.event)
        found = halves(wrapper.signatures, SIGNATURES_MAX)
        by_producer = all(half.kid == event.producer for half in found)
        ensure(by_producer, "authn.deny.other_key", "signed by another key than its producer")
        return cls(event, wrapper.event, found)

    def id(self) -> bytes:
        """Returns the event id, which does not cover the signatures."""
        return hashes.tagged(hashes.EVENT_ID, self.event_bytes)

    def verify(self, bundle: KeyBundle, demand: int = WHOLE_BUNDLE) -> None:
        """Checks the producer's signatures."""
        known = self.event.producer == bundle.kid()
        ensure(known, "authn.deny.unknown_key", "the event's producer has other keys")
        signed, keys = {half.algorithm for half in self.halves}, set(bundle.algorithms())
        required = keys if demand == WHOLE_BUNDLE else keys & {ED25519}
        ensure(required <= signed, "authn.deny.half_missing", "a required signature is missing")
        ensure(signed <= keys, "authn.deny.algorithm", "signed with an algorithm without registered key")
        # Every event needs an Ed25519 signature, even if the bundle has no Ed25519 key.
        ensure(ED25519 in signed, "authn.deny.signature", "the Ed25519 signature is missing")
        message = signing_bytes(self.event_bytes)
        for half in self.halves:
            valid = _producer_half_is_valid(half, bundle.key(half.algorithm), message)
            ensure(valid, "authn.deny.signature", f"invalid {NAMES[half.algorithm]} signature")

    def check_custody(self, holders) -> None:
        """Checks every hop; `holders` maps kids to bundles, and an unknown holder breaks the chain."""
        content, before = hashes.sha256(self.event.payload), None
        for number, hop in enumerate(self.event.custody):
            try:
                bundle = holders.get(hop.kid)
                if bundle is None:
                    raise Refusal("event.custody", "unknown holder")
                earlier = before is not None and before.at_ms > hop.at_ms
                ensure(not earlier, "event.custody", "earlier than the hop before it")
                check_by_bundle(bundle, hop.signatures, custody_statement(content, before, hop))
            except Refusal as refusal:
                raise Refusal("event.custody", f"hop {number}: {refusal.note}") from None
            before = hop


def decode_event(event_bytes: bytes):
    """The event inside the signatures, with every field and the payload's hash checked."""
    event = decode_strict(EVENT, event_bytes, EVENT_BYTES_MAX, *CODES)
    check_fields(event)
    same = event.content_sha256 == hashes.sha256(event.payload)
    ensure(same, "event.content_hash", "the payload has another SHA-256")
    return event


def signing_bytes(event_bytes: bytes) -> bytes:
    """Returns the bytes that a producer signs."""
    return hashes.pae(hashes.EVENT, event_bytes)


def custody_statement(content: bytes, before, hop) -> bytes:
    """Returns the bytes that a custodian signs: payload hash, previous hop's hash or zeros, kid, time, note hash."""
    link = hashes.ZERO if before is None else hashes.sha256(encode(CUSTODY_HOP, before))
    note = hashes.sha256(hop.note.encode("utf-8"))
    return hashes.pae(hashes.CUSTODY, cbor.encode([content, link, hop.kid, hop.at_ms, note]))


def sign_event(event, keys) -> bytes:
    """Signs an event with every key of its producer, under the rules that a verifier will apply."""
    event_bytes = encode(EVENT, event)
    decode_event(event_bytes)
    signatures = signature_list(keys.bundle.kid(), keys.sign(signing_bytes(event_bytes)))
    data = encode(SIGNED_EVENT, SIGNED_EVENT.new(event=event_bytes, signatures=signatures))
    SignedEvent.decode(data).verify(keys.bundle)
    return data


def _producer_half_is_valid(half, key: bytes, message: bytes) -> bool:
    if half.algorithm == ED25519:
        return ed25519.is_valid_zip215(key, message, half.signature)
    return mldsa.is_valid(half.algorithm, key, message, half.signature)
