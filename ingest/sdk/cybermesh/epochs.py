"""Tracks the ends of epochs, and stores them between verifications.

Honest validators produce only one chain of epoch changes. A chain that is neither a prefix nor an extension of the
stored chain is refused as `receipt.epoch_change_fork`. An epoch that is known to have ended stays ended, even if a
receipt omits its epoch change.
"""

from copy import copy

from .certificates import Committee
from .consensus import Decision
from .limits import EPOCH_CHANGES_MAX, KIB
from .refusal import Refusal, ensure
from .schema import HASH, NUMBER, U16, ListOf, Record, ascending, decode_canonical


class EpochEnd(Record):
    """The end of an epoch: its last decision, and the hash of the next validators."""

    FIELDS = {"height": NUMBER, "decision": HASH, "next_validators": HASH}

    @classmethod
    def of(cls, decision: Decision):
        """Creates the epoch end from the epoch's last decision."""
        return cls(
            height=decision.height,
            decision=decision.hash(),
            next_validators=decision.next_validator_set_hash,
        )


class EpochMemory(Record):
    """The verifier's persistent state: the ends of epochs 0, 1, … of one chain."""

    NAME, BYTES_MAX, VERSION = "epoch memory", 80 * KIB, 1
    FIELDS = {"version": U16, "chain": HASH, "ends": ListOf(EpochEnd, EPOCH_CHANGES_MAX)}

    def check_shape(self) -> None:
        valid = ascending(end.height for end in self.ends) and self.version == self.VERSION
        ensure(valid, "receipt.memory", "epochs out of order, or a later format")


def read_memory(data: bytes, chain: bytes) -> EpochMemory:
    """Decodes the stored state of this chain. Any other input is refused as `receipt.memory`."""
    try:
        memory = decode_canonical(EpochMemory, data)
    except Refusal as refusal:
        raise Refusal("receipt.memory", refusal.note) from None
    ensure(memory.chain == chain, "receipt.memory", "the memory is for another chain")
    return memory


class KnownEpochs:
    """The known committees, and the epoch ends learned from epoch changes or from the memory.

    Each epoch change from the genesis onward is verified with the keys of the epoch that it ends. A conflict with
    the memory is refused before any signature is verified.
    """

    def __init__(self, first: Committee, epoch_changes, memory: EpochMemory | None):
        presented = [EpochEnd.of(epoch_change.decision) for epoch_change in epoch_changes]
        stored = memory.ends if memory else []
        same = all(one.encoded() == other.encoded() for one, other in zip(presented, stored))
        ensure(same, "receipt.epoch_change_fork", "an epoch change conflicts with the known end of its epoch")
        self.committees = [first]
        for epoch_change in epoch_changes:
            self.committees.append(self.committees[-1].follow(epoch_change))
        self.ends = list(max(presented, stored, key=len))

    def extend(self, epoch_change) -> None:
        """Applies the epoch change that ends the newest epoch."""
        end, epoch = EpochEnd.of(epoch_change.decision), len(self.committees) - 1
        same = epoch >= len(self.ends) or self.ends[epoch].encoded() == end.encoded()
        ensure(same, "receipt.epoch_change_fork", "an epoch change conflicts with the known end of its epoch")
        self.committees.append(self.committees[-1].follow(epoch_change))
        if len(self.ends) == epoch:
            self.ends.append(end)

    def copy(self) -> "KnownEpochs":
        """Returns a copy that can be extended on its own."""
        other = copy(self)
        other.committees, other.ends = list(self.committees), list(self.ends)
        return other

    def committee(self, epoch: int) -> Committee:
        """The committee of an epoch, if the epoch changes lead to it."""
        known = epoch < len(self.committees)
        ensure(known, "receipt.epoch_unknown", f"no epoch change leads to epoch {epoch}")
        return self.committees[epoch]

    def check_within(self, decision: Decision) -> None:
        """Refuses a decision outside the heights of its epoch, or one that contradicts the epoch's end."""
        epoch, height = decision.epoch, decision.height
        ensure(epoch <= len(self.ends), "receipt.epoch_unknown", f"no epoch change leads to epoch {epoch}")
        begun = self.ends[epoch - 1].height if epoch else self.committees[0].root_height
        ensure(
            height > begun,
            "receipt.epoch_not_begun",
            f"height {height}, but epoch {epoch} starts after {begun}",
        )
        if self.has_ended(epoch):
            end = self.ends[epoch]
            ensure(height <= end.height, "receipt.epoch_ended", f"height {height}, ended at {end.height}")
            # Only the last decision may end the epoch.
            inner = height < end.height and not decision.ends_epoch()
            last = inner or EpochEnd.of(decision).encoded() == end.encoded()
            ensure(
                last, "receipt.epoch_change_fork", "the decision conflicts with the known end of its epoch"
            )

    def learn(self, decision: Decision) -> None:
        """Records a proven decision as the end of its epoch, if it is the first known to end that epoch."""
        # The memory has a size limit. An end that does not fit is proven again by the next receipt.
        if decision.ends_epoch() and decision.epoch == len(self.ends) < EPOCH_CHANGES_MAX:
            self.ends.append(EpochEnd.of(decision))

    def has_ended(self, epoch: int) -> bool:
        """Returns whether an epoch is known to have ended."""
        return epoch < len(self.ends)

    def rests_on_retired_keys(self, certified: Decision) -> bool:
        """Returns whether the validators of a certified decision are known to be replaced. An upgrade retires no keys."""
        return bool(self.ends) and self.ends[-1].next_validators != certified.validator_set_hash

    def memory(self, chain: bytes) -> EpochMemory:
        """Returns the state to store for the next verification."""
        return EpochMemory(version=EpochMemory.VERSION, chain=chain, ends=self.ends)
