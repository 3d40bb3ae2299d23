"""Follows the rules that bind one scope: a node proves their list at one height, and Kafka has each later change.

After any loss of changes, the follower starts again from a proven list. It keeps no rule itself.
"""

import time
from base64 import b64decode
from collections.abc import Generator
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from functools import partial
from urllib.parse import quote

from . import cbor
from .cluster import AGE_S_MAX
from .consensus import Decision
from .follower import UNREACHABLE, Follower, Gap
from .kafka import Partitions
from .limits import KIB
from .messages import RuleRecord, parse
from .nodes import Node, from_base64
from .refusal import Refusal, ensure
from .state import EntryProof, SubtreeList

START, CHANGE = "start", "change"
RULES_SPACE = b"\x0b"
# The key and the value of a rule's row have less than 16 KiB, so the proven count bounds the memory of a list.
ROW_BYTES_MAX = 16 * KIB

ACTIONS = {1: "deny", 2: "allow", 3: "quarantine", 4: "suspend"}
ORIGINS = {1: "requested", 2: "policy", 3: "list", 4: "shared"}
ENDINGS = dict(
    enumerate("expired lifted refuted spared stolen_key clause_gone withdrawn unlisted".split(), 1)
)


@dataclass(frozen=True)
class Rule:
    """A rule, or its end. A later rule with the same `key` replaces it.

    `ending` is empty while the rule is active, and otherwise says why it has ended, such as `lifted` or `expired`.
    An automatic rule has a `policy` and a `clause`, an operator's rule or lift a `reason`, and a list's entry a `list`.
    An action, origin or ending of a later version is a decimal number.
    """

    key: bytes
    kind: str
    subject: str
    action: str
    scope: str
    origin: str
    priority: int
    expires_ms: int
    list: str = ""
    policy: str = ""
    clause: str = ""
    reason: str = ""
    ending: str = ""


@dataclass(frozen=True)
class RuleUpdate:
    """If `is_whole`, `rules` has all active rules at `height`, and replaces the earlier ones. Otherwise it has changes.

    `cause` is `start` for the first list, `change` for a change, and otherwise the cause of a `Gap`, with its `note`.
    The cause `unreachable` comes without rules, and every other gap with a new list.
    `stale_s` is 0, unless the chain seems to have stopped. It is then the age of the list in seconds.
    """

    height: int
    cause: str
    is_whole: bool
    rules: list[Rule]
    note: str = ""
    stale_s: float = 0.0


def follow_rules(follower: Follower, scope: str) -> Generator[RuleUpdate, None, None]:
    """Yields the rules of `*` and of each prefix of the scope, and then their changes."""
    segments = scope.split("/")
    scopes = sorted({"*", *("/".join(segments[: count + 1]) for count in range(len(segments)))})
    cause, note = START, ""
    with closing(Partitions(follower.settings)) as kafka:
        while True:
            listed = follower.start_now(kafka, f"the rules of {scope}", partial(_listed, scopes))
            yield RuleUpdate(
                follower.height, cause, True, listed.value, note, listed.age_s if listed.is_old else 0.0
            )

            for record in follower.follow(kafka):
                if not isinstance(record, Gap):
                    if (rule := _of_record(record.value)).scope in scopes:
                        yield RuleUpdate(record.height, CHANGE, False, [rule])
                elif record.cause == UNREACHABLE:
                    yield RuleUpdate(follower.height, UNREACHABLE, False, [], record.note)
                else:
                    cause, note = record.cause, record.note
                    break


def _listed(scopes: list[str], node: Node, decision: Decision) -> list[Rule]:
    """Returns the rules of these scopes in the state of a proven decision."""
    rules, deadline = [], time.monotonic() + AGE_S_MAX
    for scope in scopes:
        path, query = f"/v1/subtrees/rules/{quote(scope, safe='')}", {"height": decision.height}
        page = node.get(path, query)
        entry = from_base64(EntryProof, page["entry"])
        rows = SubtreeList(RULES_SPACE + scope.encode() + b"\0", entry, decision.state_root)
        rows.add(_rows_of(page))
        while (wanted := rows.wanted()) is not None:
            ensure(time.monotonic() < deadline, "state_proof.height", "the node sends the list too slowly")
            rows.add(_rows_of(node.get(path, query | {"from": wanted.hex()})))
        rules += [_of_row(key, value) for key, value in rows.finish().items()]
    return rules


def _rows_of(page: dict) -> list[tuple[bytes, bytes]]:
    rows = [(b64decode(row["key"]), b64decode(row["value"])) for row in page["rows"]]
    are_small = all(len(key) + len(value) <= ROW_BYTES_MAX for key, value in rows)
    ensure(are_small, "wire.too_large", "a row is larger than any rule")
    return rows


def _of_row(key: bytes, value: bytes) -> Rule:
    (kind, subject), origin, action, scope, priority, expires_ms, name, explanation = cbor.decode(value)
    rule = Rule(
        key,
        kind,
        subject,
        _name(ACTIONS, action),
        scope,
        _name(ORIGINS, origin),
        priority,
        expires_ms,
        name or "",
    )
    # A later protocol version may change the explanation, and the rule is valid without it.
    with suppress(Refusal, ValueError, LookupError, TypeError, AttributeError):
        _, reason, _, _, _, cause, *_ = cbor.decode(explanation)
        policy, clause = ("/".join(cause[0]), cause[2]) if cause else ("", "")
        return replace(rule, policy=policy, clause=clause, reason=reason.decode())
    return rule


def _of_record(value: bytes) -> Rule:
    record = parse(RuleRecord, value, "record.malformed")
    return Rule(
        key=record.row_key,
        kind=record.subject.kind,
        subject=record.subject.value,
        action=_name(ACTIONS, record.action),
        scope=record.scope,
        origin=_name(ORIGINS, record.origin),
        priority=record.priority,
        expires_ms=record.expires_at_ms,
        list=record.list,
        policy=record.cause.policy,
        clause=record.cause.clause,
        reason=record.reason,
        ending=_name(ENDINGS, record.ending) if record.lifted else "",
    )


def _name(names: dict[int, str], number: int) -> str:
    return names.get(number, str(number))
