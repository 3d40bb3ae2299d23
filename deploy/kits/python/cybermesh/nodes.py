"""Asks nodes over HTTP, and proves their answers."""

import json
import socket
import time
from base64 import b64decode
from collections import deque
from contextlib import closing, suppress
from copy import copy
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from threading import Timer
from urllib.parse import urlencode, urlsplit

from .consensus import Decision, DecisionCertificate, EpochChange
from .epochs import KnownEpochs
from .genesis import GenesisHead
from .limits import KIB
from .receipt import CERTIFICATE, HISTORY, PATH, HistoryProof, prove
from .refusal import Refusal, ensure
from .schema import decode_canonical
from .state import StateProof, check_state
from .tokens import token_headers

# The size limit of an answer.
ANSWER_BYTES_MAX = 8192 * KIB
# An answer may take 10 s. A node that limits the rate is asked 3 times, with a pause of 1 s.
WAIT_S, TRIES, PAUSE_S = 10, 3, 1
# A state that is older than 60 s could show a key that has been replaced, or a used number as free.
AGE_S_MAX = 60
# The errors that an unreachable or misbehaving node can cause.
BAD_ANSWER = (
    OSError,
    HTTPException,
    Refusal,
    ValueError,
    LookupError,
    TypeError,
    OverflowError,
    RecursionError,
)


class Status(OSError):
    """A node has refused a request. The refusal proves nothing."""

    def __init__(self, status: int, advice: str = ""):
        super().__init__(f"HTTP status {status}{advice}")
        self.status = status


class Node:
    """The HTTP API of one node. `tls` is an `ssl.SSLContext`, and `token` is an API key or a JWT."""

    def __init__(self, address: str, tls=None, token: str | None = None):
        self.address, self.url, self.tls, self.headers = (
            address,
            urlsplit(address),
            tls,
            token_headers(address, token),
        )

    def get(self, path: str, query: dict) -> dict:
        """Returns a JSON answer."""
        return json.loads(self.read(f"{path}?{urlencode(query)}"))

    def read(self, target: str, accept: str = "*/*", tries: int = TRIES) -> bytes:
        """Returns the body of an answer."""
        status, body = self._request(target, accept)
        if status == 200:
            return body
        if status == 403:
            raise Status(403, f" for {target}; name a tenant that this credential may read")
        if status != 429 or tries == 1:
            raise Status(status)
        time.sleep(PAUSE_S)
        return self.read(target, accept, tries - 1)

    def _request(self, target: str, accept: str) -> tuple:
        """Returns status and body. Unlike `urlopen`, the request follows no redirect and has a total deadline."""
        if self.url.scheme == "https":
            connection = HTTPSConnection(self.url.netloc, timeout=WAIT_S, context=self.tls)
        elif self.url.scheme == "http":
            connection = HTTPConnection(self.url.netloc, timeout=WAIT_S)
        else:
            raise ValueError("a node address must begin with http:// or https://")
        with closing(connection):
            connection.request("GET", self.url.path + target, headers=self.headers | {"Accept": accept})
            deadline = Timer(WAIT_S, _shut_down, [connection.sock])
            deadline.start()
            try:
                with connection.getresponse() as answer:
                    return answer.status, answer.read(ANSWER_BYTES_MAX)
            finally:
                deadline.cancel()


class Nodes:
    """The nodes of a cluster, which take turns, so that a lying node never has the last word for long."""

    def __init__(self, addresses: list[str], tls=None, token: str | None = None):
        self.all = deque(Node(address, tls, token) for address in addresses)

    def ask(self, what: str, question):
        """Returns the first result of `question(node)` that raises no error."""
        failure = "endpoints.json has no HTTP address"
        for node in list(self.all):
            self.all.rotate(-1)
            try:
                return question(node)
            except BAD_ANSWER as error:
                failure = f"{node.address}: {error!r}"
        raise OSError(f"no node proves {what}; {failure}")


class Rows:
    """Reads rows of a recent state, and proves them from the genesis hash `chain`."""

    def __init__(self, chain: bytes, known: KnownEpochs | None = None):
        self.chain, self.known = chain, known

    def follow_epochs(self, node: Node) -> None:
        """Verifies the epoch changes that the node has beyond the known ones."""
        if self.known is None:
            head = decode_canonical(GenesisHead, node.read("/v1/genesis/head"))
            self.known = KnownEpochs(head.committee(self.chain), [], None)
        while True:
            page = node.get("/v1/epoch-changes", {"from_epoch": len(self.known.committees) - 1})
            if not page["epoch_changes"]:
                return
            for change in page["epoch_changes"]:
                self.known.extend(from_base64(EpochChange, change))

    def read(self, node: Node, name: str, tenant: str, key: bytes, now_s: float) -> tuple:
        """Returns the value of the row `/v1/state/NAME` or `None`, and the decision of its state."""
        self.follow_epochs(node)
        query = {"proof": "true"} | ({"tenant": tenant} if tenant else {})
        answer = node.get(f"/v1/state/{name}", query)["proof"]
        decision, proof = (
            proven_decision(self.known, self.chain, answer["decision"]),
            from_base64(StateProof, answer["rows"][0]),
        )
        check_state(proof, decision)
        ensure(proof.key == key, "state_proof.form", "a row that was not asked for")
        ensure(
            now_s - decision.time_us / 1e6 <= AGE_S_MAX,
            "state_proof.height",
            "the state is old; check the node, and this machine's clock",
        )
        return proof.value, decision


def _shut_down(stream) -> None:
    # `SSLSocket.shutdown` would drop the TLS state while another thread reads.
    with suppress(OSError):
        socket.socket.shutdown(stream, socket.SHUT_RDWR)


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
    known = copy(known)
    known.ends = list(known.ends)
    top = prove(decision, decision_proof, chain, known)
    live = top.ends_epoch() or not known.has_ended(top.epoch)
    ensure(live, "receipt.epoch_ended", "the certificate is of a past epoch")
    return decision


def from_base64(kind, text: str):
    """Decodes a canonical message of an answer."""
    return decode_canonical(kind, b64decode(text))
