"""Sends the requests of one query to one node over HTTP, and proves the answers. `cluster` chooses the node."""

import json
import socket
import time
from base64 import b64decode
from contextlib import closing, suppress
from email.utils import parsedate_to_datetime
from http.client import HTTPConnection, HTTPResponse, HTTPSConnection
from math import inf
from ssl import SSLCertVerificationError, SSLContext
from urllib.parse import urlencode, urlsplit

from .consensus import Decision, DecisionCertificate, EpochChange
from .epochs import KnownEpochs
from .genesis import GenesisHead
from .limits import KIB
from .receipt import CERTIFICATE, HISTORY, PATH, HistoryProof, prove
from .refusal import Refusal, ensure
from .schema import decode_canonical
from .state import StateProof, check_state

# The size limit of an answer.
ANSWER_BYTES_MAX = 8192 * KIB
# A request may take 10 s. A node that limits the rate gets it 3 times, with a pause of 1 s.
WAIT_S, TRIES, PAUSE_S = 10, 3, 1
# OpenSSL's codes for a certificate that the trusted CA hasn't signed.
OTHER_AUTHORITY = (7, 19, 20, 21)


class Status(OSError):
    """A node has refused a request. The refusal proves nothing."""

    def __init__(self, status: int, advice: str = ""):
        super().__init__(f"HTTP status {status}{advice}")
        self.status = status


class Node:
    """One node, for the length of one query. It has its own copy of the epochs, which `Cluster` may adopt afterwards."""

    def __init__(
        self, address: str, tls: SSLContext | None, headers: dict, chain: bytes, known: KnownEpochs | None
    ):
        self.address, self.tls, self.headers, self.chain = address, tls, headers, chain
        self.known = known.copy() if known else None
        # How far the node's clock is ahead of ours, by its `Date` header.
        self.skew_s: float | None = None
        # When the open request began, and when it last made progress. Both are infinite while we verify an answer.
        self._sent_s = self.heard_s = time.monotonic()
        self._socket, self._is_abandoned = None, False

    def row(self, name: str, tenant: str, key: bytes) -> tuple[bytes | None, Decision]:
        """Returns the proven value of the row `/v1/state/NAME` or `None`, and the decision of its state."""
        self.follow_epochs()
        query = {"proof": "true"} | ({"tenant": tenant} if tenant else {})
        answer = self.get(f"/v1/state/{name}", query)["proof"]
        decision = proven_decision(self.known, self.chain, answer["decision"])
        proof = from_base64(StateProof, answer["rows"][0])
        check_state(proof, decision)
        ensure(proof.key == key, "state_proof.form", "a row that was not asked for")
        return proof.value, decision

    def follow_epochs(self) -> None:
        """Verifies the epoch changes that the node has beyond the known ones."""
        if self.known is None:
            head = decode_canonical(GenesisHead, self.read("/v1/genesis/head"))
            self.known = KnownEpochs(head.committee(self.chain), [], None)
        while True:
            page = self.get("/v1/epoch-changes", {"from_epoch": len(self.known.committees) - 1})
            if not page["epoch_changes"]:
                return
            for change in page["epoch_changes"]:
                self.known.extend(from_base64(EpochChange, change))

    def get(self, path: str, query: dict) -> dict:
        """Returns a JSON answer."""
        return json.loads(self.read(f"{path}?{urlencode(query)}"))

    def read(self, target: str, accept: str = "*/*") -> bytes:
        """Returns the body of an answer."""
        self._sent_s = self.heard_s = time.monotonic()
        status, body = self._request(target, accept)
        for _ in range(TRIES - 1):
            if status == 429:
                time.sleep(PAUSE_S)
                status, body = self._request(target, accept)
        if status == 403:
            raise Status(403, f" for {target}; name a tenant that this credential may read")
        if status != 200:
            raise Status(status)
        self._sent_s = self.heard_s = inf
        return body

    def is_overdue(self) -> bool:
        """Returns whether the open request has had its time. A socket's timeout misses a node that drips bytes."""
        return time.monotonic() - self._sent_s > WAIT_S

    def abandon(self) -> None:
        """Ends the query from another thread."""
        self._is_abandoned = True
        if stream := self._socket:
            # `SSLSocket.shutdown` would drop the TLS state while the query's thread reads.
            with suppress(OSError):
                socket.socket.shutdown(stream, socket.SHUT_RDWR)

    def _request(self, target: str, accept: str) -> tuple[int, bytes]:
        """Returns status and body. Unlike `urlopen`, the request follows no redirect."""
        url = urlsplit(self.address)
        if url.scheme == "https":
            connection = HTTPSConnection(url.netloc, timeout=WAIT_S, context=self.tls)
        elif url.scheme == "http":
            connection = HTTPConnection(url.netloc, timeout=WAIT_S)
        else:
            raise ValueError("a node address must begin with http:// or https://")

        with closing(connection):
            connection.connect()
            self._socket = connection.sock
            if self._is_abandoned:
                raise OSError("the query has ended")
            connection.request("GET", url.path + target, headers=self.headers | {"Accept": accept})
            with connection.getresponse() as answer:
                # The header has whole seconds, so the node's clock is half a second further on average.
                with suppress(ValueError, OverflowError):
                    date = parsedate_to_datetime(answer.headers.get("Date", ""))
                    self.skew_s = date.timestamp() + 0.5 - time.time()
                return answer.status, self._body(answer) if answer.status == 200 else b""

    def _body(self, answer: HTTPResponse) -> bytes:
        body = bytearray()
        while len(body) < ANSWER_BYTES_MAX and (chunk := answer.read1(64 * KIB)):
            body += chunk
            self.heard_s = time.monotonic()
        return bytes(body)


def is_of_another_cluster(error: Exception) -> bool:
    """Returns whether an error shows that a node has another genesis or another CA."""
    if isinstance(error, SSLCertVerificationError):
        return error.verify_code in OTHER_AUTHORITY
    return isinstance(error, Refusal) and error.code in ("genesis.other", "chain.other")


def proven_decision(known: KnownEpochs, chain: bytes, proof: dict) -> Decision:
    """Returns the decision of a proof in JSON, unless its certificate is of a past epoch."""
    decision = from_base64(Decision, proof["decision"])
    certificate = from_base64(DecisionCertificate, proof["certificate"])
    decision_proof = CERTIFICATE, certificate
    if proof["newer"]:
        path = PATH.from_cbor([b64decode(step) for step in proof["path"]])
        decision_proof = (
            HISTORY,
            HistoryProof(decision=from_base64(Decision, proof["newer"]), certificate=certificate, path=path),
        )
    # A proof can record the end of an epoch, so each thread works on its own copy.
    known = known.copy()
    top = prove(decision, decision_proof, chain, known)
    live = top.ends_epoch() or not known.has_ended(top.epoch)
    ensure(live, "receipt.epoch_ended", "the certificate is of a past epoch")
    return decision


def from_base64(kind, text: str):
    """Decodes a canonical message of an answer."""
    return decode_canonical(kind, b64decode(text))
