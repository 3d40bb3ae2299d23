"""Loads the active rules from nodes over HTTP and keeps them current with `control.policy.v1`.

The complete list of each scope is proven from the genesis hash, as are the partition heads at the same height. The
consumer resumes exactly after these heads, and reloads the rules after a gap.

No proof shows that a height is recent. A load therefore asks f+1 nodes for their heights, or all nodes if fewer are
given, and refuses an older state. The load also refuses a state that is older than the known records.
"""

import itertools
import logging
import time
from base64 import b64decode
from concurrent.futures import ThreadPoolExecutor, as_completed
from threading import Event
from types import SimpleNamespace
from urllib.parse import quote

from .access import ALL_TENANTS, tenant_of
from .consensus import Decision
from .kafka import follow_records
from .limits import KIB, PARTITIONS_MAX, STATE_VALUE_BYTES_MAX
from .messages import RULE_CAUSE, RULE_RECORD, SUBJECT
from .nodes import BAD_ANSWER, PAUSE_S, TRIES, Node, from_base64, proven_decision
from .protobuf import decode
from .records import GAP, NEXT, REFUSED, RecordVerifier
from .refusal import TOO_NEW, Refusal, ensure
from .schema import HASH, NUMBER, U8, U16, U32, Blob, ListOf, Maybe, Record, Row, Text, decode_canonical
from .state import EntryProof, StateProof, SubtreeList, check_state
from .winner import prefixes

POLICY = "control.policy.v1"
# The key of the newest numbers of the rules' topic, and the spaces of `/v1/subtrees` (docs/reference/state.md).
HEADS_KEY = b"\x11*\0\0\x06"
SPACES = {"rules": 11, "tenants": 28, "scopes": 31}
# The number of old offsets to read. These offsets include a commits record, which reveals a lagging node.
TAIL = 16
# A node has 60 s for all pages, so tiny slow pages cannot stall a load.
LIST_S = 60

log = logging.getLogger(__name__)


class Boolean:
    """False or true. Only rows have such fields."""

    def from_cbor(self, plain):
        ensure(isinstance(plain, bool), "wire.malformed", "expected a boolean")
        return plain

    def to_cbor(self, value):
        return value


class Cause(Record):
    """The offence for which a clause made a rule."""

    FIELDS = {
        "policy": Row(Text(64), Text(64)),
        "revision": NUMBER,
        "clause": Text(64),
        "count": U8,
        "distinct": Boolean(),
        "span_ms": NUMBER,
        "offence": U32,
        "score": Maybe(Row(U16, U8)),
        "migrated": Boolean(),
        "cited": U8,
        "keys": ListOf(HASH, 109),
        "payer": Maybe(HASH),
        "partners": ListOf(Text(64), 16),
    }

    def as_message(self):
        """The same offence as a `RuleCause`."""
        same = ("revision", "clause", "count", "offence", "distinct", "span_ms", "migrated", "partners")
        score_bp, producers = self.score or (0, 0)
        return RULE_CAUSE.new(
            policy="/".join(self.policy),
            score_bp=score_bp,
            producers=producers,
            keys=sorted(set(self.keys)),
            **{name: getattr(self, name) for name in same},
        )


class RuleRow(Record):
    """A rule as stored in the state."""

    NAME, BYTES_MAX = "rule row", STATE_VALUE_BYTES_MAX
    FIELDS = {
        "subject": Row(Text(32), Text(256)),
        "origin": U8,
        "action": U8,
        "scope": Text(192),
        "priority": U16,
        "made_at_ms": NUMBER,
        "expires_at_ms": NUMBER,
        "reason": Blob(256),
        "rests_on": ListOf(HASH, 16),
        "by": Maybe(HASH),
        "height": NUMBER,
        "cause": Maybe(Cause),
        "list": Maybe(Text(32)),
        "shareable": Boolean(),
    }

    def as_record(self, key: bytes):
        """The same rule as a `RuleRecord`."""
        same = ("origin", "action", "scope", "priority", "made_at_ms", "expires_at_ms", "rests_on")
        return RULE_RECORD.new(
            subject=SUBJECT.new(kind=self.subject[0], value=self.subject[1]),
            reason=self.reason.decode("utf-8", "replace"),
            cause=None if self.cause is None else self.cause.as_message(),
            list=self.list or "",
            row_key=key,
            row_value=self.encoded(),
            **{name: getattr(self, name) for name in same},
        )


