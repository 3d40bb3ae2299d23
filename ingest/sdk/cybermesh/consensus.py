"""The messages of every proof: validator sets, decisions, their certificates and epoch changes.

This module checks their structure. `certificates` verifies their signatures.
"""

from . import cbor, hashes
from .keys import SCHEME_BYTES
from .limits import (
    DECISION_BYTES_MAX,
    EPOCH_CHANGE_BYTES_MAX,
    KIB,
    NAME_BYTES_MAX,
    QC_BYTES_MAX,
    VALIDATORS_MAX,
)
from .refusal import ensure
from .schema import HASH, NUMBER, U16, U32, Bits, Blob, Fixed, ListOf, Newtype, Record, Text, Versioned

# A validator's signature is Ed25519, followed by ML-DSA-65 on a hybrid chain.
SIGNATURE = Blob(max(SCHEME_BYTES.values()))


def quorum(n: int) -> int:
    """Returns the quorum size for n validators: more than (n + f) / 2."""
    faults = max(n - 1, 0) // 3
    return (n + faults) // 2 + 1


class QuorumSignatures(Record):
    """A set of signers with their signatures, in signer order."""

    FIELDS = {"signers": Bits(), "signatures": ListOf(SIGNATURE, VALIDATORS_MAX)}

    def check_shape(self) -> None:
        same = len(self.signers) == len(self.signatures)
        ensure(same, "certificate.signers", "signers and signatures differ in number")


class Validator(Record):
    """A validator's name and three public keys."""

    NAME, BYTES_MAX = "validator", 4 * KIB
    FIELDS = {
        "name": Text(NAME_BYTES_MAX),
        "ed25519": HASH,
        "ml_dsa_65": Fixed(1952),
        "libp2p": HASH,
    }


class ValidatorSet(Newtype):
    """The validators of one epoch. A validator index is a position in this list."""

    NAME, BYTES_MAX = "validator set", 512 * KIB
    KIND = ListOf(Validator, VALIDATORS_MAX)

    def hash(self) -> bytes:
        """Returns the hash of all names and keys, which decisions contain."""
        return hashes.tagged(hashes.VALIDATOR_SET, self.encoded())


class LogState(Record):
    """Size and root of a log or of a list."""

    FIELDS = {"size": NUMBER, "root": HASH}


class Outbox(Record):
    """The count and root of a block's outbound records, and the hash of all partition heads after the block."""

    FIELDS = {"count": NUMBER, "root": HASH, "heads_hash": HASH, "previous": HASH}


class Decision(Versioned):
    """The result of executing one decided block."""

    NAME, BYTES_MAX = "decision", DECISION_BYTES_MAX
    FIELDS = {
        "version": U16,
        "chain": HASH,
        "epoch": NUMBER,
        "view": NUMBER,
        "height": NUMBER,
        "block": HASH,
        "time_us": NUMBER,
        "previous": HASH,
        "history_root": HASH,
        "tx": LogState,
        "state_root": HASH,
        "audit_log": LogState,
        "outbox": Outbox,
        "validator_set_hash": HASH,
        "next_validator_set_hash": HASH,
        "protocol_version": U32,
        "next_protocol_version": U32,
    }

    def ends_epoch(self) -> bool:
        """Returns whether the decision names another validator set or protocol version, and thus ends its epoch."""
        return (self.validator_set_hash, self.protocol_version) != (
            self.next_validator_set_hash,
            self.next_protocol_version,
        )

    def hash(self) -> bytes:
        """Returns the hash that validators attest and that the history log contains."""
        return hashes.tagged(hashes.DECISION, self.encoded())


class DecisionCertificate(Record):
    """Proof that a block is decided, and that q validators computed the same result."""

    NAME, BYTES_MAX = "decision certificate", QC_BYTES_MAX
    FIELDS = {
        "epoch": NUMBER,
        "view": NUMBER,
        "height": NUMBER,
        "decision": HASH,
        "attestations": QuorumSignatures,
    }

    def check_shape(self) -> None:
        self.attestations.check_shape()

    def signing_bytes(self, chain: bytes) -> bytes:
        """Returns the bytes that each signer signed."""
        return hashes.pae(
            hashes.ATTESTATION, cbor.encode([chain, self.epoch, self.view, self.height, self.decision])
        )


class EpochChange(Record):
    """The last decision of an epoch, certified by the old set, and the validators it names."""

    NAME, BYTES_MAX = "epoch change", EPOCH_CHANGE_BYTES_MAX
    FIELDS = {"decision": Decision, "certificate": DecisionCertificate, "next": ValidatorSet}

    def check_shape(self) -> None:
        self.certificate.check_shape()
        ensure(self.decision.ends_epoch(), "epoch_change.decision", "this decision ends no epoch")
        named = self.decision.next_validator_set_hash == self.next.hash()
        ensure(named, "epoch_change.set", "the next set is not the one the decision names")
