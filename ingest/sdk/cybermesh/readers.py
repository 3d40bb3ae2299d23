"""Fetches the public keys of a reader from the nodes, and proves them from the genesis hash."""

import threading
import time
from collections.abc import Iterable
from functools import partial
from ssl import SSLContext

from .cluster import AGE_S_MAX, Cluster
from .consensus import Decision
from .encryption import encrypt
from .limits import KIB, NAME_BYTES_MAX, PERIODS_MAX, READER_KEY_BYTES
from .nodes import Node
from .refusal import ensure
from .schema import NUMBER, Fixed, ListOf, Record, Text, decode_canonical

# An idle chain decides every 10 s.
REFRESH_S = 10
DAY_MS = 86_400_000
READERS_SPACE = b"\x27"


class Period(Record):
    """The public key of a reader for a span of time."""

    FIELDS = {"from_ms": NUMBER, "until_ms": NUMBER, "key": Fixed(READER_KEY_BYTES)}


class ReaderRow(Record):
    """A reader as stored in the state."""

    NAME, BYTES_MAX = "reader row", 48 * KIB
    FIELDS = {"name": Text(NAME_BYTES_MAX), "revision": NUMBER, "periods": ListOf(Period, PERIODS_MAX)}


class Reader:
    """A reader for which producers encrypt. `chain` is the trusted genesis hash, and `nodes` are HTTP addresses.

    The keys come from a proven state that is at most 60 s old, and never from an older revision than before.
    """

    def __init__(
        self,
        name: str,
        tenant: str,
        chain: bytes,
        nodes: Iterable[str],
        tls: SSLContext | None = None,
        token: str | None = None,
    ):
        self.name, self.tenant = name, tenant
        self._cluster, self._lock = Cluster(nodes, tls, token, chain), threading.Lock()
        self._row = self._absent = ReaderRow(name=name, revision=0, periods=[])
        self._decided_s, self._asked_s, self._failure = 0.0, 0.0, "the newest state is too old"

    def cipher_for(self, event):
        """Returns a function that encrypts the event's present payload, and takes the event once it has its number."""
        ensure(
            event.tenant == self.tenant,
            "reader.no_key",
            f"the reader {self.name} belongs to the tenant {self.tenant}",
        )
        ensure(
            not (event.HasField("encryption") or event.custody),
            "event.field",
            "encryption or custody already covers the payload",
        )
        with self._lock:
            now_s = time.time()
            key = self._key(event, now_s)
            if key is None or time.monotonic() - self._asked_s > REFRESH_S:
                self._refresh(now_s)
                key = self._key(event, now_s)
            is_recent = now_s - self._decided_s <= AGE_S_MAX
            ensure(
                is_recent,
                "reader.no_key",
                f"the reader {self.name} has no recent keys: {self._failure}",
            )
        ensure(
            key is not None,
            "reader.no_key",
            f"the reader {self.name} has no key for now; see `cybermesh key list --readers`",
        )
        return partial(encrypt, self.name, key, event.payload)

    def _key(self, event, now_s: float) -> bytes | None:
        periods = self._row.periods if now_s - self._decided_s <= AGE_S_MAX else []
        # An attacker may choose the event's time, which must not select a destroyed key or one of the far future.
        periods = [
            period for period in periods if period.from_ms - DAY_MS <= now_s * 1000 < period.until_ms + DAY_MS
        ]
        times_ms = event.created_at_ms, now_s * 1000
        keys = (period.key for ms in times_ms for period in periods if period.from_ms <= ms < period.until_ms)
        return next(keys, None)

    def _refresh(self, now_s: float) -> None:
        try:
            answer = self._cluster.read_recent("the keys", self._fetch)
            # If this machine's clock is slow, the keys still expire on time.
            decided_s = min(answer.decision.time_us / 1e6, now_s - answer.age_s)
            self._row, self._decided_s = answer.value, max(self._decided_s, decided_s)
        except OSError as error:
            self._failure = str(error)
        self._asked_s = time.monotonic()

    def _fetch(self, node: Node) -> tuple[ReaderRow, Decision]:
        key = READERS_SPACE + f"{self.tenant}\0{self.name}".encode()
        value, decision = node.row(f"reader/{self.name}", self.tenant, key)
        row = self._absent if value is None else decode_canonical(ReaderRow, value)
        ensure(row.revision >= self._row.revision, "state_proof.height", "the state is old; check the node")
        return row, decision