class HeadsRow(Record):
    """The newest number of each partition of a topic."""

    NAME, BYTES_MAX = "heads row", 64 * KIB
    FIELDS = {"seqs": ListOf(NUMBER, PARTITIONS_MAX)}


def follow_rules(
    settings: dict, genesis: bytes, chain: bytes, nodes: list, tls=None, token=None, scope: str | None = None
):
    """Yields the list of unlifted rules as `RuleRecord` messages, several times a second and indefinitely.

    The first list comes only after the rules are known. While a later gap cannot be filled, the last known rules are
    yielded. Without `nodes`, the function reads the whole topic and refuses a gap as `record.missing`. `tls` is an
    `ssl.SSLContext`, and `token` is an API key or a JWT. With a `scope`, such as `acme` or `acme/edge/fra-7`, the list
    has only the rules that bind it. Without one, the client needs the permission to read the rules of every tenant.
    The list includes the kill switches, which `winner.ranked` applies.

    If the chain becomes too new for the kit, the function logs an error every minute, and yields the last known rules
    once a second. Without known rules, it raises the `Refusal` `protocol.too_new`.
    """
    rules = None
    try:
        for rules in _follow_rules(settings, RecordVerifier(genesis, chain, [POLICY]), nodes, tls, token, scope):
            yield rules
    except Refusal as refusal:
        if refusal.code != TOO_NEW or rules is None:
            raise
        for second in itertools.count():
            if second % 60 == 0:
                log.error("keeping the last rules: %s", refusal)
            yield list(rules)
            time.sleep(PAUSE_S)


def _follow_rules(settings: dict, records: RecordVerifier, nodes: list, tls, token, scope: str | None):
    rules, must_load = (None, True) if nodes else ({}, False)
    for reads in follow_records(settings, records, TAIL if nodes else None):
        # The first load covers everything that was read before it.
        for read in [] if rules is None else reads:
            if read.status == NEXT:
                _apply(rules, decode(RULE_RECORD, read.leaf.value), scope)
            elif read.status == GAP:
                ensure(
                    bool(nodes), "record.missing", f"{read.partition_id} has a gap: name nodes to load the rules from"
                )
                must_load = True
            elif read.status == REFUSED:
                log.warning("ignored offset %s of %s: %s", read.offset, read.partition_id, read.refusal)
        if must_load:
            loaded = load_rules(records, nodes, tls, token, scope)
            if loaded is None:
                log.warning("too few nodes returned the rules; retrying")
                time.sleep(PAUSE_S)
            else:
                rules, must_load = loaded, False
        if rules is not None:
            yield list(rules.values())


def load_rules(records: RecordVerifier, nodes: list, tls=None, token=None, scope: str | None = None) -> dict | None:
    """Loads the rules of the newest proven height by the keys of their rows, and advances `records`.

    The function returns None if too few nodes answer, or if no node proves a complete list.
    """
    nodes = {node: Node(node, tls, token) for node in nodes}
    faulty = (len(records.known.committees[-1].validators.content) - 1) // 3
    needed = min(faulty + 1, len(nodes))
    heights = dict(_answers(nodes, lambda node: _newest(records, nodes[node], 0)[0].height))
    if not heights or len(heights) < needed:
        log.warning("%d nodes proved a height, and %d are needed", len(heights), needed)
        return None
    lowest, enough = max(heights.values()), Event()
    try:
        _, loaded = next(_answers(heights, lambda node: _load(records, nodes[node], lowest, scope, enough)))
    except StopIteration:
        return None
    finally:
        enough.set()
    rules = {key: decode_canonical(RuleRow, value).as_record(key) for key, value in loaded.rows.items()}
    for partition_id, head in loaded.heads.items():
        records.skip_to(partition_id, head)
    log.info("loaded %d rules of height %d", len(rules), loaded.height)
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


