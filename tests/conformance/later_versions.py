"""Tests the kit with the proofs of a chain that runs later rules, and with forgeries that pretend to be such proofs."""

import io
import pickle
import tempfile
from contextlib import redirect_stdout
from pathlib import Path

from chains import Chain
from cybermesh import Refusal, cbor, hashes, trees, verify_receipt
from cybermesh.__main__ import main as run_command
from cybermesh.bundle import Bundle
from cybermesh.events import decode_event, read_event
from cybermesh.messages import SignedEvent

# The fields 1, 20, 21 and 26 of an event that no node admits today.
TYPE, PAYLOAD, HASH, NEW = (
    b"\x0a\x01\x1b",
    b"\xa2\x01\x01x",
    b"\xaa\x01\x20" + hashes.sha256(b"x"),
    b"\xd0\x01\x07",
)
WHOLE = TYPE, PAYLOAD, HASH, NEW
BAD_FRAMINGS = {
    "the payload first": (PAYLOAD, TYPE, HASH),
    "two payloads": (PAYLOAD, PAYLOAD, HASH),
    "an empty payload": (b"\xa2\x01\x00", HASH),
    "another payload": (b"\xa2\x01\x01y", HASH),
    "a long length": (b"\xa2\x01\x81\x00x", HASH),
    "two hashes": (PAYLOAD, HASH, HASH),
    "no hash": (TYPE,),
    "field 0": (b"\x00\x01", HASH),
    "field 2^29": (HASH, b"\x80\x80\x80\x80\x10\x01"),
    "a value of 2^64": (HASH, b"\xd0\x01" + b"\x80" * 9 + b"\x02"),
    "wire type 5": (HASH, b"\xd5\x01\x01"),
    "a cut field": (HASH, b"\xd2\x01\x02x"),
    "a number as its producer": (b"\x28\x01", HASH),
}
# A proof skips these fields, but a reader of the whole event must refuse them.
BAD_FIELDS = {
    "a type that is not UTF-8": b"\x0a\x01\xff",
    "bytes as its stream": b"\x32\x01x",
    "a number as its trace's user": b"\x72\x02\x10\x01",
    "a group in its trace": b"\x72\x02\x7b\x7c",
}


def failures():
    """Yields the name of each check with its failure, or None."""
    for name, found, expected in (*_events(), *_epochs(), *_words()):
        yield name, None if found == expected else f"expected {expected!r}, found {found!r}"


def _receipt(chain: Chain, fields=WHOLE, outcome: int = 1) -> bytes:
    """Returns the receipt of an unsigned event, for which the chain certifies the id that its fields suggest."""
    event_id = hashes.tagged(hashes.EVENT_ID, b"".join(field for field in fields if field[0] != PAYLOAD[0]))
    nonce = bytes(16)
    seal = hashes.tagged(hashes.SEAL, b"\0\1" + trees.leaf_hash(event_id + nonce))
    decision, certificate = chain.decide(
        trees.leaf_hash(cbor.encode([0, 0, outcome, [1, [event_id, nonce, seal]]]))
    )
    leaf = [0, 0, outcome, [1, SignedEvent(event=b"".join(fields), nonce=nonce).SerializeToString()]]
    return cbor.encode([1, chain.head, chain.epoch_changes, leaf, [], decision, [1, certificate]])


def _refusal(action, *arguments) -> str | None:
    try:
        action(*arguments)
    except Refusal as refusal:
        return refusal.code
    return None


def _events():
    chain = Chain()
    whole, bare = (verify_receipt(_receipt(chain, fields), chain.id) for fields in (WHOLE, (TYPE, HASH, NEW)))
    yield "a later event without its payload", (bare.item, bare.payload_left_out), (whole.item, True)
    yield "an unknown field is passed on", read_event(b"".join(WHOLE)).unknown_fields, NEW
    yield "a producer keeps today's rules", _refusal(decode_event, b"".join(WHOLE)), "event.field"
    yield (
        "a proof reads no trace",
        _refusal(verify_receipt, _receipt(chain, (b"\x72\x01\xff", HASH)), chain.id),
        None,
    )
    yield "an unknown outcome", verify_receipt(_receipt(chain, outcome=60_000), chain.id).outcome, "60000"
    for name, field in BAD_FIELDS.items():
        yield f"a decided event with {name}", _refusal(read_event, field + PAYLOAD + HASH), "event.malformed"
    yield "deeply nested groups", _refusal(Bundle.decode, b"\x7b" * 100_000), "event.malformed"
    copied = pickle.loads(pickle.dumps(read_event(b"".join(WHOLE))))
    yield (
        "an event can be pickled, and its absent trace is None",
        (copied.payload, copied.trace),
        (b"x", None),
    )
    for name, fields in BAD_FRAMINGS.items():
        yield (
            f"a certified event with {name}",
            _refusal(verify_receipt, _receipt(chain, fields), chain.id),
            "receipt.transaction",
        )


def _epochs():
    chain = Chain()
    old = _receipt(chain)
    for name, validators, retired in (
        ("an upgrade", "first", False),
        ("a change of validators", "second", True),
    ):
        chain.change_epoch(validators, 99)
        new = verify_receipt(_receipt(chain), chain.id)
        yield (
            f"receipts around {name}",
            (verify_receipt(old, chain.id, new.memory).retired, new.retired),
            (retired, False),
        )


def _words():
    with tempfile.NamedTemporaryFile() as file, redirect_stdout(io.StringIO()) as printed:
        Path(file.name).write_bytes(cbor.encode([2]))
        exit_code = run_command(["verify-receipt", file.name, "--genesis", "00" * 32])
    yield (
        "an unknown format is unproven",
        (exit_code, "wire.version: unproven" in printed.getvalue()),
        (6, True),
    )
    yield (
        "a refusal escapes its note",
        str(Refusal("record.field", "ë\x1b\n\u202e")),
        r"record.field: ë\x1b\n\u202e",
    )
