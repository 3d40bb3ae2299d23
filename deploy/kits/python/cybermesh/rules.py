"""Loads the active rules from nodes over HTTP and keeps them current with `control.policy.v1`.

Each loaded rule is proven from the genesis hash, as are the partition heads at the same height. The consumer resumes
exactly after these heads, and reloads the rules after a gap.

No proof shows that a node's list is complete. A load therefore merges the lists of f+1 nodes at one height, which
include an honest node. If fewer nodes are given, all must answer. A height older than the known records is refused.
"""

import json
import logging
import socket
import time
from base64 import b64decode
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import closing, suppress
from copy import copy
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from itertools import islice
from threading import Event, Timer
from types import SimpleNamespace
from urllib.parse import urlencode, urlsplit

from .consensus import Decision, DecisionCertificate
from .kafka import follow_records
from .limits import KIB, PARTITIONS_MAX
from .messages import POLICY_RULE, SUBJECT
from .protobuf import decode
from .receipt import CERTIFICATE, HISTORY, PATH, HistoryProof, prove
from .records import GAP, NEXT, REFUSED, RecordVerifier
from .refusal import Refusal, ensure
from .schema import HASH, NUMBER, U8, U16, Blob, ListOf, Maybe, Record, Row, Text, decode_canonical
from .state import StateProof, check_state
from .tokens import token_headers

POLICY = "control.policy.v1"
# Keys of the state (docs/reference/state.md): the prefix of all rules, and the newest numbers of the topic of rules.
RULES_PREFIX, HEADS_KEY = bytes([11, 1]), bytes([17, 1, 0, 6])
AUTOMATIC = 1
# The number of old offsets to read. These offsets include a commits record, which reveals a lagging node.
TAIL = 16
# The size limit of a page of 200 rules with their proofs.
ANSWER_BYTES_MAX = 8192 * KIB
# An answer may take 10 s. A node that lacks the height, or limits the rate, is asked 3 times, with a pause of 1 s.
WAIT_S, TRIES, PAUSE_S = 10, 3, 1
# A node has 60 s for all pages, plus 50 ms for each proven rule, so tiny slow pages cannot stall a load.
LIST_S, RULE_S = 60, 0.05
# The errors that an unreachable or misbehaving node can cause.
BAD_ANSWER = (OSError, HTTPException, Refusal, ValueError, LookupError, TypeError, OverflowError, RecursionError)

log = logging.getLogger(__name__)


class RuleRow(Record):
    """A rule as stored in the state."""

    NAME, BYTES_MAX = "rule row", 2 * KIB
    FIELDS = {
        "subject": Row(Text(32), Text(256)),
        "origin": U8,
        "action": U8,
        "scope": Text(BYTES_MAX),
        "priority": U16,
        "made_at_ms": NUMBER,
        "expires_at_ms": NUMBER,
        "reason": Blob(BYTES_MAX),
        "rests_on": ListOf(HASH, 16),
        "by": Maybe(HASH),
    }

    def as_record(self):
        """The same rule as a `PolicyRule`."""
        same = ("action", "scope", "priority", "made_at_ms", "expires_at_ms", "rests_on")
        return POLICY_RULE.new(
            subject=SUBJECT.new(kind=self.subject[0], value=self.subject[1]),
            automatic=self.origin == AUTOMATIC,
            reason=self.reason.decode("utf-8", "replace"),
            **{name: getattr(self, name) for name in same},
        )


class HeadsRow(Record):
    """The newest number of each partition of a topic."""

    NAME, BYTES_MAX = "heads row", 64 * KIB
    FIELDS = {"seqs": ListOf(NUMBER, PARTITIONS_MAX)}


def follow_rules(settings: dict, genesis: bytes, chain: bytes, nodes: list, tls=None, token: str | None = None):
    """Yields the list of unlifted rules as `PolicyRule` messages, several times a second and indefinitely.

    The first list comes only after the rules are known. While a later gap cannot be filled, the last known rules are
    yielded. Without `nodes`, the function reads the whole topic and refuses a gap as `record.missing`. `tls` is an
    `ssl.SSLContext`, and `token` is an API key or a JWT.
    """
    records = RecordVerifier(genesis, chain, [POLICY])
    rules, must_load = (None, True) if nodes else ({}, False)
    for reads in follow_records(settings, records, TAIL if nodes else None):
        # The first load covers everything that was read before it.
        for read in [] if rules is None else reads:
            if read.status == NEXT:
                _apply(rules, decode(POLICY_RULE, read.leaf.value))
            elif read.status == GAP:
                ensure(
                    bool(nodes), "record.missing", f"{read.partition_id} has a gap: name nodes to load the rules from"
                )
                must_load = True
            elif read.status == REFUSED:
                log.warning("ignored offset %s of %s: %s", read.offset, read.partition_id, read.refusal)
        if must_load:
            loaded = load_rules(records, nodes, tls, token)
            if loaded is None:
                log.warning("too few nodes returned the rules; retrying")
                time.sleep(PAUSE_S)
            else:
                rules, must_load = loaded, False
        if rules is not None:
            yield list(rules.values())


def load_rules(records: RecordVerifier, nodes: list, tls=None, token: str | None = None) -> dict | None:
    """Loads the rules of the newest proven height and advances `records`.

    The function returns None if too few nodes answer.
    """
    nodes = {node: SimpleNamespace(url=urlsplit(node), tls=tls, headers=token_headers(node, token)) for node in nodes}
    faulty = (len(records.known.committees[-1].validators.content) - 1) // 3
    needed = min(faulty + 1, len(nodes))
    heights = dict(_answers(nodes, lambda node: _page(records, _get(nodes[node], {})).height))
    if not heights:
        return None
    height, enough = max(heights.values()), Event()
    try:
        lists = dict(islice(_answers(heights, lambda node: _load(records, nodes[node], height, enough)), needed))
    finally:
        enough.set()
    if len(lists) < needed:
        log.warning("%d nodes gave all rules of height %d, and %d are needed", len(lists), height, needed)
        return None
    rules = {}
    for listed, heads in lists.values():
        rules |= listed
        for partition_id, head in heads.items():
            records.skip_to(partition_id, head)
    log.info("loaded %d rules of height %d", len(rules), height)
    return rules


