"""The directory of a client, which `cybermesh dev`, compose and `cybermesh auth register` write."""

import json
import os
import ssl
from collections.abc import Generator, Mapping
from functools import cached_property
from pathlib import Path

from . import cbor
from .cluster import Cluster
from .decided import Decided, Verdict, follow_events, follow_verdicts
from .epochs import KnownEpochs
from .follower import NOW, PATIENCE_S, Follower, Gap, Record
from .genesis import open_genesis
from .key_file import open_key_file
from .producer import LINGER_MS, SignedProducer
from .readers import Reader
from .rules import RuleUpdate, follow_rules
from .seqs import Seqs

# A gateway with the same key has lower streams. `cybermesh event sign` has higher ones.
FIRST_STREAM = 2**29
# The chain's limit on the streams of one key.
STREAMS_MAX = 64
STREAMS_SPACE = b"\x08"


class Home:
    """Reads a client's directory, by default that of `CYBERMESH_HOME`. `kafka` has further settings of the Kafka client.

    A follower waits `patience_s` for a late record before it reports a gap, and compares Kafka with a node that often.
    """

    def __init__(self, directory: str | None = None, kafka: Mapping[str, object] | None = None):
        if not (directory := directory or os.environ.get("CYBERMESH_HOME")):
            raise OSError(
                "no client's directory is configured; set CYBERMESH_HOME to the directory of endpoints.json"
            )
        self.directory = Path(directory)
        endpoints = json.loads((self.directory / "endpoints.json").read_bytes())
        self.chain: bytes = bytes.fromhex(endpoints["genesis"])
        self.genesis: bytes = (self.directory / "genesis.cbor").read_bytes()
        self.kafka: dict[str, object] = {
            "bootstrap.servers": ",".join(endpoints.get("brokers", [])),
            **(kafka or {}),
        }
        self.tls: ssl.SSLContext | None = (
            _tls(self.directory / endpoints["tls"]) if "tls" in endpoints else None
        )
        scheme = "https" if self.tls else "http"
        self.nodes: list[str] = [
            f"{scheme}://{node['http']}" for node in endpoints["nodes"] if "http" in node
        ]
        file = self.directory / "client.token"
        self.token: str | None = os.environ.get("CYBERMESH_TOKEN") or (
            file.read_text("utf-8").strip() if file.exists() else None
        )
        self.patience_s: float = PATIENCE_S
        self._producer = endpoints.get("producer")

    def _kafka(self) -> dict[str, object]:
        # Without an address, the Kafka client would only log a warning and wait.
        if not self.kafka["bootstrap.servers"]:
            raise OSError(
                f"{self.directory / 'endpoints.json'} lists no Kafka brokers; start the cluster with Kafka,"
                ' or pass kafka={"bootstrap.servers": …}'
            )
        return self.kafka

    def producer(
        self,
        topic: str = "ai.anomalies.v1",
        passphrase: str | None = None,
        encrypt_for: str = "",
        linger_ms: float = LINGER_MS,
        stream: int = 0,
    ) -> SignedProducer:
        """Returns a producer with the directory's key, which fills in network and tenant. `encrypt_for` names a reader.

        Producers with different values of `stream`, from 0 to 63, number their events apart and may use other partitions.
        """
        if not 0 <= stream < STREAMS_MAX:
            raise ValueError(f"stream must be between 0 and {STREAMS_MAX - 1}")
        if self._producer is None:
            raise OSError(
                f"{self.directory} has no producer; make a directory with `cybermesh auth register --signs`"
            )
        key, tenant = str(self.directory / self._producer["key"]), self._producer["tenant"]
        genesis, keys = open_genesis(self.genesis, self.chain), open_key_file(key, passphrase)
        reader = (
            Reader(encrypt_for, tenant, self.chain, self.nodes, self.tls, self.token) if encrypt_for else None
        )
        defaults, size = {"network": genesis.network, "tenant": tenant}, genesis.event_bytes
        return SignedProducer(
            self._kafka(),
            topic,
            keys,
            Seqs(key + ".seqs"),
            self.highest,
            size,
            reader,
            defaults,
            FIRST_STREAM + stream,
            linger_ms,
        )

    def rules(self, scope: str = "") -> Generator[RuleUpdate, None, None]:
        """Yields the proven rules that bind a tenant or a path, and then each change, without end.

        The default is the tenant of the directory's producer.
        """
        if not scope and self._producer is None:
            raise ValueError(f"{self.directory} names no tenant; pass a scope, such as rules('acme')")
        return follow_rules(self._follower("control.policy.v1"), scope or self._producer["tenant"])

    def events(self, position: str = NOW) -> Generator[Decided | Gap, None, None]:
        """Yields each decided event after a saved position, or from `NOW` or `OLDEST`, without end."""
        return follow_events(self.records("control.events.v1", position))

    def verdicts(self, position: str = NOW) -> Generator[Verdict | Gap, None, None]:
        """Works like `events`, but yields only the analysts' verdicts, each with the event that it judges."""
        return follow_verdicts(self.events(position), self._cluster)

    def records(self, topic: str, position: str = NOW) -> Generator[Record | Gap, None, None]:
        """Works like `events` for any topic of `control.*` but commits and epochs, and leaves the values encoded."""
        return self._follower(topic).records(position)

    def highest(self, kid: bytes, stream: int) -> int:
        """Returns the proven highest number in a stream of the directory's tenant."""
        tenant = self._producer["tenant"]
        name, key = (
            f"stream/{kid.hex()}/{stream}",
            STREAMS_SPACE + f"{tenant}\0".encode() + kid + stream.to_bytes(4),
        )
        answer = self._cluster.read_recent(
            "the stream's highest number", lambda node: node.row(name, tenant, key)
        )
        return 0 if answer.value is None else cbor.decode(answer.value)[1]

    @cached_property
    def _cluster(self) -> Cluster:
        return Cluster(self.nodes, self.tls, self.token, self.chain)

    def _follower(self, topic: str) -> Follower:
        genesis = open_genesis(self.genesis, self.chain)
        # The follower adds the epoch ends that it finds in Kafka, so it shares its epochs with no other thread.
        cluster = Cluster(
            self.nodes, self.tls, self.token, self.chain, KnownEpochs(genesis.committee, [], None)
        )
        return Follower(genesis, topic, self._kafka(), cluster, self.patience_s)


def _tls(directory: Path) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(directory / "ca.crt")
    if (directory / "tls.crt").exists():
        context.load_cert_chain(directory / "tls.crt", directory / "tls.key")
    return context
