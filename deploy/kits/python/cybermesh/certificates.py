"""Verifies validators' statements and certificates against one committee.

`check` takes a well-formed message and makes two passes. The first pass checks chain, epoch, signers and lengths in
all nested certificates. The second pass verifies the signatures. A certificate has exactly q signers, so its cost is
known in advance.

The refusal codes are `chain.other`, `epoch.other`, `protocol.too_new`, `validator.unknown`, `certificate.*`,
`signature.length`, `signature.invalid`, `decision.*`, `epoch_change.*`, `validator_set.*` and `key.*`.
"""

from . import ed25519, mldsa
from .consensus import (
    Decision,
    DecisionCertificate,
    EpochChange,
    Qc,
    QuorumSignatures,
    Tc,
    ValidatorSet,
    Timeout,
    following,
    quorum,
)
from .keys import ML_DSA_65, SCHEME_BYTES, SCHEME_HYBRID
from .payload import Batch, Proposal
from .peers import RecoveryReport, Evidence, OwnStatements
from .refusal import check_not_too_new, ensure
from .statements import Signed


class Committee:
    """The validators of one epoch of a chain, with their signature scheme and the epoch's root block and protocol version."""

    def __init__(
        self,
        chain: bytes,
        epoch: int,
        scheme: int,
        validators: ValidatorSet,
        root_height: int,
        root_block: bytes,
        protocol: int,
    ):
        self.chain, self.epoch, self.scheme = chain, epoch, scheme
        self.validators, self.protocol = validators, protocol
        self.root_height, self.root_block = root_height, root_block

    def quorum(self) -> int:
        """The number of signatures of a certificate."""
        return quorum(len(self.validators.content))

    def validator(self, index: int):
        """Returns the validator at an index, or refuses an unknown index."""
        ensure(index < len(self.validators.content), "validator.unknown", f"no validator {index}")
        return self.validators.content[index]

    def check_epoch(self, epoch: int) -> None:
        """Refuses a message of another epoch, and every message of an epoch that is too new."""
        ensure(epoch == self.epoch, "epoch.other", f"expected epoch {self.epoch}, got {epoch}")
        check_not_too_new(self.protocol)

    def check_chain_and_epoch(self, chain: bytes, epoch: int) -> None:
        """Refuses a message of another chain or epoch before any key is looked up."""
        ensure(chain == self.chain, "chain.other", "the message is for another chain")
        self.check_epoch(epoch)

    def check_signers(self, signers) -> None:
        """Refuses unknown signers, and any number of signers other than q."""
        for signer in signers:
            self.validator(signer)
        count, expected = len(signers), self.quorum()
        ensure(count == expected, "certificate.quorum", f"{count} signers, the quorum is {expected}")

    def check_length(self, signature: bytes) -> None:
        """Refuses a signature whose length does not match the scheme."""
        expected = SCHEME_BYTES[self.scheme]
        ensure(len(signature) == expected, "signature.length", f"{len(signature)} bytes, not {expected}")

    def check_signature(self, index: int, signature: bytes, message: bytes) -> None:
        """Verifies a validator's signature with each algorithm of the scheme."""
        one = self.validator(index)
        self.check_length(signature)
        first, second = signature[:64], signature[64:]
        valid = ed25519.is_valid_strict(one.ed25519, message, first)
        ensure(valid, "signature.invalid", f"invalid Ed25519 signature of {one.name}")
        if self.scheme == SCHEME_HYBRID:
            valid = mldsa.is_valid(ML_DSA_65, one.ml_dsa_65, message, second)
            ensure(valid, "signature.invalid", f"invalid ML-DSA-65 signature of {one.name}")


def check(message, committee: Committee) -> None:
    """Verifies a message's signers and signatures, and the bindings between its parts."""
    _form(message, committee)
    _rule(SIGNATURES, message)(message, committee)


def check_decision(certificate: DecisionCertificate, decision: Decision, committee: Committee) -> None:
    """Checks that this certificate certifies this decision."""
    committee.check_chain_and_epoch(decision.chain, decision.epoch)
    statement = (certificate.epoch, certificate.view, certificate.height, certificate.decision)
    same = statement == (decision.epoch, decision.view, decision.height, decision.hash())
    ensure(same, "certificate.decision", "the certificate is of another decision")
    named = decision.validator_set_hash == committee.validators.hash()
    ensure(named, "decision.validator_set", "the decision names another validator set")
    ensure(decision.protocol_version == committee.protocol, "decision.protocol", "the decision names another protocol version")
    check(certificate, committee)


def follow(epoch_change: EpochChange, old: Committee) -> Committee:
    """Checks an epoch change with the keys of the epoch that ends, and returns the committee of the next one."""
    check(epoch_change, old)
    last = epoch_change.decision
    return Committee(
        old.chain, following(old.epoch), old.scheme, epoch_change.next, last.height, last.block, last.next_protocol_version
    )


