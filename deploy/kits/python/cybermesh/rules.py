"""The rules in force: loaded from nodes over HTTP, then kept current by the records of `control.policy.v1`.

Each loaded rule is proven from the genesis hash, and so are the numbers of the last records that the rules include. The records
go on behind exactly these numbers. After a gap the rules are loaded again.

No proof shows that a node's list is complete. All nodes are asked at one height and their lists are joined, so one honest
answer is enough. A height that lacks records which the newest commits record names is not used.
"""

import json
import logging
import time
from base64 import b64decode
from http.client import HTTPException
from types import SimpleNamespace
from urllib.error import HTTPError
from urllib.parse import urlencode
from urllib.request import urlopen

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
# 10 s for an answer. A node that lacks the height is asked 3 times; 1 s passes before any next try.
WAIT_S, TRIES, PAUSE_S = 10, 3, 1
# A node is away, or answers something else than it should.
BAD_ANSWER = (OSError, HTTPException, Refusal, ValueError, LookupError, TypeError, RecursionError)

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
                log.warning("rules are missing, and no node gives them: trying again")
                time.sleep(PAUSE_S)
            else:
                rules, must_load = loaded, False
        if rules is not None:
            yield list(rules.values())


def load_rules(records: Records, nodes: list, tls=None) -> dict | None:
    """The rules of the newest height that a node proves; `records` goes on behind them. None if no node gives them."""
    heights, rules, heads = {}, {}, None
    for node in nodes:
        try:
            heights[node] = _page(records, _get(node, {}, tls)).height
        except BAD_ANSWER as error:
            log.warning("%s gives no rules: %s", node, error)
    for node in heights:
        try:
            heads = _load(records, node, max(heights.values()), rules, tls)
        except BAD_ANSWER as error:
            log.warning("%s gives no rules: %s", node, error)
    if heads is None:
        return None
    for place, head in heads.items():
        records.go_on(place, head)
    log.info("loaded %d rules of height %d", len(rules), max(heights.values()))
    return rules


def _apply(rules: dict, rule) -> None:
    # Records are in order within one scope alone, so every scope has a rule of its own.
    key = rule.subject.kind, rule.subject.value, rule.scope, rule.action, rule.automatic
    if rule.lifted:
        rules.pop(key, None)
    else:
        rules[key] = rule


def _load(records: Records, node: str, height: int, rules: dict, tls) -> dict:
    """Adds the rules of all pages of one node, and gives the numbers of the last records that they include."""
    query, last = {"height": height}, b""
    while True:
        answer = _get(node, query, tls)
        page = _page(records, answer)
        ensure(page.height == height, "state_proof.height", "a page of another height")
        current = all(head >= records.heads.get(place, 0) for place, head in page.heads.items())
        ensure(current, "record.missing", f"height {height} is behind the records on Kafka")
        for row in page.rows:
            # Keys ascend and pages are not empty, so a node cannot go on without end.
            ensure(row.key > last, "state_proof.form", "rules out of order")
            last = row.key
            _apply(rules, decode_canonical(RuleRow, row.value).as_record())
        if not answer["next"] or not page.rows:
            return page.heads
        query["from"] = answer["next"]


def _get(node: str, query: dict, tls, tries: int = TRIES) -> dict:
    try:
        with urlopen(f"{node}/v1/rules?{urlencode(query)}", timeout=WAIT_S, context=tls) as answer:
            return json.loads(answer.read(ANSWER_BYTES_MAX))
    except HTTPError as refused:
        if refused.code != 404 or tries == 1:
            raise
    time.sleep(PAUSE_S)
    return _get(node, query, tls, tries - 1)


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
    top = prove(SimpleNamespace(decision=decision, grounds=grounds), records.chain, records.known)
    live = top.ends_epoch() or not records.known.has_ended(top.epoch)
    ensure(live, "receipt.epoch_ended", "the certificate rests on retired keys")
    return decision


def _decode(kind, text: str):
    return decode_canonical(kind, b64decode(text))
