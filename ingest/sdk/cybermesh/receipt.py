"""Verifies receipts. A receipt (`.cmr`) proves an item's outcome to a verifier that trusts only the genesis hash.

    item, outcome -> tx leaf -> tx root of a decision -> (history root of a newer one) -> certificate
                                                           head -> epoch changes -------------'

If `verify_receipt` accepts a receipt, a quorum of that chain decided the item, unless the result warns of retired
keys. Cheap checks come first: size, encoding, genesis hash, Merkle paths, conflicts with the memory, and
epoch heights. Signatures are verified with each epoch change and at the end.

A refusal has a `receipt.*` code or the code of the invalid part. The verifier checks no rule of admission or
governance, and no protocol version.
"""

from dataclasses import dataclass

from . import cbor, trees
from .consensus import Decision, DecisionCertificate, EpochChange
from .epochs import EpochMemory, KnownEpochs
from .events import ED25519_ALONE, SignedEvent
from .genesis import GenesisHead
from .keys import KeyList
from .limits import EPOCH_CHANGES_MAX, ITEM_BYTES_MAX, PROOF_STEPS_MAX, RECEIPT_BYTES_MAX
from .outcomes import OUTCOMES
from .refusal import Refusal, as_code, ensure
from .schema import HASH, INDEX, NUMBER, U16, Blob, ListOf, Record, Tagged, Versioned, decode_canonical

PATH = ListOf(HASH, PROOF_STEPS_MAX)
CERTIFICATE, HISTORY = 1, 2
EVENT = 1
KINDS = {EVENT: "event", 2: "governance", 3: "evidence", 4: "report", 5: "redrive"}


class TxLeaf(Record):
    """A leaf of a block's transaction tree: one signed event or another item, with its outcome."""

    NAME, BYTES_MAX = "tx leaf", ITEM_BYTES_MAX + 64
    FIELDS = {
        "index": NUMBER,
        "author": INDEX,
        "outcome": U16,
        "item": Tagged(dict.fromkeys(KINDS, Blob(ITEM_BYTES_MAX))),
    }


class HistoryProof(Record):
    """A decision proven by a newer, certified one."""

    FIELDS = {"decision": Decision, "certificate": DecisionCertificate, "path": PATH}


DECISION_PROOF = Tagged({CERTIFICATE: DecisionCertificate, HISTORY: HistoryProof})


def check_decision_proof(decision_proof) -> None:
    """Refuses a malformed decision proof."""
    kind, decision_proof = decision_proof
    if kind == HISTORY:
        decision_proof = decision_proof.certificate
    decision_proof.check_shape()


class Receipt(Versioned):
    """A receipt file. The decision is proven by its own certificate (1) or through a newer decision (2)."""

    NAME, BYTES_MAX = "receipt", RECEIPT_BYTES_MAX
    FIELDS = {
        "version": U16,
        "head": GenesisHead,
        "epoch_changes": ListOf(EpochChange, EPOCH_CHANGES_MAX),
        "leaf": TxLeaf,
        "path": PATH,
        "decision": Decision,
        "decision_proof": DECISION_PROOF,
    }

    def check_shape(self) -> None:
        for epoch_change in self.epoch_changes:
            epoch_change.check_shape()
        check_decision_proof(self.decision_proof)


@dataclass(frozen=True)
class VerifiedReceipt:
    """The facts that a valid receipt proves.

    `item` is the id of an event, and empty for other kinds. `content` has the bytes of the signed event or other item.
    An `outcome` that the kit does not know is a decimal number, and never means that the item was applied.

    `producer` is the result of the optional check of the producer's signatures, on which the proof does not depend.
    The value "other keys" means that the given keys do not belong to the event's producer. If `payload_left_out`
    is true, the receipt proves only the hash of the event's payload.
    """

    retired: bool
    kind: str
    item: bytes
    content: bytes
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
    first = receipt.head.committee(chain)
    signed = as_code("receipt.transaction", _prove_leaf, receipt)

    leaf, decision = receipt.leaf, receipt.decision
    certified = _certified(decision, receipt.decision_proof, chain)
    known = KnownEpochs(first, receipt.epoch_changes, memory)
    top = _prove(decision, certified, known)

    kind, content = leaf.item
    return VerifiedReceipt(
        item=signed.event.id if signed else b"",
        content=content,
        producer=_check_producer(signed, producer),
        payload_left_out=signed is not None and signed.is_payload_left_out(),
        retired=known.rests_on_retired_keys(top),
        kind=KINDS[kind],
        outcome=OUTCOMES.get(leaf.outcome, str(leaf.outcome)),
        height=decision.height,
        index=leaf.index,
        time_us=decision.time_us,
        epoch=decision.epoch,
        certified_height=top.height,
        certified_epoch=top.epoch,
        memory=known.memory(chain),
    )


def _prove_leaf(receipt: Receipt) -> SignedEvent | None:
    """Verifies that the decision contains the leaf, and returns the leaf's event if it has one."""
    leaf, tx = receipt.leaf, receipt.decision.tx
    kind, covered = leaf.item
    signed = None
    if kind == EVENT:
        signed = SignedEvent.read(covered)
        covered = [signed.event.id, signed.nonce, signed.seal.hash()]

    leaf_hash = trees.leaf_hash(cbor.encode([leaf.index, leaf.author, leaf.outcome, [kind, covered]]))
    trees.verify_inclusion(leaf_hash, leaf.index, tx.size, receipt.path, tx.root)
    return signed


def prove(decision: Decision, decision_proof, chain: bytes, known: KnownEpochs) -> Decision:
    """Verifies a decision, and returns the certified decision that proves it."""
    return _prove(decision, _certified(decision, decision_proof, chain), known)


def _prove(decision: Decision, certified, known: KnownEpochs) -> Decision:
    top, certificate = certified
    for one in (decision, top):
        known.check_within(one)
    known.committee(top.epoch).check_decision(certificate, top)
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


def _certified(decision: Decision, tagged_proof, chain: bytes):
    """The decision that has to be certified, and its certificate."""
    kind, decision_proof = tagged_proof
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
