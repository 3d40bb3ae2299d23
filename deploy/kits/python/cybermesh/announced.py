"""The values of `control.commits.v1` and `control.epochs.v1`: readable fields beside their proof."""

from .consensus import EpochChange
from .limits import KIB
from .messages import decode_strict
from .protobuf import BYTES, MESSAGE, STRING, UINT32, UINT64, Field, Message, encode
from .refusal import ensure
from .schema import decode_canonical

# The readable fields add at most 16 KiB to a proof.
FIELDS_BYTES_MAX = 16 * KIB

TIMESTAMP = Message("Timestamp", Field(1, "seconds", UINT64), Field(2, "nanos", UINT32))
COMMIT = Message(
    "Commit",
    Field(1, "height", UINT64),
    Field(2, "hash", STRING),
    Field(3, "state_root", STRING),
    Field(4, "tx_count", UINT64),
    Field(5, "time", MESSAGE, TIMESTAMP),
    Field(6, "proof", BYTES),
)
NEW_EPOCH = Message(
    "NewEpoch",
    Field(1, "epoch", UINT64),
    Field(2, "after_height", UINT64),
    Field(3, "protocol", UINT32),
    Field(4, "validators", STRING, repeated=True),
    Field(5, "proof", BYTES),
)


def encode_value(proof) -> bytes:
    """Returns the value of the Kafka record with a commits record or an epoch change."""
    decision = proof.decision
    if isinstance(proof, EpochChange):
        value = NEW_EPOCH.new(epoch=decision.epoch + 1, after_height=decision.height, proof=proof.encoded())
        value.protocol = decision.next_protocol_version
        value.validators = [validator.name for validator in proof.next.content]
        return encode(NEW_EPOCH, value)

    seconds, micros = divmod(decision.time_us, 1_000_000)
    value = COMMIT.new(height=decision.height, tx_count=decision.tx.size, proof=proof.encoded())
    value.hash = decision.hash().hex()
    value.state_root = decision.state_root.hex()
    value.time = TIMESTAMP.new(seconds=seconds, nanos=1000 * micros)
    return encode(COMMIT, value)


def decode_value(kind, value: bytes):
    """Returns the proof in the value of a Kafka record, unless a readable field differs from it."""
    message = NEW_EPOCH if kind is EpochChange else COMMIT
    fields = decode_strict(
        message, value, kind.BYTES_MAX + FIELDS_BYTES_MAX, "wire.too_large", "wire.malformed"
    )
    proof = decode_canonical(kind, fields.proof)
    ensure(encode_value(proof) == value, "record.field", "a readable field differs from the proof")
    return proof
