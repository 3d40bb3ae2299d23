"""The values of `control.commits.v1` and `control.epochs.v1`: readable fields beside their proof."""

from . import messages
from .consensus import EpochChange
from .limits import KIB
from .refusal import ensure
from .schema import decode_canonical

# The readable fields add at most 16 KiB to a proof.
FIELDS_BYTES_MAX = 16 * KIB


def encode_value(proof) -> bytes:
    """Returns the value of the Kafka record with a commits record or an epoch change."""
    decision = proof.decision
    if isinstance(proof, EpochChange):
        return messages.NewEpoch(
            epoch=decision.epoch + 1,
            after_height=decision.height,
            protocol=decision.next_protocol_version,
            validators=[validator.name for validator in proof.next.content],
            proof=proof.encoded(),
        ).SerializeToString()

    seconds, micros = divmod(decision.time_us, 1_000_000)
    return messages.Commit(
        height=decision.height,
        hash=decision.hash().hex(),
        state_root=decision.state_root.hex(),
        tx_count=decision.tx.size,
        time={"seconds": seconds, "nanos": 1000 * micros},
        proof=proof.encoded(),
    ).SerializeToString()


def decode_value(kind, value: bytes):
    """Returns the proof in the value of a Kafka record, unless a readable field differs from it."""
    message = messages.NewEpoch if kind is EpochChange else messages.Commit
    fields = messages.decode_strict(
        message, value, kind.BYTES_MAX + FIELDS_BYTES_MAX, "wire.too_large", "wire.malformed"
    )
    proof = decode_canonical(kind, fields.proof)
    ensure(encode_value(proof) == value, "record.field", "a readable field differs from the proof")
    return proof