def _answers(nodes, ask):
    """Queries all nodes concurrently, yields each (node, result) on arrival, and logs each failure."""
    pool = ThreadPoolExecutor(max(len(nodes), 1))
    asked = {pool.submit(ask, node): node for node in nodes}
    pool.shutdown(wait=False)
    for future in as_completed(asked):
        try:
            yield asked[future], future.result()
        except BAD_ANSWER as error:
            log.warning("cannot load rules from %s: %s", asked[future], error)


def _apply(rules: dict, rule) -> None:
    # Records are ordered only within a scope, so the key includes the scope.
    key = rule.subject.kind, rule.subject.value, rule.scope, rule.action, rule.automatic
    if rule.lifted:
        rules.pop(key, None)
    else:
        rules[key] = rule


def _load(records: RecordVerifier, node, height: int, enough: Event) -> tuple:
    """The rules of all pages of one node, and the numbers of the last records that they include."""
    query, last, rules, begun = {"height": height}, b"", {}, time.monotonic()
    while True:
        if enough.is_set() or time.monotonic() - begun > LIST_S + RULE_S * len(rules):
            raise TimeoutError("the node sends its pages too slowly")
        answer = _get(node, query)
        page = _page(records, answer)
        ensure(page.height == height, "state_proof.height", "a page of another height")
        for partition_id, head in page.heads.items():
            # An earlier load can be ahead of Kafka. The records that it included are never applied again.
            known = max(records.heads.get(partition_id, 0), records.last(partition_id) or 0)
            ensure(head >= known, "record.missing", f"height {height} is behind the known records")
        for row in page.rows:
            # Keys ascend and pages are not empty, so a node cannot send pages forever.
            ensure(row.key > last, "state_proof.form", "rules out of order")
            last = row.key
            _apply(rules, decode_canonical(RuleRow, row.value).as_record())
        if not answer["next"] or not page.rows:
            return rules, page.heads
        query["from"] = answer["next"]


def _get(node, query: dict, tries: int = TRIES) -> dict:
    status, body = _request(node, query)
    if status == 200:
        return json.loads(body)
    if status not in (404, 429) or tries == 1:
        raise OSError(f"HTTP status {status}")
    time.sleep(PAUSE_S)
    return _get(node, query, tries - 1)


def _request(node, query: dict) -> tuple:
    """Returns status and body. Unlike `urlopen`, the request follows no redirect and has a total deadline."""
    if node.url.scheme == "https":
        connection = HTTPSConnection(node.url.netloc, timeout=WAIT_S, context=node.tls)
    elif node.url.scheme == "http":
        connection = HTTPConnection(node.url.netloc, timeout=WAIT_S)
    else:
        raise ValueError("a node address must begin with http:// or https://")
    with closing(connection):
        connection.request("GET", f"{node.url.path}/v1/rules?{urlencode(query)}", headers=node.headers)
        deadline = Timer(WAIT_S, _shut_down, [connection.sock])
        deadline.start()
        try:
            with connection.getresponse() as answer:
                return answer.status, answer.read(ANSWER_BYTES_MAX)
        finally:
            deadline.cancel()


def _shut_down(stream) -> None:
    # `SSLSocket.shutdown` would drop the TLS state while another thread reads.
    with suppress(OSError):
        socket.socket.shutdown(stream, socket.SHUT_RDWR)


def _page(records: RecordVerifier, answer: dict):
    """Returns the proven height, heads and rows of an answer. The unproven JSON fields are ignored."""
    decision = _decision(records, answer["proof"])
    heads = _decode(StateProof, answer["heads"])
    rows = [_decode(StateProof, rule["proof"]) for rule in answer["rules"]]
    for row in (heads, *rows):
        check_state(row, decision)
    are_rules = all(row.key.startswith(RULES_PREFIX) and row.value for row in rows)
    ensure(are_rules and heads.key == HEADS_KEY, "state_proof.form", "a row that was not asked for")
    seqs = dict(enumerate(decode_canonical(HeadsRow, heads.value).seqs if heads.value else []))
    by_partition = {
        partition_id: seqs.get(partition_id[1], 0)
        for partition_id in records.streams if partition_id[0] == POLICY
    }
    return SimpleNamespace(height=decision.height, heads=by_partition, rows=rows)


def _decision(records: RecordVerifier, proof: dict) -> Decision:
    decision = _decode(Decision, proof["decision"])
    certificate = _decode(DecisionCertificate, proof["certificate"])
    decision_proof = CERTIFICATE, certificate
    if proof["newer"]:
        path = PATH.from_cbor([b64decode(step) for step in proof["path"]])
        decision_proof = HISTORY, HistoryProof(
            decision=_decode(Decision, proof["newer"]), certificate=certificate, path=path
        )
    # A proof can record the end of an epoch, so each thread works on its own copy.
    known = copy(records.known)
    known.ends = list(known.ends)
    top = prove(SimpleNamespace(decision=decision, decision_proof=decision_proof), records.chain, known)
    live = top.ends_epoch() or not known.has_ended(top.epoch)
    ensure(live, "receipt.epoch_ended", "the certificate rests on retired keys")
    return decision


def _decode(kind, text: str):
    return decode_canonical(kind, b64decode(text))
