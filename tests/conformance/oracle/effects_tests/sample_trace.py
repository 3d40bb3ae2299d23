"""Builds a correct trace from the reference itself, which tests then modify."""

import json

from effects import rows, trace
from effects.compare import Comparison
from effects.exact import SPACES, exact_rows
from effects.parameters import DEFAULTS
from effects.requests import MEDIA_TYPE, RuleRequest
from effects.state import State
from effects.tree import Tree

from .fixture import CHAIN, HOUR, LISTED, ACCOUNTS, T0, event_id, kid, policy_file, urn

OTHER_KID = bytes([99]) * 32
REQUEST = RuleRequest(ttl_ms=HOUR, reason="scan").SerializeToString()
GRANT = {"role": "viewer", "tenant": "acme", "clearance": 2, "layer": 0, "device": None, "expires_ms": T0}
GRANT |= {"types": ["Login.*"]}
ATTRIBUTES = dict(title="", labels={}, device_id="", schema_version=1, layer=0, clearance=0, tlp=0)
ATTRIBUTES |= dict(size=99, signed_size=199, bare_size=50)


def key_row(name: str, **changed) -> dict:
    """A key as a trace writes it."""
    row = {"kid": kid(name).hex(), "tenant": ACCOUNTS[name], "types": LISTED, "algorithms": [1, 3]}
    rest = {"demand": "whole", "standing_bp": 10_000, "all_tenants": False, "owner": name}
    return row | rest | {"groups": []} | changed


def genesis() -> dict:
    """Returns the genesis line."""
    keys = [key_row(name) for name in ACCOUNTS]
    protected = [{"kind": "user", "value": "root"}]
    principals = [{"name": "cert:client", "grants": [GRANT], "api_keys": []}]
    content = {"protected": protected, "keys": keys, "principals": principals, "parameters": dict(DEFAULTS)}
    content |= {"chain": CHAIN.hex(), "policies": [policy_file()], "protocol": 1, "validators": []}
    tree = tree_line(Tree(bytes(32)), exact_rows(State(*trace.read_genesis(content))), 0)
    return {"genesis": {"network": "lab", "nonce": bytes(32).hex(), "tree": tree} | content}


def tree_line(tree, writes: dict, audit_leaves: int) -> dict:
    """Applies exact writes, and returns them with the root and the nonces."""
    tree.write(writes.items())
    listed = [{"key": key.hex(), "value": value and value.hex()} for key, value in writes.items()]
    nonces = [tree.next_audit_nonce().hex() for _ in range(audit_leaves)]
    return {"writes": listed, "root": tree.root().hex(), "nonces": nonces}


def item(number: int, name: str, outcome="event.applied", **changed) -> dict:
    """An event as a trace writes it."""
    row = {
        "id": event_id(number).hex(),
        "type": "Anomaly.Detected.v1",
        "tenant": ACCOUNTS[name],
        "producer": kid(name).hex(),
        "stream": 0,
        "seq": number,
        "created_at_ms": T0,
        "entity_kind": "ip",
        "entity_value": "203.0.113.9",
        "resource": "",
        "severity_id": 6,
        "confidence_bp": 9_000,
        "content_type": "",
        "encrypted": False,
        "payload": "",
        "algorithms": [1, 3],
        "outcome": outcome,
        "signed": bytes([number] * 64).hex(),
    }
    return row | ATTRIBUTES | changed


def govern(action: str, outcome="governance.applied", **rest) -> dict:
    """A governance transaction as a trace writes it."""
    return {"governance": {"action": action} | rest, "outcome": outcome, "signed": action.encode().hex()}


def asked(number: int, **changed) -> dict:
    """A request for a rule."""
    values = {"type": "Rule.Deny.v1", "content_type": MEDIA_TYPE, "payload": REQUEST.hex()}
    return item(number, "ops", **values | changed)


