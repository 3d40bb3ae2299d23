"""Decodes and signs bundles. A bundle is 1 to 256 consecutive events of one stream under one signature.

`Bundle.decode` checks in this order: the wrapper's size and encoding, the numbers of signatures, events and nonces,
and each event with its place in the sequence. `bundle.seal.verify` then checks the signatures.
"""

import os

from . import hashes, messages, trees
from .event_rules import UNNUMBERED
from .events import Seal, SignedEvent, chunks, decode_event, decode_wrapper, event_id, statement
from .limits import BUNDLE_BYTES_MAX, BUNDLE_EVENTS_MAX, NONCE_BYTES
from .refusal import Refusal, ensure


class Bundle:
    """A decoded bundle whose signatures have not been verified yet."""

    def __init__(self, events: list[SignedEvent]):
        self.events, self.seal = events, events[0].seal

    @classmethod
    def decode(cls, data: bytes):
        """Checks all but the signatures. If one event is at fault, the refusal names it."""
        bundle = decode_wrapper(messages.Bundle, data, BUNDLE_BYTES_MAX)
        count, events = len(bundle.events), []
        ensure(1 <= count <= BUNDLE_EVENTS_MAX, "event.bundle", f"a bundle of {count} events")
        ensure(
            len(bundle.nonces) == count * NONCE_BYTES, "event.bundle", "not 16 bytes of nonce for each event"
        )
        for index, event_bytes in enumerate(bundle.events):
            try:
                events.append(decode_event(event_bytes))
                if index:
                    _check_sequence(*events[-2:])
            except Refusal as refusal:
                raise Refusal(refusal.code, f"event {index + 1} of {count}: {refusal.note}", index) from None
        nonces = chunks(bundle.nonces, NONCE_BYTES)
        seal = Seal(count, _root(bundle.events, nonces), events[0].producer, bundle.signatures)
        return cls([SignedEvent(event, nonce, seal) for event, nonce in zip(events, nonces)])

    def id(self) -> bytes:
        """Returns the identity of the bundle as an item. A bundle of one has the id of its event."""
        return (
            self.events[0].event.id
            if len(self.events) == 1
            else hashes.tagged(hashes.BUNDLE_ID, self.seal.root)
        )


def sign_bundle(events: list, keys) -> bytes:
    """Signs events with random nonces and every key of their producer. Only `Bundle.decode` checks the events."""
    nonces = [os.urandom(NONCE_BYTES) for _ in events]
    encoded = [event.SerializeToString() for event in events]
    message = hashes.pae(hashes.BUNDLE, statement(len(events), _root(encoded, nonces)))
    kid = keys.key_list.kid()
    signatures = [
        {"kid": kid, "alg": algorithm, "sig": signature} for algorithm, signature in keys.sign(message)
    ]
    return messages.Bundle(events=encoded, signatures=signatures, nonces=b"".join(nonces)).SerializeToString()


def _root(events: list[bytes], nonces) -> bytes:
    return trees.root(event_id(event) + nonce for event, nonce in zip(events, nonces))


def _check_sequence(previous, event) -> None:
    origin = event.network, event.tenant, event.producer, event.stream
    same = origin == (previous.network, previous.tenant, previous.producer, previous.stream)
    ensure(
        same,
        "event.bundle",
        "the network, tenant, producer or stream differs from that of the previous event",
    )
    ensure(
        event.seq == previous.seq + 1, "event.bundle", "the sequence number does not follow the previous one"
    )
    shareable = previous.type not in UNNUMBERED and event.type not in UNNUMBERED
    ensure(shareable, "event.bundle", "the event of an agent or a source needs a bundle of its own")
