"""Verifies the certificates of decisions, and follows epoch changes.

A certificate has exactly q signers, so its cost is known in advance. The signatures are verified last. The verifier
judges neither the protocol version nor the validators that a quorum has named.

The refusal codes are `chain.other`, `epoch.other`, `validator.unknown`, `certificate.*`, `signature.*`, `decision.*`
and `epoch_change.decision`.
"""

from dataclasses import dataclass

from . import ed25519, mldsa
from .consensus import Decision, DecisionCertificate, EpochChange, Validator, ValidatorSet, quorum
from .keys import ML_DSA_65, SCHEME_BYTES, SCHEME_HYBRID
from .refusal import ensure


@dataclass(frozen=True)
class Committee:
    """The validators of one epoch of a chain. The epoch begins after `root_height`."""

    chain: bytes
    epoch: int
    scheme: int
    validators: ValidatorSet
    root_height: int
    protocol: int

    def validator(self, index: int) -> Validator:
        """Returns the validator at an index, or refuses an unknown index."""
        ensure(index < len(self.validators.content), "validator.unknown", f"no validator {index}")
        return self.validators.content[index]

    def follow(self, epoch_change: EpochChange) -> "Committee":
        """Verifies the epoch change that ends this epoch, and returns the next committee."""
        last = epoch_change.decision
        ensure(last.chain == self.chain, "chain.other", "the epoch change is of another chain")
        self._check_epoch(last.epoch)
        ensure(last.height > self.root_height, "epoch_change.decision", "an epoch that ends before it begins")
        self.check_decision(epoch_change.certificate, last)
        return Committee(
            self.chain,
            self.epoch + 1,
            self.scheme,
            epoch_change.next,
            last.height,
            last.next_protocol_version,
        )

    def check_decision(self, certificate: DecisionCertificate, decision: Decision) -> None:
        """Verifies that a certificate certifies a decision, whose chain the caller has compared."""
        statement = (certificate.epoch, certificate.view, certificate.height, certificate.decision)
        same = statement == (decision.epoch, decision.view, decision.height, decision.hash())
        ensure(same, "certificate.decision", "the certificate is of another decision")
        named = decision.validator_set_hash == self.validators.hash()
        ensure(named, "decision.validator_set", "the decision names another validator set")
        ensure(
            decision.protocol_version == self.protocol,
            "decision.protocol",
            "the decision names another protocol version",
        )
        self.check_certificate(certificate)

    def check_certificate(self, certificate: DecisionCertificate) -> None:
        """Verifies that a quorum has signed a decoded certificate."""
        self._check_epoch(certificate.epoch)
        signers = [self.validator(index) for index in certificate.attestations.signers]
        expected = quorum(len(self.validators.content))
        ensure(
            len(signers) == expected,
            "certificate.quorum",
            f"{len(signers)} signers, the quorum is {expected}",
        )

        signatures, length = certificate.attestations.signatures, SCHEME_BYTES[self.scheme]
        for signature in signatures:
            ensure(len(signature) == length, "signature.length", f"{len(signature)} bytes, not {length}")

        message = certificate.signing_bytes(self.chain)
        for signer, signature in zip(signers, signatures, strict=True):
            self._check_signature(signer, signature, message)

    def _check_epoch(self, epoch: int) -> None:
        ensure(epoch == self.epoch, "epoch.other", f"expected epoch {self.epoch}, got {epoch}")

    def _check_signature(self, signer: Validator, signature: bytes, message: bytes) -> None:
        valid = ed25519.is_valid_strict(signer.ed25519, message, signature[:64])
        ensure(valid, "signature.invalid", f"invalid Ed25519 signature of {signer.name}")
        if self.scheme == SCHEME_HYBRID:
            valid = mldsa.is_valid(ML_DSA_65, signer.ml_dsa_65, message, signature[64:])
            ensure(valid, "signature.invalid", f"invalid ML-DSA-65 signature of {signer.name}")
