"""Blocks and batches: headers, items as they were received, proposals, and the trees over them."""

from . import cbor, hashes, trees
from .bundle import Bundle
from .consensus import Qc, Tc, following
from .events import SignedEvent
from .limits import BATCH_BYTES_MAX, BATCH_TRANSACTIONS_MAX, BLOCK_BATCHES_MAX, GOSSIP_BYTES_MAX, ITEM_BYTES_MAX, KIB
from .refusal import Refusal, ensure
from .schema import HASH, INDEX, NUMBER, U16, Bits, Blob, ListOf, Maybe, Record, Tagged, Newtype
from .statements import SIGNATURE, BatchHeader, ProposalStatement, SignedBatchHeader, SignedProposal

EVENT, GOVERNANCE, EVIDENCE, REPORT, REDRIVE = 1, 2, 3, 4, 5
KINDS = {EVENT: "event", GOVERNANCE: "governance", EVIDENCE: "evidence", REPORT: "report", REDRIVE: "redrive"}
# The tag with which trees cover an event item that does not decode.
UNDECODABLE = 0


class Item(Newtype):
    """One item as it was received. An event item is a bundle in a batch, and one signed event in a transaction leaf."""

    NAME, BYTES_MAX = "batch item", ITEM_BYTES_MAX + 16
    KIND = Tagged({kind: Blob(ITEM_BYTES_MAX) for kind in KINDS})

    def kind(self) -> int:
        """Returns the item's kind."""
        return self.content[0]

    def received(self) -> bytes:
        """Returns the item's bytes as received."""
        return self.content[1]

    def in_batch(self) -> tuple[int, bytes]:
        """Returns the number of the item's transactions, and the data of its leaf in the tree of a batch."""
        if self.kind() != EVENT:
            return 1, self.encoded()
        try:
            seal = Bundle.decode(self.received()).seal
        except Refusal:
            return 1, cbor.encode([UNDECODABLE, self.received()])
        return seal.count, cbor.encode([EVENT, seal.hash()])


class TxLeaf(Record):
    """A leaf of a block's transaction tree: one event of a bundle or another item, with its outcome."""

    NAME, BYTES_MAX = "tx leaf", ITEM_BYTES_MAX + 64
    FIELDS = {"index": NUMBER, "author": INDEX, "outcome": U16, "item": Item}

    def hash(self) -> bytes:
        """Returns the leaf's hash. The id, the nonce and the seal's hash stand for the bytes of an event."""
        tag, covered = self.item.content
        if tag == EVENT:
            try:
                signed = SignedEvent.decode(covered, in_leaf=True)
                covered = [signed.id(), signed.nonce, signed.seal.hash()]
            except Refusal:
                tag = UNDECODABLE
        return trees.leaf_hash(cbor.encode([self.index, self.author, self.outcome, [tag, covered]]))


class Batch(Record):
    """Items under a signed header. Every replica checks the items themselves against the key registry."""

    NAME = "batch"
    BYTES_MAX = BATCH_BYTES_MAX + 8 * BATCH_TRANSACTIONS_MAX + 8 * KIB
    FIELDS = {"header": BatchHeader, "signature": SIGNATURE, "items": ListOf(Item, BATCH_TRANSACTIONS_MAX)}

    def check_shape(self) -> None:
        header, items = self.header, self.items
        fits = header.bytes <= BATCH_BYTES_MAX and header.count <= BATCH_TRANSACTIONS_MAX
        ensure(fits, "batch.items", "the items exceed the limits of a batch")
        ensure(bool(items), "batch.items", "a batch without items")
        leaves = [item.in_batch() for item in items]
        sized = sum(len(item.received()) for item in items) == header.bytes
        counted = sum(count for count, _ in leaves) == header.count
        ensure(sized and counted, "batch.items", "the number of transactions or bytes does not match the header")
        same = trees.root(data for _, data in leaves) == header.root
        ensure(same, "batch.items", "the header has another root")

    def signed(self) -> SignedBatchHeader:
        """The signed header alone."""
        return SignedBatchHeader(statement=self.header, author=self.header.author, signature=self.signature)