def items() -> list:
    """The items of three blocks, with every table and every governance action in them."""
    verdict = {"type": "Verdict.Refute.v1", "resource": urn(1), "created_at_ms": T0 + 2_000}
    own = {"kid": kid("b2").hex()}
    amended = {"types": ["*"], "demand": "ed25519", "standing_bp": 2_500, "all_tenants": True}
    role = {"name": "hunter", "revision": 0, "permissions": 3, "inherits": ["viewer"]}
    principal = {
        "name": "key:ci",
        "revision": 0,
        "grants": [GRANT],
        "api_keys": ["ab" * 32],
        "suspended": True,
    }
    unregistered = item(7, "a1", "authn.deny.revoked", producer=OTHER_KID.hex())
    first = [item(1, "a1"), item(2, "a2"), item(3, "b1"), asked(4), item(5, "a1"), unregistered]
    second = [
        govern("register_key", **key_row("a1", kid=OTHER_KID.hex(), standing_bp=5_000)),
        item(7, "a1", producer=OTHER_KID.hex()),
        govern("amend_key", **own, **amended, groups=["edge"]),
        item(8, "b2", algorithms=[1]),
        govern("revoke_key", "governance.key_unknown", **own),
        item(9, "b2", algorithms=[1]),
        govern("revoke_key", **own, stolen=True),
        item(10, "b2", "authn.deny.revoked"),
        govern("change_parameters", parameters={"max_age_ms": 1_000, "weight_floor": 1_000}),
        item(11, "ana", **verdict),
        item(12, "a2", "event.applied_late"),
        govern("set_rights", roles=[role], principals=[principal]),
        govern("set_rights", "governance.stale_revision", roles=[role], principals=[]),
        govern("revoke_principal", "governance.expired", name="key:ci"),
        govern("revoke_principal", name="cert:client"),
    ]
    return [(T0, first), (T0 + 2_000, second), (T0 + 2 * HOUR, [item(13, "a3", "event.applied_late")])]


def sample_trace(blocks=None) -> list:
    """Returns a complete trace with the rows that the reference changed in each block."""
    lines = [genesis()]
    comparison = Comparison(lines[0]["genesis"])
    for height, (now, content) in enumerate(blocks or items(), 1):
        before = rows.snapshot(comparison.state)
        comparison.state.begin_block(now)
        for index, one in enumerate(content):
            comparison.item(f"block {height}, item {index}", one, now)
        comparison.state.end_block(now)
        after = changed_rows(comparison.state, before)
        comparison.tree.begin_block([bytes.fromhex(one["signed"]) for one in content])
        writes = dict.fromkeys(comparison.tree.rows(SPACES)) | exact_rows(comparison.state)
        tree = tree_line(
            comparison.tree, writes | {b"\x08acme\0stream": None if height == 3 else bytes([height])}, 2
        )
        lines.append(
            {"block": {"height": height, "now_ms": now, "items": content, "after": after, "tree": tree}}
        )
    return lines


def changed_rows(state, before) -> dict:
    """Returns the rows that differ from `before`."""
    tables = {"streams": [], "roles": [], "principals": []}
    snapshot = rows.snapshot(state)
    for name, key in sorted(before.keys() | snapshot.keys(), key=repr):
        if before.get((name, key), rows.fresh(name)) == snapshot.get((name, key), rows.fresh(name)):
            continue
        if name == "roles":
            row = {"name": key} | rows.role_row(state, key)
        elif name == "principals":
            row = {"name": key} | rows.principal_row(state, key)
        else:
            row = {"kid": key[0].hex(), "stream": key[1]} | rows.stream_row(state, key)
        tables[name].append(row)
    tables["audit"] = [rows.audit_row(leaf) for leaf in state.audit]
    tables |= {"transitions": rows.transitions(state), "due_ms": state.due_ms()} | rows.reports(state)
    # The rows take the form of parsed JSON, which has no tuples.
    return json.loads(json.dumps(tables)) | {"rights_revision": state.rights.revision} | rows.limits(state)
