"""Scenarios of the archive in PostgreSQL."""

import json
import re
from base64 import b64decode
from hashlib import sha256

from cybermesh.genesis import open_genesis
from forwarder import Forwarder, Setup, assert_archived
from support import ROOT, assert_equal, assert_in, assert_same_list, until
from systems import Postgres
from validators import EVENTS, Cluster

SCORES, RULES = 10, 11
NAMESPACES = {SCORES: "scores", RULES: "rules"}


def rule(cluster: Cluster, verb: str, address: str, reason: str = "test") -> int:
    return cluster.cli("rule", verb, address, "--reason", reason)["height"]


def proven_rows(cluster: Cluster, height: int) -> dict:
    events = cluster.records(height, EVENTS).values()
    subjects = {(one["subject"]["kind"], one["subject"]["value"]) for one in events if one.get("subject")}
    return cluster.proven_rows(height, subjects)


def _archived_rows(postgres: Postgres, name: str, height: int) -> list:
    """Runs the query that the documentation gives for height 5000."""
    [query] = re.findall(r"```sql\n([^`]*5000[^`]*)```", (ROOT / "docs/reference/postgres.md").read_text())
    return sorted(postgres.query(name, query.replace("5000", str(height))))


def assert_rows(postgres: Postgres, name: str, height: int, proven: dict) -> None:
    expected = sorted((NAMESPACES[key[0]], key, value) for key, value in proven.items())
    assert_same_list(_archived_rows(postgres, name, height), expected, f"{name} at {height}")


def _stop(forwarder: Forwarder, postgres: Postgres, name: str) -> int:
    """Kills the forwarder, and returns the archive's last height."""
    forwarder.stop()
    # The server may still commit the last transaction of the killed process.
    sessions = "SELECT 1 FROM pg_stat_activity WHERE datname = %s"
    until("the end of the session", lambda: not postgres.query("postgres", sessions, name))
    return postgres.height(name)


def state(setup: Setup) -> str:
    """`state_kv` equals the proven rows at three heights, in an archive from the start and in a later one."""
    cluster, postgres = setup.cluster, setup.postgres
    strong = {"entity_value": "203.0.113.7", "severity_id": 6, "confidence_bp": 10000}
    cluster.load(20)
    rule(cluster, "deny", "203.0.113.1")
    heights = [rule(cluster, "deny", "203.0.113.2")]
    sinks = [postgres.sink("whole"), postgres.sink("late") | {"begin": "newest"}]
    with Forwarder(setup, "state", sinks) as forwarder:
        forwarder.until("the first height of the late archive", lambda: cluster.load(1) and postgres.height("late"))
        # Two producers together make an automatic rule.
        heights.append(cluster.apply([cluster.sign(producer, **strong) for producer in ("det-1", "det-2") * 2]))
        cluster.load(20)
        heights.append(rule(cluster, "lift", "203.0.113.1"))
        forwarder.reach(heights[-1], "whole", "late")
    assert_archived(cluster, postgres, "whole", heights[-1])
    proven = [proven_rows(cluster, height) for height in heights]
    for name, first in (("whole", 0), ("late", 1)):
        for height, rows in list(zip(heights, proven))[first:]:
            assert_rows(postgres, name, height, rows)
    rules = [{key for key in rows if key[0] == RULES} for rows in proven]
    assert_equal([b"203.0.113.7" in key for key in rules[1] - rules[0]].count(True), 1, "the automatic rule")
    assert_equal([b"203.0.113.1" in key for key in rules[1] - rules[2]], [True], "the lifted rule")
    scores = [sum(key[0] == SCORES for key in rows) for rows in proven]
    assert_equal(all(scores), True, "scores at each height")
    return f"equal at heights {heights}: {scores} scores, {[len(one) for one in rules]} rules"


