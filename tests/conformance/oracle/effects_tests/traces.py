"""Tests the comparison with a correct trace and with each of its values modified."""

import copy
import io
import json

from effects.compare import compare
from effects.errors import Disagreement, TraceError
from effects.exact import BUDGETS, CONDUCT, COUNTS, DUE, MARKERS, RULES, SUBJECTS
from effects.trace import RIGHTS_ACTIONS, TABLES, read_writes
from effects.tree import Tree

from .fixture import kid, assert_equal
from .sample_trace import govern, sample_trace


def result_of(lines) -> str:
    """Returns the result of comparing a trace."""
    text = "".join(json.dumps(line) + "\n" for line in lines)
    try:
        return "agree: " + compare(io.StringIO(text))
    except Disagreement as disagreement:
        return f"disagree: {disagreement}"
    except TraceError as error:
        return f"unreadable: {error}"


def correct_trace_agrees():
    outcomes = "2 authn.deny.revoked, 9 event.applied, 2 event.applied_late"
    outcomes += ", 2 governance.applied, 1 governance.stale_revision; paths: 1 refuted policy rules, 1 reviewed as stolen, 2 rules of policies, 1 second keys of an owner"
    rows = "1 gap, 2 principals, 1 roles, 9 streams"
    assert_equal(result_of(sample_trace()), f"agree: 13 events, 3 blocks; rows: {rows}; outcomes: {outcomes}")


def every_changed_value_is_compared():
    lines = sample_trace()
    columns = set()
    for block in (1, 2, 3):
        for path in paths(lines[block]["block"]["after"]):
            changed = copy.deepcopy(lines)
            parent = changed[block]["block"]["after"]
            for part in path[:-1]:
                parent = parent[part]
            parent[path[-1]] = modified(parent[path[-1]])
            found = result_of(changed)
            assert not found.startswith("agree"), f"block {block}, {path}: {found}"
            columns |= {part for part in path if isinstance(part, str)}
    assert_equal(
        {"evicted", "due_ms", "rule_changes", "low", "used", "bitmap", "first", "last"} - columns, set()
    )
    rights = {"revision", "permissions", "layer", "device", "api_keys", "issued_after_ms", "rights_revision"}
    assert_equal((rights | {"inherits", "suspended"}) - columns, set())


def every_signature_write_root_and_nonce_is_compared():
    lines = sample_trace()
    for block in (1, 2, 3):
        content = lines[block]["block"]
        signatures = [("items", index, "signed") for index in range(len(content["items"]))]
        for path in (*signatures, *paths(content["tree"], ("tree",))):
            changed = copy.deepcopy(lines)
            parent = changed[block]["block"]
            for part in path[:-1]:
                parent = parent[part]
            parent[path[-1]] = (parent[path[-1]] or "") + "00"
            found = result_of(changed)
            assert found.startswith(f"disagree: block {block}, "), f"{path}: {found}"


def paths(plain, path=()):
    """Yields the path to each compared scalar of a structure."""
    if isinstance(plain, dict) and plain:
        for name, part in plain.items():
            yield from paths(part, (*path, name))
    elif isinstance(plain, list) and plain:
        for index, part in enumerate(plain):
            yield from paths(part, (*path, index))
    elif path and plain != []:
        yield path


def modified(value):
    """Another value of the same type."""
    if isinstance(value, bool):
        return not value
    if isinstance(value, int):
        return value + 1
    if value is None:
        return "00"
    return "0" + value[1:] if value[:1] not in ("0", "") and len(value) in (64, 256) else value + "0"


def every_row_is_needed():
    lines = sample_trace()
    dropped = 0
    for block in (1, 2, 3):
        for table in TABLES:
            for index in range(len(lines[block]["block"]["after"][table])):
                changed = copy.deepcopy(lines)
                del changed[block]["block"]["after"][table][index]
                found = result_of(changed)
                assert found.startswith(f"disagree: block {block}, after, "), f"{table} {index}: {found}"
                dropped += 1
    assert dropped >= 13, dropped


def a_row_of_something_unchanged_has_to_be_right_too():
    lines = sample_trace()
    row = {"kid": kid("ops").hex(), "stream": 7, "low": 1, "used": []}
    lines[1]["block"]["after"]["streams"].append(row)
    assert_equal(result_of(lines)[:5], "agree")
    row["low"] = 2
    found = result_of(lines)
    expected = f"disagree: block 1, after, streams {kid('ops').hex()} 7, low: the reference expects 1"
    assert_equal(found.startswith(expected), True)


