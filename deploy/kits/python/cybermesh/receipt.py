"""Verifies receipts. A receipt (`.cmr`) proves an item's outcome to a verifier that trusts only the genesis hash.

    item, outcome -> tx leaf -> tx root of a decision -> (history root of a newer one) -> certificate
                                                        genesis -> epoch changes -------------'

If `verify_receipt` accepts a receipt, a quorum of that chain decided the item, unless the result warns of retired
keys. Cheap checks come first: size, encoding, genesis hash, outcome, Merkle paths, conflicts with the memory, and
epoch heights. Signatures are verified with each epoch change and at the end.

A refusal has a `receipt.*` code or the code of the invalid part. `protocol.too_new` says only that the kit cannot tell.
"""

from dataclasses import dataclass

from . import trees
from .certificates import check_decision
from .consensus import Decision, DecisionCertificate, EpochChange
from .epochs import EpochMemory, KnownEpochs
from .events import ED25519_ALONE, SignedEvent
from .genesis import open_genesis
from .items import identity
from .keys import KeyList
from .limits import GENESIS_BYTES_MAX, EPOCH_CHANGES_MAX, PROOF_STEPS_MAX, RECEIPT_BYTES_MAX
from .outcomes import OUTCOMES
from .payload import EVENT, KINDS, TxLeaf
from .refusal import Refusal, check_not_too_new, ensure
from .schema import HASH, U16, Blob, ListOf, Record, Tagged, Versioned, decode_canonical
from .trees import as_code

PATH = ListOf(HASH, PROOF_STEPS_MAX)
CERTIFICATE, HISTORY = 1, 2


class HistoryProof(Record):
    """A decision proven by a newer, certified one."""

    FIELDS = {"decision": Decision, "certificate": DecisionCertificate, "path": PATH}


DECISION_PROOF = Tagged({CERTIFICATE: DecisionCertificate, HISTORY: HistoryProof})


def check_decision_proof(decision_proof) -> None:
    """Refuses a malformed decision proof."""
    kind, decision_proof = decision_proof
    if kind == HISTORY:
        decision_proof.decision.check_shape()
        decision_proof = decision_proof.certificate
    decision_proof.check_shape()


class Receipt(Versioned):
    """A receipt file. The decision is proven by its own certificate (1) or through a newer decision (2)."""

    NAME, BYTES_MAX, VERSION = "receipt", RECEIPT_BYTES_MAX, 1
    FIELDS = {
        "version": U16,
        "genesis": Blob(GENESIS_BYTES_MAX),
        "epoch_changes": ListOf(EpochChange, EPOCH_CHANGES_MAX),
        "leaf": TxLeaf,
        "path": PATH,
        "decision": Decision,
        "decision_proof": DECISION_PROOF,
    }

    def check_shape(self) -> None:
        ensure(self.version == self.VERSION, "wire.version", f"receipt version {self.version}")
        for epoch_change in self.epoch_changes:
            epoch_change.check_shape()
        self.decision.check_shape()
        check_decision_proof(self.decision_proof)


@dataclass(frozen=True)
class VerifiedReceipt:
    """The facts that a valid receipt proves.

    `producer` is the result of the optional check of the producer's signatures, on which the proof does not depend.
    The value "other keys" means that the given keys do not belong to the event's producer. If `payload_left_out`
    is true, the receipt proves only the hash of the event's payload.
    """

    retired: bool
    kind: str
    item: bytes
    outcome: str
    height: int
    index: int
    time_us: int
    epoch: int
    certified_height: int
    certified_epoch: int
    producer: str
    payload_left_out: bool
    memory: EpochMemory

    def assurance(self) -> str:
        """Returns the level of assurance as text."""
        return "rests on retired keys" if self.retired else "verified"


def verify_receipt(
    data: bytes, chain: bytes, memory: EpochMemory | None = None, producer: KeyList | None = None
) -> VerifiedReceipt:
    """Verifies a receipt. `memory` and `producer` are optional."""
    ensure(memory is None or memory.chain == chain, "receipt.memory", "the memory is of another chain")
    receipt = decode_canonical(Receipt, data)
    genesis = open_genesis(receipt.genesis, chain)
    leaf, decision = receipt.leaf, receipt.decision
    try:
        ensure(leaf.outcome in OUTCOMES, "receipt.outcome", f"outcome number {leaf.outcome}")
        tx = decision.tx
        as_code("receipt.transaction", trees.verify_inclusion, leaf.hash(), leaf.index, tx.size, receipt.path, tx.root)
    except Refusal:
        # A newer version may have outcomes and events that the kit cannot read.
        check_not_too_new(decision.protocol_version)
        raise
    certified = _certified(receipt, chain)
    known = KnownEpochs(genesis, receipt.epoch_changes, memory)
    top = _prove(decision, certified, known)
    signed = SignedEvent.decode(leaf.item.received(), in_leaf=True) if leaf.item.kind() == EVENT else None
    return VerifiedReceipt(
        item=identity(leaf.item),
        producer=_check_producer(signed, producer),
        payload_left_out=signed is not None and signed.is_payload_left_out(),
        retired=known.has_ended(top.epoch),
        kind=KINDS[leaf.item.kind()],
        outcome=OUTCOMES[leaf.outcome],
        height=decision.height,
        index=leaf.index,
        time_us=decision.time_us,
        epoch=decision.epoch,
        certified_height=top.height,
        certified_epoch=top.epoch,
        memory=known.memory(chain),
    )


def prove(message, chain: bytes, known: KnownEpochs) -> Decision:
    """Verifies the decision of a receipt or commits record.

    The function returns the certified decision that proves it.
    """
    return _prove(message.decision, _certified(message, chain), known)


def _prove(decision: Decision, certified, known: KnownEpochs) -> Decision:
    top, certificate = certified
    for one in (decision, top):
        known.check_within(one)
    check_decision(certificate, top, known.committee(top.epoch))
    # Both decisions are now proven. A decision that ends its epoch counts even without its epoch change.
    ends = list(known.ends)
    for one in (decision, top):
        known.learn(one)
    try:
        for one in (decision, top):
            known.check_within(one)
    except Refusal:
        known.ends = ends
        raise
    return top


def _certified(receipt, chain: bytes):
    """The decision that has to be certified, and its certificate."""
    decision, (kind, decision_proof) = receipt.decision, receipt.decision_proof
    ensure(decision.chain == chain, "chain.other", "the decision is of another chain")
    if kind == CERTIFICATE:
        return decision, decision_proof
    top = decision_proof.decision
    ensure(top.chain == chain, "chain.other", "the newer decision is of another chain")
    # The history contains all lower decisions, indexed by height.
    as_code(
        "receipt.history",
        trees.verify_inclusion,
        trees.leaf_hash(decision.hash()),
        decision.height,
        top.height,
        decision_proof.path,
        top.history_root,
    )
    return top, decision_proof.certificate


def _check_producer(signed: SignedEvent | None, producer: KeyList | None) -> str:
    """Verifies the producer's signatures if its keys are given, and returns the result as text."""
    if producer is None or signed is None:
        return "not checked"
    if signed.event.producer != producer.kid():
        return "other keys"
    # The registry may have required only Ed25519. Every signature that is present must be valid.
    signed.seal.verify(producer, ED25519_ALONE)
    return "holds"