def tables(setup: Setup) -> str:
    """Items, evidence, snapshots and validators equal the chain's, in a database of the first version, which the sink upgrades."""
    cluster, postgres, name = setup.cluster, setup.postgres, "tables"
    sink, kind = postgres.sink(name), "Evidence.Captured.v1"
    evidence, repeated, rejected = cluster.sign(type=kind), cluster.sign(), cluster.sign(entity_value="no address")
    cluster.submit([rejected])
    cluster.apply([evidence, repeated, cluster.sign()])
    height = until("the outcome of the invalid event", lambda: cluster.outcomes.get(rejected[0]))["height"]
    height = max(height, cluster.load(1))
    members = [one.ed25519 for one in open_genesis(*cluster.trust).validators.content]

    postgres.query(name, (ROOT / "ingest/forward/src/archive/migrations/001-tables.sql").read_text())
    # The archive seems to know a validator that has left, one that stays, and a first copy of an event.
    validator = "INSERT INTO validators (validator_id, pubkey, active) VALUES (%s, '', %s)"
    postgres.query(name, validator, b"foreign", True)
    postgres.query(name, validator, members[0], True)
    item = "INSERT INTO transactions (block_height, idx, tx_id, type, payload, outcome) VALUES (0, 0, %s, 'first', '', '')"
    postgres.query(name, item, bytes.fromhex(repeated[0]))
    with Forwarder(setup, name, [sink]) as forwarder:
        forwarder.reach(height, name)
        _stop(forwarder, postgres, name)
        assert_equal(postgres.query(name, "SELECT version FROM schema_versions"), [(2,)], "the versions")
        postgres.query(name, "INSERT INTO schema_versions VALUES (1000)")
        assert_in("use a newer program", forwarder.start().wait_for_log("sink_stopped", name)["error"], "a later version")
    indexes = str(postgres.query(name, "SELECT tablename, indexdef FROM pg_indexes WHERE schemaname = 'public'"))
    for index in ("evidence USING btree (view, height)", "validators USING btree (active)"):
        assert_in(index, indexes, "the indexes")

    query = "SELECT encode(tx_id, 'hex'), block_height, type, outcome, content_hash FROM transactions"
    items = {row[0]: row[1:] for row in postgres.query(name, query)}
    assert_equal(items[repeated[0]], (0, "first", "", None), "the repeated event")
    events = {one["id"]: one for one in cluster.records(height, EVENTS).values() if one["id"] != repeated[0]}
    for key, one in events.items():
        expected = (one["height"], "Anomaly.Detected.v1", "event.subject")
        if key != rejected[0]:
            content_hash = sha256(b64decode(one["event"]["payload"])).digest()
            expected = (one["height"], one["event"]["type"], one["outcome"]["code"], content_hash)
        assert_equal(items[key][: len(expected)], expected, f"event {key}")

    query = """SELECT encode(evidence_id, 'hex'), proof, e.type, height, reporter_id, status, offender_id, "view",
        e.signature = t.signature AND e.created_at = t.created_at
        FROM evidence e LEFT JOIN transactions t ON tx_id = evidence_id"""
    producer, applied_at = cluster.keys["det-1"].bundle.kid(), events[evidence[0]]["height"]
    expected = [(*evidence, kind, applied_at, producer, "event.applied", None, None, True)]
    assert_equal(postgres.query(name, query), expected, "evidence")

    query = "SELECT version_height, state_root, meta FROM state_snapshots WHERE version_height BETWEEN 1 AND %s ORDER BY 1"
    snapshots = [(version, root, json.loads(meta)) for version, root, meta in postgres.query(name, query, height)]
    meta = {"rows": True, "epoch": 0, "chain": cluster.trust[1].hex()}
    assert_same_list(snapshots, [(one.height, one.state_root, meta) for one in cluster.decisions[:height]], "snapshots")

    query = """SELECT validator_id, active, updated_at = (SELECT committed_at FROM blocks ORDER BY height LIMIT 1),
        position(validator_id IN pubkey) > 0 FROM validators"""
    expected = [(b"foreign", False, True, False), (members[0], True, None, False), *((one, True, True, True) for one in members[1:])]
    assert_equal(sorted(postgres.query(name, query)), sorted(expected), "validators")
    return f"{len(events)} events, evidence, a repeat; {height} snapshots; {len(members)} validators, one deactivated"


