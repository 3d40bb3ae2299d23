"""The rules in force: loaded from nodes over HTTP, then kept current by the records of `control.policy.v1`.

Each loaded rule is proven from the genesis hash, and so are the numbers of the last records that the rules include. The records
go on behind exactly these numbers. After a gap the rules are loaded again.

No proof shows that a node's list is complete. A load therefore joins the whole lists of f+1 nodes at one height, so that one of
them is honest. If fewer nodes are named, it needs them all. A height that lacks records which are already known is not used.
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

from .agreement import Decision, DecisionCertificate
from .kafka import follow_records
from .limits import KIB, PARTITIONS_MAX
from .messages import POLICY_RULE, SUBJECT
from .protobuf import decode
from .receipt import CERTIFICATE, HISTORY, PATH, HistoryProof, prove
from .records import GAP, NEXT, REFUSED, Records
from .refusal import Refusal, ensure
from .schema import HASH, NUMBER, U8, U16, Blob, ListOf, Maybe, Record, Row, Text, decode_canonical
from .state import StateProof, check_state

POLICY = "control.policy.v1"
# Keys of the state (docs/state.md): the prefix of all rules, and the newest numbers of the topic of rules.
RULES_PREFIX, HEADS_KEY = bytes([11, 1]), bytes([17, 1, 0, 6])
AUTOMATIC = 1
# 16 offsets of the past are read: they hold a commits record, which shows whether a node is behind.
TAIL = 16
# 8 MiB for a page of 200 rules with their proofs.
ANSWER_BYTES_MAX = 8192 * KIB
# 10 s for a whole answer. A node that lacks the height is asked 3 times; 1 s passes before any next try.
WAIT_S, TRIES, PAUSE_S = 10, 3, 1
# 60 s for all pages of a node, and 50 ms more for each proven rule: tiny, slow pages cannot hold a load for hours.
LIST_S, RULE_S = 60, 0.05
# A node is away, or answers something else than it should.
BAD_ANSWER = (OSError, HTTPException, Refusal, ValueError, LookupError, TypeError, OverflowError, RecursionError)

log = logging.getLogger(__name__)


class RuleRow(Record):
    """A rule as the state holds it."""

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


def follow_rules(settings: dict, genesis: bytes, chain: bytes, nodes: list, tls=None):
    """Yields the list of rules that are not lifted, as `PolicyRule`, several times a second and for ever.

    Nothing is yielded before the rules are known. While a later gap cannot be filled, the last known rules are yielded.
    Without `nodes` it reads the topic from its beginning, and refuses a gap with `record.missing`. `tls` is an `ssl.SSLContext`.
    """
    records = Records(genesis, chain, [POLICY])
    rules, must_load = (None, True) if nodes else ({}, False)
    for reads in follow_records(settings, records, TAIL if nodes else None):
        # The first load covers everything that was read before it.
        for read in [] if rules is None else reads:
            if read.judged == NEXT:
                _apply(rules, decode(POLICY_RULE, read.leaf.value))
            elif read.judged == GAP:
                ensure(bool(nodes), "record.missing", f"{read.place} has a gap: name nodes to load the rules from")
                must_load = True
            elif read.judged == REFUSED:
                log.warning("ignored offset %s of %s: %s", read.offset, read.place, read.refusal)
        if must_load:
            loaded = load_rules(records, nodes, tls)
            if loaded is None:
                log.warning("rules are missing, and too few nodes give them: trying again")
                time.sleep(PAUSE_S)
            else:
                rules, must_load = loaded, False
        if rules is not None:
            yield list(rules.values())


def load_rules(records: Records, nodes: list, tls=None) -> dict | None:
    """The rules of the newest height that a node proves; `records` goes on behind them. None if too few nodes give them."""
    nodes = set(nodes)
    faulty = (len(records.known.committees[-1].validators.content) - 1) // 3
    needed = min(faulty + 1, len(nodes))
    heights = dict(_answers(nodes, lambda node: _page(records, _get(node, {}, tls)).height))
    if not heights:
        return None
    height, enough = max(heights.values()), Event()
    try:
        lists = dict(islice(_answers(heights, lambda node: _load(records, node, height, enough, tls)), needed))
    finally:
        enough.set()
    if len(lists) < needed:
        log.warning("%d nodes gave all rules of height %d, and %d are needed", len(lists), height, needed)
        return None
    rules = {}
    for listed, heads in lists.values():
        rules |= listed
        for place, head in heads.items():
            records.go_on(place, head)
    log.info("loaded %d rules of height %d", len(rules), height)
    return rules


def _answers(nodes, ask):
    """Asks all nodes at once. Yields node and result as they come, and logs each failure."""
    pool = ThreadPoolExecutor(max(len(nodes), 1))
    asked = {pool.submit(ask, node): node for node in nodes}
    pool.shutdown(wait=False)
    for future in as_completed(asked):
        try:
            yield asked[future], future.result()
        except BAD_ANSWER as error:
            log.warning("%s gives no rules: %s", asked[future], error)


def _apply(rules: dict, rule) -> None:
    # Records are in order within one scope alone, so every scope has a rule of its own.
    key = rule.subject.kind, rule.subject.value, rule.scope, rule.action, rule.automatic
    if rule.lifted:
        rules.pop(key, None)
    else:
        rules[key] = rule


def _load(records: Records, node: str, height: int, enough: Event, tls) -> tuple:
    """The rules of all pages of one node, and the numbers of the last records that they include."""
    query, last, rules, begun = {"height": height}, b"", {}, time.monotonic()
    while True:
        if enough.is_set() or time.monotonic() - begun > LIST_S + RULE_S * len(rules):
            raise TimeoutError("its pages come too slowly")
        answer = _get(node, query, tls)
        page = _page(records, answer)
        ensure(page.height == height, "state_proof.height", "a page of another height")
        for place, head in page.heads.items():
            # An earlier load can be ahead of Kafka. The records that it included are never applied again.
            known = max(records.heads.get(place, 0), records.last(place) or 0)
            ensure(head >= known, "record.missing", f"height {height} is behind the known records")
        for row in page.rows:
            # Keys ascend and pages are not empty, so a node cannot go on without end.
            ensure(row.key > last, "state_proof.form", "rules out of order")
            last = row.key
            _apply(rules, decode_canonical(RuleRow, row.value).as_record())
        if not answer["next"] or not page.rows:
            return rules, page.heads
        query["from"] = answer["next"]


def _get(node: str, query: dict, tls, tries: int = TRIES) -> dict:
    status, body = _request(urlsplit(node), query, tls)
    if status == 200:
        return json.loads(body)
    if status != 404 or tries == 1:
        raise OSError(f"HTTP status {status}")
    time.sleep(PAUSE_S)
    return _get(node, query, tls, tries - 1)


def _request(node, query: dict, tls) -> tuple:
    """Status and body. Unlike `urlopen`, this follows no redirect and limits the time of the whole answer."""
    if node.scheme == "https":
        connection = HTTPSConnection(node.netloc, timeout=WAIT_S, context=tls)
    elif node.scheme == "http":
        connection = HTTPConnection(node.netloc, timeout=WAIT_S)
    else:
        raise ValueError("an address begins with http:// or https://")
    with closing(connection):
        connection.request("GET", f"{node.path}/v1/rules?{urlencode(query)}")
        deadline = Timer(WAIT_S, _shut_down, [connection.sock])
        deadline.start()
        try:
            with connection.getresponse() as answer:
                return answer.status, answer.read(ANSWER_BYTES_MAX)
        finally:
            deadline.cancel()


def _shut_down(stream) -> None:
    # The method of a TLS socket would drop its TLS state under the reading thread.
    with suppress(OSError):
        socket.socket.shutdown(stream, socket.SHUT_RDWR)


def _page(records: Records, answer: dict):
    """Height, heads and rows of an answer, all proven. Its readable parts are not used."""
    decision = _decision(records, answer["proof"])
    heads = _decode(StateProof, answer["heads"])
    rows = [_decode(StateProof, rule["proof"]) for rule in answer["rules"]]
    for row in (heads, *rows):
        check_state(row, decision)
    are_rules = all(row.key.startswith(RULES_PREFIX) and row.value for row in rows)
    ensure(are_rules and heads.key == HEADS_KEY, "state_proof.form", "a row that was not asked for")
    seqs = dict(enumerate(decode_canonical(HeadsRow, heads.value).seqs if heads.value else []))
    by_place = {place: seqs.get(place[1], 0) for place in records.streams if place[0] == POLICY}
    return SimpleNamespace(height=decision.height, heads=by_place, rows=rows)


def _decision(records: Records, proof: dict) -> Decision:
    decision = _decode(Decision, proof["decision"])
    certificate = _decode(DecisionCertificate, proof["certificate"])
    grounds = CERTIFICATE, certificate
    if proof["newer"]:
        path = PATH.take([b64decode(step) for step in proof["path"]])
        grounds = HISTORY, HistoryProof(decision=_decode(Decision, proof["newer"]), certificate=certificate, path=path)
    # A proof can record the end of an epoch, and several threads run this: each works on a copy.
    known = copy(records.known)
    known.ends = list(known.ends)
    top = prove(SimpleNamespace(decision=decision, grounds=grounds), records.chain, known)
    live = top.ends_epoch() or not known.has_ended(top.epoch)
    ensure(live, "receipt.epoch_ended", "the certificate rests on retired keys")
    return decision


def _decode(kind, text: str):
    return decode_canonical(kind, b64decode(text))
