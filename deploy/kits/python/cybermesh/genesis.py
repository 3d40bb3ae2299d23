"""The genesis, whose hash is the verifier's only trust anchor.

`open_genesis` compares the hash before it parses the bytes. The refusal codes are `wire.too_large`, `genesis.other`,
`wire.*` and `protocol.too_new`, followed by the content checks `genesis.field`, `validator_set.*`, `genesis.administrators`,
`genesis.registry`, `genesis.principals`, `key.*`, `genesis.limits` and `genesis.topics`.
"""

from . import hashes, trees
from .access import FirstPrincipal, is_short_name, is_tenant
from .certificates import Committee
from .consensus import Decision, ValidatorSet
from .event_rules import is_type_pattern, kind_is_valid
from .keys import ED25519, KeyList
from .limits import (
    ADMINISTRATORS_MAX,
    BATCH_BYTES_MAX,
    BLOCK_BYTES_MAX,
    EVENT_BYTES_MAX,
    EVENT_TEXT_MAX,
    GENESIS_BYTES_MAX,
    GENESIS_KEYS_MAX,
    GENESIS_PRINCIPALS_MAX,
    GOVERNANCE_BYTES_MAX,
    GROUPS_MAX,
    KEY_TYPES_MAX,
    KIB,
    NAME_BYTES_MAX,
    PARTITIONS_MAX,
    PROTECTED_MAX,
    SIGNED_EVENT_OVERHEAD_MAX,
    STANDING_MAX,
    TOPICS_MAX,
    VALUE_BYTES_MAX,
)
from .payload import Header
from .refusal import check_not_too_new, ensure
from .schema import (
    HASH,
    NUMBER,
    U8,
    U16,
    U32,
    Choice,
    ListOf,
    Maybe,
    Record,
    Text,
    Versioned,
    ascending,
    decode_canonical,
)

ROLE_PRODUCER, ROLE_SERVICE, ROLE_AGENT = 1, 2, 3
DEMAND_ALL_KEYS, DEMAND_ED25519 = 1, 2
REACH_OWN_TENANT, REACH_ALL_TENANTS = 0, 1

# The required fields of an event take about 250 bytes, so a lower limit leaves little space for a payload.
EVENT_BYTES_MIN = 1024
# These limits leave headroom for growth: the year 2255, and 8,900 years at a thousand blocks a second.
TIME_US_MAX = 2**53 - 1
# The lags are measured in heights.
ANCHOR_LAG_MIN, ANCHOR_LAG_MAX, REGISTRY_LAG_MAX = 8, 1024, 16 * 1024
# The space reserved for the proofs, decision and signatures of a redrive.
PROOFS_BYTES = 32 * KIB

# The outbound topics, in the order of their numbers, with the most partitions each may have.
TOPICS = {
    "control.audit.v1": PARTITIONS_MAX,
    "control.commits.v1": 1,
    "control.dlq.v1": PARTITIONS_MAX,
    "control.epochs.v1": 1,
    "control.events.v1": PARTITIONS_MAX,
    "control.evidence.v1": PARTITIONS_MAX,
    "control.policy.v1": PARTITIONS_MAX,
    "control.reputation.v1": PARTITIONS_MAX,
    "control.agents.v1": PARTITIONS_MAX,
}


class AdministratorSet(Record):
    """The administrators, and the number of signatures that a governance transaction needs."""

    FIELDS = {"threshold": U8, "keys": ListOf(KeyList, ADMINISTRATORS_MAX)}

    def check(self) -> None:
        count = len(self.keys)
        ensure(
            1 <= self.threshold <= count,
            "genesis.administrators",
            f"{self.threshold} of {count} administrators",
        )
        for key_list in self.keys:
            key_list.check_shape()
            # Each key list has exactly two keys, so that all administrators' signatures fit in one transaction.
            hybrid = len(key_list.content) == 2 and key_list.key(ED25519) is not None
            ensure(hybrid, "genesis.administrators", "an administrator without exactly one post-quantum key")
            key_list.check_for_registration()