def reload(setup: Setup) -> str:
    """After heights without rows, the archive loads all rows and stores exactly their difference from the table."""
    cluster, postgres, name = setup.cluster, setup.postgres, "reload"
    kept, changed, lifted, gone, back, new = (f"203.0.113.{host}" for host in range(21, 27))
    with Forwarder(setup, name, [postgres.sink(name)]) as forwarder:
        for address in (kept, changed, lifted, gone, back):
            rule(cluster, "deny", address)
        rule(cluster, "lift", gone)
        exact = rule(cluster, "lift", back)
        rule(cluster, "lift", lifted)
        for address in (changed, back, new):
            rule(cluster, "deny", address, "another reason")
        forwarder.reach(cluster.load(3), name)
        top = _stop(forwarder, postgres, name)
        # The archive now looks as if the nodes had pruned the states after `exact`.
        postgres.query(name, "DELETE FROM state_kv WHERE version > %s", exact)
        postgres.query(name, "UPDATE state_snapshots SET meta = replace(meta, 'true', 'false') WHERE version_height > %s", exact)
        before = proven_rows(cluster, exact)
        assert_rows(postgres, name, exact, before)
        # These rows are not in the state. Their hashes are the ends of the first and the last range.
        stale = {bytes([space, end]): b"stale" for space in NAMESPACES for end in (0, 255)}
        for key, value in stale.items():
            row = NAMESPACES[key[0]], key[1:] * 32, top, key, value
            postgres.query(name, "INSERT INTO state_kv VALUES (%s, %s, %s, %s, %s)", *row)
        cluster.load(1)
        last = rule(cluster, "lift", new)
        forwarder.start().reach(last, name)
    assert_equal(_archived_rows(postgres, name, top), [], "the rows at a height that is not exact")
    after = proven_rows(cluster, top + 1)
    assert_rows(postgres, name, top + 1, after)
    assert_rows(postgres, name, last, proven_rows(cluster, last))
    before |= stale
    difference = {key: after.get(key) for key in before | after if before.get(key) != after.get(key)}
    stored = postgres.query(name, "SELECT key, value FROM state_kv WHERE version = %s ORDER BY key", top + 1)
    assert_same_list(stored, sorted(difference.items()), "the versions that the load stored")
    has_value = {
        address: [value is not None for key, value in stored if key[0] == RULES and address.encode() in key]
        for address in (kept, changed, lifted, gone, back, new)
    }
    assert_equal(has_value, {kept: [], changed: [True], lifted: [False], gone: [], back: [True], new: [True]}, "the rules")
    return f"the load of {len(after)} rows at height {top + 1} stored {len(stored)} versions"


def changed_hash(setup: Setup) -> str:
    """The archive stops at a stored block with another hash, and the other sinks go on."""
    cluster, postgres = setup.cluster, setup.postgres
    with Forwarder(setup, "changed", [postgres.sink("changed"), setup.redis.sink("beside")]) as forwarder:
        forwarder.reach(cluster.load(1), "changed")
        top = _stop(forwarder, postgres, "changed")
        postgres.query("changed", "UPDATE blocks SET hash = sha256(hash) WHERE height = %s", top)
        height = cluster.load(1)
        forwarder.start().wait_for_log("sink_stopped", "changed")
        forwarder.reach(height, "beside")
        assert_equal(forwarder.metrics("stopped"), {"changed": 1, "beside": 0}, "the metric")
    assert_equal(postgres.height("changed"), top, "the highest block")
    return f"the archive stopped at height {top}"