class BatchRef(Record):
    """A block's reference to a batch."""

    FIELDS = {"id": HASH, "author": INDEX, "batch_seq": NUMBER}


class Header(Record):
    """A block header. No field depends on the execution of this block."""

    NAME, BYTES_MAX, VERSION = "header", 512, 1
    FIELDS = {
        "version": U16,
        "chain": HASH,
        "epoch": NUMBER,
        "height": NUMBER,
        "view": NUMBER,
        "parent": HASH,
        "qc_hash": HASH,
        "proposer": INDEX,
        "time_us": NUMBER,
        "payload_root": HASH,
        "batch_count": NUMBER,
        "anchor_height": NUMBER,
        "anchor_hash": HASH,
        "left_out": Bits(),
    }

    def check_shape(self) -> None:
        ensure(self.version == self.VERSION, "wire.version", f"header version {self.version}")

    def id(self) -> bytes:
        """Returns the block id."""
        return hashes.tagged(hashes.BLOCK, self.encoded())

    def check_block(self, qc: Qc, batches) -> None:
        """Refuses a QC that does not certify the parent, batches that mismatch the header, and duplicate batches."""
        ensure(self.view > 0, "wire.view", "view 0 has no leader")
        parent = (qc.epoch, qc.block, following(qc.height), qc.hash(self.chain))
        certified = parent == (self.epoch, self.parent, self.height, self.qc_hash) and qc.view < self.view
        ensure(certified, "proposal.parent", "the QC does not certify the parent")
        root = trees.root(one.encoded() for one in batches)
        same = len(batches) == self.batch_count and root == self.payload_root
        ensure(same, "proposal.payload", "the batches do not match the header")
        once = len({one.id for one in batches}) == len(batches)
        ensure(once, "proposal.payload", "duplicate batch in the block")


class Proposal(Record):
    """A leader's block with the certificates that justify it."""

    NAME, BYTES_MAX = "proposal", GOSSIP_BYTES_MAX
    FIELDS = {
        "header": Header,
        "qc": Qc,
        "tc": Maybe(Tc),
        "batches": ListOf(BatchRef, BLOCK_BATCHES_MAX),
        "signature": SIGNATURE,
    }

    def check_shape(self) -> None:
        self.header.check_shape()
        self.qc.check_shape()
        if self.tc is not None:
            self.tc.check_shape()
        self.header.check_block(self.qc, self.batches)
        self._check_entry()

    def _check_entry(self) -> None:
        # A TC goes with a proposal exactly when the QC is not of the view before.
        view, enters = self.header.view, following(self.qc.view) == self.header.view
        if self.tc is not None:
            last = self.tc.epoch == self.header.epoch and following(self.tc.view) == view
            enters = last and not enters
        ensure(enters, "wire.view", "the certificates do not justify this view")

    def signed(self) -> SignedProposal:
        """Returns the leader's signed statement: the block id and a hash of the QC, TC and batch list."""
        _, qc, tc, batches, _ = self.to_cbor(self)
        carried = hashes.tagged(hashes.CARRIED, cbor.encode([qc, tc, batches]))
        header = self.header
        statement = ProposalStatement(
            chain=header.chain,
            epoch=header.epoch,
            view=header.view,
            height=header.height,
            block=header.id(),
            carried=carried,
        )
        return SignedProposal(statement=statement, author=header.proposer, signature=self.signature)


class Block(Record):
    """A block in a sync response, to which the leader and time rules do not apply."""

    NAME, BYTES_MAX = "block", GOSSIP_BYTES_MAX
    FIELDS = {"header": Header, "qc": Qc, "batches": ListOf(BatchRef, BLOCK_BATCHES_MAX)}

    def check_shape(self) -> None:
        self.header.check_shape()
        self.qc.check_shape()
        self.header.check_block(self.qc, self.batches)