class Limits(Record):
    """The limits of a chain, none above the ceilings of the format."""

    FIELDS = {
        "event_bytes": U32,
        "batch_bytes": U32,
        "block_bytes": U32,
        "anchor_lag": U32,
        "registry_lag": U32,
    }

    def check(self, validators: int) -> None:
        below = (
            self.event_bytes <= EVENT_BYTES_MAX
            and self.batch_bytes <= BATCH_BYTES_MAX
            and self.block_bytes <= BLOCK_BYTES_MAX
        )
        ensure(below, "genesis.limits", "a limit above its ceiling")
        # Every admissible item must fit in an empty batch. The largest items are a governance transaction and a
        # redrive, which carries its event twice.
        redrive = 2 * (self.event_bytes + SIGNED_EVENT_OVERHEAD_MAX) + PROOFS_BYTES
        largest = max(redrive, GOVERNANCE_BYTES_MAX)
        fits = self.event_bytes >= EVENT_BYTES_MIN and self.batch_bytes >= largest
        ensure(fits, "genesis.limits", f"the batch limit must be at least {largest} bytes")
        fair = self.batch_bytes * validators <= self.block_bytes
        ensure(fair, "genesis.limits", "a batch above 1/n of a block")
        lags = (
            ANCHOR_LAG_MIN <= self.anchor_lag <= ANCHOR_LAG_MAX
            and self.registry_lag <= REGISTRY_LAG_MAX
            and self.registry_lag // 4 >= self.anchor_lag
        )
        ensure(lags, "genesis.limits", "anchor lag must be 8 to 1,024, and registry lag from 4 times that to 16,384")


class TopicPartitions(Record):
    """The number of partitions of an outbound topic."""

    FIELDS = {"topic": Text(NAME_BYTES_MAX), "partitions": U32}


class Protected(Record):
    """A subject of the first revision of the policy `*/protected`."""

    FIELDS = {"kind": Text(32), "value": Text(VALUE_BYTES_MAX)}


class RegisteredKey(Record):
    """A key of the initial registry, with its owner, tenant and permissions."""

    FIELDS = {
        "role": Choice(ROLE_PRODUCER, ROLE_SERVICE, ROLE_AGENT),
        "key_list": KeyList,
        "tenant": Text(NAME_BYTES_MAX),
        "subject": Text(NAME_BYTES_MAX),
        "types": ListOf(Text(EVENT_TEXT_MAX), KEY_TYPES_MAX),
        "demand": Choice(DEMAND_ALL_KEYS, DEMAND_ED25519),
        "standing_bp": U16,
        "reach": Choice(REACH_OWN_TENANT, REACH_ALL_TENANTS),
        "groups": ListOf(Text(NAME_BYTES_MAX), GROUPS_MAX),
    }

    def check(self) -> None:
        code, producer = "genesis.registry", self.role == ROLE_PRODUCER
        self.key_list.check_shape()
        ensure(bool(self.subject), code, "a key without a subject")
        ensure(is_tenant(self.tenant), code, "a key of an invalid tenant")
        ensure(all(map(is_type_pattern, self.types)), code, "an invalid event type pattern")
        ensure(ascending(self.types), code, "event types are not strictly ascending")
        ensure(not producer or bool(self.types), code, "a producer without event types")
        ensure(all(map(is_short_name, self.groups)), code, "an invalid name of a group")
        ensure(ascending(self.groups), code, "groups are not strictly ascending")
        ensure(self.standing_bp <= STANDING_MAX, code, "a standing above 10,000 basis points")
        exempt = producer and self.demand == DEMAND_ED25519
        hybrid = exempt or self.key_list.has_post_quantum()
        ensure(hybrid, code, "a key list lacks the required post-quantum key")
        self.key_list.check_for_registration()


