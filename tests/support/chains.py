"""A chain of four validators in memory, which certifies whatever a test of the Python kit gives it."""

from cybermesh import cbor, hashes, trees
from cybermesh.announced import encode_value
from cybermesh.consensus import Decision, EpochChange
from cybermesh.events import event_id
from cybermesh.hashes import ZERO
from cybermesh.keyring import PrivateKey
from cybermesh.keys import ED25519
from cybermesh.messages import ControlRecord, Leaf
from cybermesh.records import COMMITS, EPOCHS, CommitsRecord

EVENTS, POLICY = ("control.events.v1", 3), ("control.policy.v1", 0)
# The mock broker of librdkafka creates topics with four partitions.
TOPICS = [(COMMITS[0], 1), (EPOCHS[0], 1), (EVENTS[0], 4), (POLICY[0], 4)]


def _keys(name: str) -> list:
    return [PrivateKey(ED25519, hashes.sha256(f"{name} {index}".encode())) for index in range(4)]


def _validators(name: str) -> list:
    """Returns a set that no node would admit, because it repeats a name and has weak keys."""
    return [[name, key.public(), bytes(1952), ZERO] for key in _keys(name)]


class Chain:
    """`trust` is the genesis with its hash, and `published` has the partition and the value of each outbound record."""

    def __init__(self, network: str = "lab"):
        self.validators, self.protocol, self.height = "first", 1, 0
        self.epoch_changes, self.published = [], []
        first = _validators(self.validators)
        genesis = cbor.encode(
            [1, network, ZERO, 0, 1, first, None, [1024], TOPICS, [], [], [], self.protocol, None]
        )
        self.head = [1, 0, 1, first, self.protocol, hashes.tagged(hashes.GENESIS_CONTENT, genesis)]
        self.id = hashes.tagged(hashes.GENESIS, cbor.encode(self.head))
        self.trust = genesis, self.id
        # The number of decisions with records, and the hash of the newest one.
        self.commits, self.last_commit = 0, self.id

    def decide(
        self, tx_root=ZERO, outbox=(0, ZERO, ZERO, ZERO), following=None, state_root=ZERO, time_us=0
    ) -> tuple:
        """Returns the next decision and its certificate as lists. `following` has the next validators and version."""
        self.height += 1
        validators, protocol = following or (self.validators, self.protocol)
        sets = [
            hashes.tagged(hashes.VALIDATOR_SET, cbor.encode(_validators(name)))
            for name in (self.validators, validators)
        ]
        place = [len(self.epoch_changes), self.height, self.height]
        roots = [[1, tx_root], state_root, [0, ZERO], list(outbox)]
        decision = [1, self.id, *place, ZERO, time_us or self.height, ZERO, ZERO, *roots, *sets]
        decision += [self.protocol, protocol]

        statement = [*place, Decision.from_cbor(decision).hash()]
        message = hashes.pae(hashes.ATTESTATION, cbor.encode([self.id, *statement]))
        return decision, [*statement, [b"\x07", [key.sign(message) for key in _keys(self.validators)[:3]]]]

    def change_epoch(self, validators: str, protocol: int) -> None:
        change = [*self.decide(following=(validators, protocol)), _validators(validators)]
        self.validators, self.protocol = validators, protocol
        self.epoch_changes.append(change)
        self.published.append((EPOCHS, encode_value(EpochChange.from_cbor(change))))

    def emit(self, event: bytes = b"") -> None:
        """Decides a height with two records of `EVENTS` and one of `POLICY`, each with this event."""
        self.commits = number = self.commits + 1
        places = [(*EVENTS, 2 * number - 1), (*EVENTS, 2 * number), (*POLICY, number)]
        leaves = [
            Leaf(
                topic=topic,
                partition=partition,
                seq=seq,
                value=seq.to_bytes(32),
                event=event and event_id(event),
            )
            for topic, partition, seq in places
        ]
        covered = [leaf.SerializeToString() for leaf in leaves]

        heads = [
            [0, [number]],
            [1, [len(self.epoch_changes)]],
            [2, [0, 0, 0, 2 * number]],
            [3, [number, 0, 0, 0]],
        ]
        outbox = 3, trees.root(covered), hashes.tagged(hashes.HEADS, cbor.encode(heads)), self.last_commit
        decision, certificate = self.decide(outbox=outbox)
        self.last_commit = Decision.from_cbor(decision).hash()
        self.published.append(
            (COMMITS, encode_value(CommitsRecord.from_cbor([decision, [1, certificate], heads])))
        )

        first, second, third = map(trees.leaf_hash, covered)
        paths = [second, third], [first, third], [trees.node_hash(first, second)]
        for index, leaf in enumerate(leaves):
            leaf.event = event
            record = ControlRecord(leaf=leaf, height=self.height, index=index, path=paths[index])
            self.published.append(((leaf.topic, leaf.partition), record.SerializeToString()))
