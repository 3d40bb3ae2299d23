"""The head of a genesis, whose hash is the chain id and the verifier's only trust anchor.

Proofs need only the head, which covers the whole genesis by a hash. The kit checks no rule of a genesis. The refusal
codes are `wire.*` and `genesis.other`.
"""

from dataclasses import dataclass

from . import cbor, hashes
from .certificates import Committee
from .consensus import ValidatorSet
from .keys import SCHEME_BYTES
from .refusal import ensure
from .schema import HASH, NUMBER, U16, U32, Choice, Versioned

# The positions of the fields that the kit reads in a genesis file.
VERSION, NETWORK, TIME_US, SCHEME, VALIDATORS, LIMITS, TOPICS, PROTOCOL = 0, 1, 3, 4, 5, 7, 8, 12


class GenesisHead(Versioned):
    """All that a proof needs of a genesis."""

    NAME, BYTES_MAX = "genesis head", ValidatorSet.BYTES_MAX + 64
    FIELDS = {
        "version": U16,
        "time_us": NUMBER,
        "scheme": Choice(*SCHEME_BYTES),
        "validators": ValidatorSet,
        "protocol_version": U32,
        "content": HASH,
    }

    def committee(self, chain: bytes) -> Committee:
        """Returns the committee of epoch 0, if this is the head of the trusted chain."""
        ensure(
            hashes.tagged(hashes.GENESIS, self.encoded()) == chain,
            "genesis.other",
            "the hash is not the trusted hash",
        )
        return Committee(chain, 0, self.scheme, self.validators, 0, self.protocol_version)


@dataclass(frozen=True)
class Genesis:
    """The facts that producers and consumers need. `topics` has the name and the partition count of each outbound topic."""

    committee: Committee
    network: str
    event_bytes: int
    topics: list


def open_genesis(data: bytes, chain: bytes) -> Genesis:
    """Reads the genesis file of the trusted chain."""
    fields = cbor.decode(data)
    ensure(isinstance(fields, list) and len(fields) > PROTOCOL, "wire.malformed", "the file is not a genesis")
    shared = [fields[position] for position in (VERSION, TIME_US, SCHEME, VALIDATORS, PROTOCOL)]
    committee = GenesisHead.from_cbor([*shared, hashes.tagged(hashes.GENESIS_CONTENT, data)]).committee(chain)
    return Genesis(committee, fields[NETWORK], fields[LIMITS][0], fields[TOPICS])