class Genesis(Versioned):
    """The genesis of a chain."""

    NAME, BYTES_MAX, VERSION = "genesis", GENESIS_BYTES_MAX, 1
    FIELDS = {
        "version": U16,
        "network": Text(NAME_BYTES_MAX),
        "nonce": HASH,
        "time_us": NUMBER,
        "scheme": Choice(1, 2),
        "validators": ValidatorSet,
        "administrators": AdministratorSet,
        "limits": Limits,
        "topics": ListOf(TopicPartitions, TOPICS_MAX),
        "registry": ListOf(RegisteredKey, GENESIS_KEYS_MAX),
        "principals": ListOf(FirstPrincipal, GENESIS_PRINCIPALS_MAX),
        "protected": ListOf(Protected, PROTECTED_MAX),
        "protocol_version": U32,
        "continues": Maybe(Decision),
    }

    def check_shape(self) -> None:
        ensure(self.version == self.VERSION, "wire.version", f"genesis version {self.version}")

    def chain(self) -> bytes:
        """Returns the chain id."""
        return hashes.tagged(hashes.GENESIS, self.encoded())

    def first_header(self) -> Header:
        """Returns the root block's header. The header contains the chain id, so no other chain can extend it."""
        return Header(
            version=Header.VERSION,
            chain=self.chain(),
            epoch=0,
            height=0,
            view=0,
            parent=hashes.ZERO,
            qc_hash=hashes.ZERO,
            proposer=0,
            time_us=self.time_us,
            payload_root=trees.EMPTY_ROOT,
            batch_count=0,
            anchor_height=0,
            anchor_hash=hashes.ZERO,
            left_out=(),
        )

    def committee(self) -> Committee:
        """The committee of epoch 0."""
        first = self.first_header()
        return Committee(first.chain, 0, self.scheme, self.validators, first.height, first.id(), self.protocol_version)

    def check(self) -> None:
        """Checks every rule."""
        check_not_too_new(self.protocol_version)
        ensure(bool(self.network), "genesis.field", "a network without a name")
        ensure(self.time_us <= TIME_US_MAX, "genesis.field", "the genesis time is after the year 2255")
        ensure(self.protocol_version > 0, "genesis.field", "protocol version 0")
        self.validators.check(self.scheme)
        self.administrators.check()
        kids = [key.key_list.kid() for key in self.registry]
        ensure(ascending(kids), "genesis.registry", "keys are not strictly ascending by kid")
        for key in self.registry:
            key.check()
        names = [principal.name for principal in self.principals]
        ensure(ascending(names), "genesis.principals", "principals are not strictly ascending by name")
        for principal in self.principals:
            principal.check()
        self._check_keys_distinct()
        self.limits.check(len(self.validators.content))
        self._check_topics()
        subjects = [(one.kind, one.value) for one in self.protected]
        ensure(ascending(subjects), "genesis.field", "protected subjects are not strictly ascending")
        possible = all(kind_is_valid(kind) and value for kind, value in subjects)
        ensure(possible, "genesis.field", "a protected subject that no event can name")
        if self.continues is not None:
            self.continues.check_shape()
            later = self.continues.time_us < self.time_us
            ensure(later, "genesis.field", "the genesis is not newer than the decision that it continues")

    def _check_keys_distinct(self) -> None:
        # A duplicate key would let one role sign for another.
        key_lists = [*self.administrators.keys, *(key.key_list for key in self.registry)]
        keys = self.validators.all_keys() + [one.key for key_list in key_lists for one in key_list.content]
        ensure(len(set(keys)) == len(keys), "key.duplicate", "duplicate key in the genesis")

    def _check_topics(self) -> None:
        found = [one.topic for one in self.topics]
        ensure(found == list(TOPICS), "genesis.topics", "the topics are not the nine outbound topics in order")
        valid = all(1 <= one.partitions <= TOPICS[one.topic] for one in self.topics)
        ensure(valid, "genesis.topics", "partitions out of range")


def open_genesis(data: bytes, trusted: bytes) -> Genesis:
    """Decodes and validates the genesis with the trusted hash."""
    ensure(len(data) <= GENESIS_BYTES_MAX, "wire.too_large", f"a genesis of {len(data)} bytes")
    ensure(hashes.tagged(hashes.GENESIS, data) == trusted, "genesis.other", "the hash is not the trusted hash")
    genesis = decode_canonical(Genesis, data)
    genesis.check()
    return genesis