def _apply(rules: dict, rule, scope: str | None) -> None:
    if rule.lifted:
        rules.pop(rule.row_key, None)
    elif scope is None or rule.scope in prefixes(scope):
        rules[rule.row_key] = rule


def _load(records: RecordVerifier, node, lowest: int, scope: str | None, enough: Event):
    """Returns the rows of the rules at a node's newest height, with the partition heads of that height."""
    deadline = time.monotonic() + LIST_S
    decision, heads = _newest(records, node, lowest)
    for partition_id, head in heads.items():
        # An earlier load can be ahead of Kafka. The records that it included are never applied again.
        known = max(records.heads.get(partition_id, 0), records.last(partition_id) or 0)
        ensure(head >= known, "record.missing", f"height {decision.height} is behind the known records")

    def get(path: str, query: dict) -> dict:
        if enough.is_set() or time.monotonic() > deadline:
            raise TimeoutError("the node sends its pages too slowly")
        return node.get(path, query)

    tenants = _names(get, decision, "tenants", ALL_TENANTS)
    if scope is None:
        paths = [_names(get, decision, "scopes", tenant) for tenant in tenants if tenant != ALL_TENANTS]
        wanted = itertools.chain(tenants, *paths)
    elif tenant_of(scope) in tenants:
        wanted = prefixes(scope)
    else:
        raise LookupError(f"the chain has no tenant {tenant_of(scope)}; check the spelling")
    rows = {}
    for name in wanted:
        rows |= _subtree(get, decision, "rules", name)
    return SimpleNamespace(height=decision.height, heads=heads, rows=rows)


def _names(get, decision: Decision, kind: str, scope: str) -> list:
    """Returns the names in the keys of a subtree."""
    return [key.partition(b"\0")[2].decode() for key in _subtree(get, decision, kind, scope)]


def _subtree(get, decision: Decision, kind: str, scope: str) -> dict:
    """Returns all rows of a subtree in the state of a proven decision."""
    path, query = f"/v1/subtrees/{kind}/{quote(scope, safe='*')}", {"height": decision.height}
    answer = get(path, query)
    subtree = bytes([SPACES[kind], *scope.encode(), 0])
    rows = SubtreeList(subtree, from_base64(EntryProof, answer["entry"]), decision.state_root)
    while True:
        rows.add([(b64decode(row["key"]), b64decode(row["value"])) for row in answer["rows"]])
        if (wanted := rows.wanted()) is None:
            return rows.finish()
        answer = get(path, query | {"from": wanted.hex()})


def _newest(records: RecordVerifier, node, lowest: int, tries: int = TRIES) -> tuple:
    """Returns a node's newest decision, which has at least the height `lowest`, with its proven partition heads."""
    answer = node.get(f"/v1/state/heads/{POLICY}", {"proof": "true"})["proof"]
    decision, row = proven_decision(records.known, records.chain, answer["decision"]), from_base64(StateProof, answer["rows"][0])
    if decision.height < lowest:
        ensure(tries > 1, "state_proof.height", f"height {decision.height} is below {lowest}")
        time.sleep(PAUSE_S)
        return _newest(records, node, lowest, tries - 1)
    check_state(row, decision)
    ensure(row.key == HEADS_KEY, "state_proof.form", "a row that was not asked for")
    seqs = dict(enumerate(decode_canonical(HeadsRow, row.value).seqs if row.value else []))
    return decision, {(topic, number): seqs.get(number, 0) for topic, number in records.streams if topic == POLICY}