def every_outcome_is_compared():
    lines = sample_trace()
    for block in (1, 2, 3):
        for index, one in enumerate(lines[block]["block"]["items"]):
            action = one.get("governance", {}).get("action")
            if action not in (None, *RIGHTS_ACTIONS) or one["outcome"] == "governance.expired":
                continue
            changed = copy.deepcopy(lines)
            changed[block]["block"]["items"][index]["outcome"] = "event.seq_used"
            found = result_of(changed)
            expected = f'disagree: block {block}, item {index}: the reference expects "{one["outcome"]}"'
            assert_equal(found.startswith(expected), True)


def a_row_has_every_column_and_may_have_more():
    for table, column in (("streams", "low"), ("streams", "used")):
        lines = sample_trace()
        del lines[1]["block"]["after"][table][0][column]
        assert_equal((table, result_of(lines)[:10]), (table, "unreadable"))
    lines = sample_trace()
    for row in lines[1]["block"]["after"]["streams"]:
        row |= {"top": None}
    assert_equal(result_of(lines)[:5], "agree")
    lines[1]["block"]["after"]["nonsense"] = []
    assert_equal(result_of(lines)[:10], "unreadable")


def missing_or_changed_row_disagrees_even_with_a_matching_root():
    for space in (SUBJECTS, CONDUCT, RULES, DUE, COUNTS, MARKERS, BUDGETS):
        for value in (None, "80"):
            lines, tree = sample_trace(), Tree(bytes(32))
            block = lines[1]["block"]
            write = next(
                write for write in block["tree"]["writes"] if write["key"].startswith(f"{space:02x}")
            )
            write["value"] = value
            tree.write(read_writes(lines[0]["genesis"]["tree"]))
            tree.begin_block([bytes.fromhex(item["signed"]) for item in block["items"]])
            tree.write(read_writes(block["tree"]))
            block["tree"]["root"] = tree.root().hex()
            assert_equal(result_of(lines).split(": ")[:2], ["disagree", f"block 1, row {write['key']}"])


def equal_values_of_different_types_disagree():
    lines = sample_trace()
    lines[1]["block"]["after"]["evicted"] = False
    assert_equal(result_of(lines)[:8], "disagree")
    lines = sample_trace()
    row = {"kid": kid("ops").hex(), "stream": 7, "low": 1.0, "used": []}
    lines[1]["block"]["after"]["streams"].append(row)
    assert_equal(result_of(lines)[:8], "disagree")


def malformed_trace_is_unreadable():
    good = sample_trace()
    bad = [[], good[:1], good[1:], [good[0], good[0]], [good[0], {"blocks": {}}], [{"genesis": 1}]]
    for lines in bad:
        assert_equal(result_of(lines)[:10], "unreadable")
    for name in good[1]["block"]["items"][0]:
        lines = copy.deepcopy(good)
        del lines[1]["block"]["items"][0][name]
        assert_equal((name, result_of(lines)[:10]), (name, "unreadable"))
    for name in ("network", "chain", "protected", "keys", "principals", "parameters", "policies", "tree"):
        lines = copy.deepcopy(good)
        del lines[0]["genesis"][name]
        assert_equal(
            (name, result_of(lines)[:10]), (name, "agree: 13 " if name == "network" else "unreadable")
        )


def a_key_of_all_tenants_is_refused():
    lines = sample_trace()
    lines[0]["genesis"]["keys"][0]["tenant"] = "*"
    assert_equal(result_of(lines), "unreadable: a key of the tenant `*`")


def invalid_parameters_are_refused():
    for name, value in (("weight_floor", 0), ("gap_ms", 59_999), ("ahead_ms", 3_600_001), ("nonsense", 1)):
        lines = sample_trace()
        lines[0]["genesis"]["parameters"][name] = value
        assert_equal((name, result_of(lines)[:10]), (name, "unreadable"))
        lines = sample_trace()
        lines[1]["block"]["items"].append(govern("change_parameters", parameters={name: value}))
        assert_equal((name, result_of(lines)[:10]), (name, "unreadable"))
    lines = sample_trace()
    del lines[0]["genesis"]["parameters"]["approvals"]
    assert_equal(result_of(lines)[:10], "unreadable")
