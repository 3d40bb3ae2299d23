"""The consensus messages: certificates, validator sets, decisions and epoch changes.

This module checks their structure. `certificates` verifies their signatures.
"""

import re

from . import hashes
from .keys import SCHEME_HYBRID, check_ed25519_key, check_ml_dsa_key
from .limits import (
    DECISION_BYTES_MAX,
    GOSSIP_BYTES_MAX,
    EPOCH_CHANGE_BYTES_MAX,
    HYBRID_VALIDATORS_MAX,
    KIB,
    NAME_BYTES_MAX,
    NUMBER_MAX,
    QC_BYTES_MAX,
    TC_BYTES_MAX,
    VALIDATORS_MAX,
    VALIDATORS_MIN,
)
from .refusal import ensure
from .schema import HASH, INDEX, NUMBER, U16, U32, Bits, Fixed, ListOf, Maybe, Record, Text, Newtype, Versioned, ascending
from .statements import SIGNATURE, AttestationStatement, SignedTimeout, TimeoutStatement, VoteStatement

# A validator name must be safe to print in tables, metrics and the cosigner lines of checkpoints.
LABEL = re.compile(r"[a-z0-9._-]+\Z")


def following(number: int) -> int:
    """Returns the next view or height, saturating at the largest number."""
    return min(number + 1, NUMBER_MAX)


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


class Qc(Record):
    """Proof that q validators voted for one block in one view; view 0 is an epoch's root, without voters."""

    NAME, BYTES_MAX = "quorum certificate", QC_BYTES_MAX
    FIELDS = {"epoch": NUMBER, "view": NUMBER, "height": NUMBER, "block": HASH, "votes": QuorumSignatures}

    def check_shape(self) -> None:
        self.votes.check_shape()
        bare = self.view > 0 or not self.votes.signers
        ensure(bare, "certificate.signers", "the root of an epoch has no voters")

    def hash(self, chain: bytes) -> bytes:
        """Returns the hash of the certified statement, which does not depend on the voters."""
        return hashes.tagged(hashes.QC, self.statement(chain).encoded())

    def statement(self, chain: bytes) -> VoteStatement:
        """Returns the statement that each voter signed."""
        return VoteStatement(
            chain=chain, epoch=self.epoch, view=self.view, height=self.height, block=self.block
        )


class Claim(Record):
    """One timeout inside a TC."""

    FIELDS = {"author": INDEX, "hqc_view": NUMBER, "hqc_block": HASH, "signature": SIGNATURE}


class Tc(Record):
    """Proof that q validators timed out in one view, with a QC at least as new as any QC they claim."""

    NAME, BYTES_MAX = "timeout certificate", TC_BYTES_MAX
    FIELDS = {"epoch": NUMBER, "view": NUMBER, "claims": ListOf(Claim, VALIDATORS_MAX), "high_qc": Qc}

    def check_shape(self) -> None:
        self.high_qc.check_shape()
        authors = [claim.author for claim in self.claims]
        ensure(ascending(authors), "certificate.signers", "claims are not strictly ascending")
        highest = max((claim.hqc_view for claim in self.claims), default=0)
        ensure(
            highest < self.view, "certificate.claim", "a claimed QC is not older than the timed-out view"
        )
        proven = self.high_qc.epoch == self.epoch and self.high_qc.view >= highest
        ensure(proven, "certificate.claim", "the QC is older than the highest claim")

    def statement(self, chain: bytes, claim: Claim) -> TimeoutStatement:
        """Returns the statement that the author of a claim signed."""
        return TimeoutStatement(
            chain=chain, epoch=self.epoch, view=self.view, hqc_view=claim.hqc_view, hqc_block=claim.hqc_block
        )


class Timeout(Record):
    """A timeout with the certificates that a lagging replica needs to reach its view."""

    NAME, BYTES_MAX = "timeout", GOSSIP_BYTES_MAX
    FIELDS = {"timeout": SignedTimeout, "high_qc": Qc, "entry": Maybe(Tc)}

    def check_shape(self) -> None:
        statement = self.timeout.statement
        statement.check_shape()
        self.high_qc.check_shape()
        proves = self.high_qc.epoch == statement.epoch and self.high_qc.view >= statement.hqc_view
        ensure(proves, "certificate.claim", "the QC beside a timeout is older than its claim")
        if self.entry is None:
            enters = following(self.high_qc.view) >= statement.view
            ensure(enters, "wire.view", "neither a QC nor a TC justifies the view")
            return
        self.entry.check_shape()
        enters = self.entry.epoch == statement.epoch and following(self.entry.view) == statement.view
        ensure(enters, "wire.view", "the timeout's TC is not for the previous view")