def _rule(rules: dict, message):
    return next(rule for kind, rule in rules.items() if isinstance(message, kind))


def _form(message, committee: Committee) -> None:
    _rule(FORMS, message)(message, committee)


def _signed_form(signed: Signed, committee: Committee) -> None:
    committee.check_chain_and_epoch(signed.statement.chain, signed.statement.epoch)
    committee.validator(signed.author)
    committee.check_length(signed.signature)


def _quorum_form(votes: QuorumSignatures, committee: Committee) -> None:
    votes.check_shape()
    committee.check_signers(votes.signers)
    for signature in votes.signatures:
        committee.check_length(signature)


def _qc_form(qc: Qc, committee: Committee) -> None:
    committee.check_epoch(qc.epoch)
    if qc.view > 0:
        _quorum_form(qc.votes, committee)
    else:
        root = (committee.root_height, committee.root_block)
        ensure((qc.height, qc.block) == root, "certificate.root", "a QC of view 0 must name the epoch's root")


def _tc_form(tc: Tc, committee: Committee) -> None:
    committee.check_epoch(tc.epoch)
    committee.check_signers(sorted({claim.author for claim in tc.claims}))
    for claim in tc.claims:
        committee.check_length(claim.signature)
    _form(tc.high_qc, committee)


def _decision_certificate_form(certificate: DecisionCertificate, committee: Committee) -> None:
    committee.check_epoch(certificate.epoch)
    _quorum_form(certificate.attestations, committee)


def _epoch_change_form(epoch_change: EpochChange, committee: Committee) -> None:
    committee.check_chain_and_epoch(epoch_change.decision.chain, epoch_change.decision.epoch)
    above = epoch_change.decision.height > committee.root_height
    ensure(above, "epoch_change.decision", "an epoch that ends before it begins")
    _form(epoch_change.certificate, committee)


def _signature(signed: Signed, committee: Committee) -> None:
    committee.check_signature(signed.author, signed.signature, signed.statement.signing_bytes())


def _quorum_signatures(votes: QuorumSignatures, message: bytes, committee: Committee) -> None:
    for signer, signature in zip(votes.signers, votes.signatures):
        committee.check_signature(signer, signature, message)


def _qc_signatures(qc: Qc, committee: Committee) -> None:
    if qc.view > 0:
        _quorum_signatures(qc.votes, qc.statement(committee.chain).signing_bytes(), committee)


def _tc_signatures(tc: Tc, committee: Committee) -> None:
    for claim in tc.claims:
        message = tc.statement(committee.chain, claim).signing_bytes()
        committee.check_signature(claim.author, claim.signature, message)
    check(tc.high_qc, committee)


def _attestations(certificate: DecisionCertificate, committee: Committee) -> None:
    message = certificate.statement(committee.chain).signing_bytes()
    _quorum_signatures(certificate.attestations, message, committee)


def _epoch_change_signatures(epoch_change: EpochChange, committee: Committee) -> None:
    check_decision(epoch_change.certificate, epoch_change.decision, committee)
    # The verifier refuses an unsafe set even if a quorum has certified it.
    epoch_change.next.check(committee.scheme)


def _parts(message):
    """The parts of a message that carry signatures of their own, in the order of checks."""
    match message:
        case Timeout():
            parts = (message.timeout, message.high_qc, message.entry)
        case Proposal():
            parts = (message.signed(), message.qc, message.tc)
        case RecoveryReport():
            parts = (message.report, message.entry_certificate(), message.high_qc)
        case OwnStatements():
            parts = [getattr(message, name) for name in message.FIELDS]
        case Evidence():
            parts = (message.content[1].first, message.content[1].second)
        case Batch():
            parts = (message.signed(),)
    return [part for part in parts if part is not None]


def _each(rule):
    def apply(message, committee: Committee) -> None:
        for part in _parts(message):
            rule(part, committee)

    return apply


COMPOUND = (Timeout, Proposal, RecoveryReport, Evidence, Batch)
FORMS = {
    Signed: _signed_form,
    Qc: _qc_form,
    Tc: _tc_form,
    DecisionCertificate: _decision_certificate_form,
    EpochChange: _epoch_change_form,
    COMPOUND: _each(_form),
    # The parts of this message are independent, so each part is fully checked before the next.
    OwnStatements: lambda _message, _committee: None,
}
SIGNATURES = {
    Signed: _signature,
    Qc: _qc_signatures,
    Tc: _tc_signatures,
    DecisionCertificate: _attestations,
    EpochChange: _epoch_change_signatures,
    COMPOUND: _each(check),
    OwnStatements: _each(check),
}