class Validator(Record):
    """A validator's name and four public keys."""

    NAME, BYTES_MAX = "validator", 4 * KIB
    FIELDS = {
        "name": Text(NAME_BYTES_MAX),
        "ed25519": HASH,
        "ml_dsa_65": Fixed(1952),
        "ml_dsa_44": Fixed(1312),
        "libp2p": HASH,
    }

    def keys(self):
        """Returns the validator's public keys."""
        return [self.ed25519, self.libp2p, self.ml_dsa_65, self.ml_dsa_44]


class ValidatorSet(Newtype):
    """The validators of one epoch. A validator index is a position in this list."""

    NAME, BYTES_MAX = "validator set", 512 * KIB
    KIND = ListOf(Validator, VALIDATORS_MAX)

    def hash(self) -> bytes:
        """Returns the hash of all names and keys, which decisions contain."""
        return hashes.tagged(hashes.VALIDATOR_SET, self.encoded())

    def all_keys(self):
        """All keys of all members."""
        return [key for one in self.content for key in one.keys()]

    def check(self, scheme: int) -> None:
        """Refuses a set with a wrong size, a duplicate name or key, or a weak key."""
        most = HYBRID_VALIDATORS_MAX if scheme == SCHEME_HYBRID else VALIDATORS_MAX
        fits = VALIDATORS_MIN <= len(self.content) <= most
        ensure(fits, "validator_set.size", f"{len(self.content)} validators, not {VALIDATORS_MIN} to {most}")
        names = [one.name for one in self.content]
        named = all(map(LABEL.match, names)) and len(set(names)) == len(names)
        ensure(
            named, "validator_set.name", "names must be unique and use only a-z, 0-9, `.`, `_` and `-`"
        )
        keys = self.all_keys()
        ensure(len(set(keys)) == len(keys), "key.duplicate", "duplicate key in the validator set")
        for one in self.content:
            check_ed25519_key(one.ed25519)
            check_ed25519_key(one.libp2p)
            check_ml_dsa_key(one.ml_dsa_65)
            check_ml_dsa_key(one.ml_dsa_44)


class LogState(Record):
    """Size and root of a log or of a list."""

    FIELDS = {"size": NUMBER, "root": HASH}


class Outbox(Record):
    """The count and root of a block's outbound records, and the hash of all partition heads after the block."""

    FIELDS = {"count": NUMBER, "root": HASH, "heads_hash": HASH, "previous": HASH}


class Decision(Versioned):
    """The result of executing one decided block."""

    NAME, BYTES_MAX, VERSION = "decision", DECISION_BYTES_MAX, 2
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

    def check_shape(self) -> None:
        ensure(self.version == self.VERSION, "wire.version", f"decision version {self.version}")

    def ends_epoch(self) -> bool:
        """Returns whether the decision names another validator set or protocol version, and thus ends its epoch."""
        return (self.validator_set_hash, self.protocol_version) != (self.next_validator_set_hash, self.next_protocol_version)

    def hash(self) -> bytes:
        """Returns the hash that validators attest and that the history log contains."""
        return hashes.tagged(hashes.DECISION, self.encoded())


class DecisionCertificate(Record):
    """Proof that a block is decided, and that q validators computed the same result."""

    NAME, BYTES_MAX = "decision certificate", QC_BYTES_MAX
    FIELDS = {"epoch": NUMBER, "view": NUMBER, "height": NUMBER, "decision": HASH, "attestations": QuorumSignatures}

    def check_shape(self) -> None:
        self.attestations.check_shape()

    def statement(self, chain: bytes) -> AttestationStatement:
        """Returns the statement that each signer signed."""
        return AttestationStatement(
            chain=chain, epoch=self.epoch, view=self.view, height=self.height, decision=self.decision
        )


class EpochChange(Record):
    """The last decision of an epoch, certified by the old set, and the validators it names."""

    NAME, BYTES_MAX = "epoch change", EPOCH_CHANGE_BYTES_MAX
    FIELDS = {"decision": Decision, "certificate": DecisionCertificate, "next": ValidatorSet}

    def check_shape(self) -> None:
        self.decision.check_shape()
        self.certificate.check_shape()
        ensure(self.decision.ends_epoch(), "epoch_change.decision", "this decision ends no epoch")
        named = self.decision.next_validator_set_hash == self.next.hash()
        ensure(named, "epoch_change.set", "the next set is not the one the decision names")
