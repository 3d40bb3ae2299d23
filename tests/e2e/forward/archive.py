"""Scenarios of the archive in PostgreSQL."""

import json
import re
from base64 import b64decode
from datetime import datetime
from hashlib import sha256

from cybermesh.genesis import open_genesis
from cybermesh.messages import CLASSES
from forwarder import Forwarder, Setup, assert_archived
from support import ROOT, assert_equal, assert_in, assert_same_list, until
from systems import Postgres
from validators import EVENTS, Cluster

Reputation = CLASSES["cybermesh.control.v1.Reputation"]


def rule(cluster: Cluster, verb: str, address: str, reason: str = "test") -> int:
    return cluster.cli("rule", verb, address, "--reason", reason)["height"]


def archived_rows(
    postgres: Postgres, name: str, height: int, namespace: str, is_complete: bool = True
) -> dict:
    """Runs the query that the documentation gives for height 5000. An incomplete archive needs it without its last line."""
    [query] = re.findall(r"```sql\n([^`]*5000[^`]*)```", (ROOT / "docs/reference/forward.md").read_text())
    lines = query.replace("5000", str(height)).splitlines()
    rows = postgres.query(name, "\n".join(lines if is_complete else lines[:-1]))
    return {key: value for space, key, value in rows if space == namespace}


def _assert_scores(cluster: Cluster, postgres: Postgres, name: str, height: int) -> int:
    """Compares the archived scores with the last record of each subject, and returns their number."""
    expected = {}
    for score in (one["score"] for one in cluster.records(height, "control.reputation.v1").values()):
        expected[f"\x0a{score['scope']}\0{score['kind']}\0{score['value']}".encode()] = (
            score["score_bp"],
            round(datetime.fromisoformat(score["at"]).timestamp() * 1000),
        )
    found = {
        key: Reputation.FromString(value)
        for key, value in archived_rows(postgres, name, height, "scores").items()
    }
    assert_equal(
        {key: (one.score_bp, one.at_ms) for key, one in found.items()}, expected, f"scores at {height}"
    )
    return len(found)


def _stop(forwarder: Forwarder, postgres: Postgres, name: str) -> int:
    """Kills the forwarder, and returns the archive's last height."""
    forwarder.stop()
    # The server may still commit the last transaction of the killed process.
    sessions = "SELECT 1 FROM pg_stat_activity WHERE datname = %s"
    until("the end of the session", lambda: not postgres.query("postgres", sessions, name))
    return postgres.height(name)


def state(setup: Setup) -> str:
    """`state_kv` has the proven rules and the published scores at three heights. A later archive has only the changes."""
    cluster, postgres = setup.cluster, setup.postgres
    strong = {"entity_value": "203.0.113.7", "severity_id": 6, "confidence_bp": 10000}
    cluster.cli("policy", "add", "score", *cluster.administrators, cwd=cluster.home)
    cluster.load(20)
    rule(cluster, "deny", "203.0.113.1")
    # The nodes prove only recent heights, so the scenario reads each list at once.
    proven = [cluster.proven_rules(rule(cluster, "deny", "203.0.113.2"))]
    sinks = [postgres.sink("whole"), postgres.sink("late") | {"begin": "newest"}]
    with Forwarder(setup, "state", sinks) as forwarder:
        forwarder.until(
            "the first height of the late archive", lambda: cluster.load(1) and postgres.height("late")
        )
        # Two producers together make an automatic rule.
        proven.append(
            cluster.proven_rules(
                cluster.apply([cluster.sign(one, **strong) for one in ("det-1", "det-2") * 2])
            )
        )
        cluster.load(20)
        proven.append(cluster.proven_rules(rule(cluster, "lift", "203.0.113.1")))
        heights, rules = zip(*proven)
        forwarder.reach(heights[-1], "whole", "late")
    assert_archived(cluster, postgres, "whole", heights[-1])
    for height, rows in proven:
        assert_equal(archived_rows(postgres, "whole", height, "rules"), rows, f"rules at {height}")
    made = {key: rules[1][key] for key in rules[1].keys() - rules[0].keys()}
    assert_equal([b"203.0.113.7" in key for key in made], [True], "the automatic rule")
    assert_equal(
        [b"203.0.113.1" in key for key in rules[1].keys() - rules[2].keys()], [True], "the lifted rule"
    )
    assert_equal(
        archived_rows(postgres, "late", heights[1], "rules"), {}, "the complete rules of the late archive"
    )
    assert_equal(
        archived_rows(postgres, "late", heights[1], "rules", False), made, "the changes in the late archive"
    )
    scores = [_assert_scores(cluster, postgres, "whole", height) for height in heights]
    assert_equal(
        b"\x0aacme\0ip\x00203.0.113.7" in archived_rows(postgres, "whole", heights[1], "scores"),
        True,
        "the high score",
    )
    return f"equal at heights {list(heights)}: {scores} scores, {[len(one) for one in rules]} rules"


def tables(setup: Setup) -> str:
    """Items, evidence, snapshots and validators equal the chain's, in a database whose owner has created the tables."""
    cluster, postgres, name = setup.cluster, setup.postgres, "tables"
    sink, kind = postgres.sink(name), "Evidence.Captured.v1"
    described = {"title": "Login of Zoë", "labels": {"user": "Zoë"}}
    evidence, repeated, rejected = (
        cluster.sign(type=kind, **described),
        cluster.sign(),
        cluster.sign(entity_value="no address"),
    )
    cluster.submit([rejected])
    cluster.apply([evidence, repeated, cluster.sign()])
    height = until("the outcome of the invalid event", lambda: cluster.outcomes.get(rejected[0]))["height"]
    height = max(height, cluster.load(1))
    members = [one.ed25519 for one in open_genesis(*cluster.trust).committee.validators.content]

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
        assert_equal(
            postgres.query(name, "SELECT version FROM schema_versions ORDER BY 1"), [(1,)], "the versions"
        )
        postgres.query(name, "INSERT INTO schema_versions VALUES (1000)")
        assert_in(
            "use a newer release",
            forwarder.start().wait_for_log("sink_stopped", name)["error"],
            "a later version",
        )
    indexes = str(
        postgres.query(name, "SELECT tablename, indexdef FROM pg_indexes WHERE schemaname = 'public'")
    )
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

    query = "SELECT convert_from(title, 'UTF8') FROM transactions WHERE convert_from(labels, 'UTF8')::jsonb ->> 'user' = 'Zoë'"
    assert_equal(
        postgres.query(name, query), [(described["title"],)], "the title of the event with the label"
    )

    query = """SELECT encode(evidence_id, 'hex'), proof, e.type, height, reporter_id, status, offender_id, "view",
        e.signature = t.signature AND e.created_at = t.created_at
        FROM evidence e LEFT JOIN transactions t ON tx_id = evidence_id"""
    producer, applied_at = cluster.keys["det-1"].key_list.kid(), events[evidence[0]]["height"]
    expected = [(*evidence, kind, applied_at, producer, "event.applied", None, None, True)]
    assert_equal(postgres.query(name, query), expected, "evidence")

    query = "SELECT version_height, state_root, meta FROM state_snapshots WHERE version_height BETWEEN 1 AND %s ORDER BY 1"
    snapshots = [
        (version, root, json.loads(meta)) for version, root, meta in postgres.query(name, query, height)
    ]
    meta = {"rows": True, "epoch": 0, "chain": cluster.trust[1].hex()}
    assert_same_list(
        snapshots, [(one.height, one.state_root, meta) for one in cluster.decisions[:height]], "snapshots"
    )

    query = """SELECT validator_id, active, updated_at = (SELECT committed_at FROM blocks ORDER BY height LIMIT 1),
        position(validator_id IN pubkey) > 0 FROM validators"""
    expected = [
        (b"foreign", False, True, False),
        (members[0], True, None, False),
        *((one, True, True, True) for one in members[1:]),
    ]
    assert_equal(sorted(postgres.query(name, query)), sorted(expected), "validators")
    return f"{len(events)} events, evidence, a repeat; {height} snapshots; {len(members)} validators, one deactivated"


def partitions(setup: Setup) -> str:
    """The documentation's SQL divides an archive in use by height, and a missing partition loses no block."""
    cluster, postgres, name = setup.cluster, setup.postgres, "partitions"
    [sql] = re.findall(
        r"```sql\n([^`]*PARTITION BY[^`]*)```", (ROOT / "docs/reference/forward.md").read_text()
    )
    sql += (
        sql.replace("transactions", "blocks")
        .replace(", idx", "")
        .replace("block_height", "height")
        .replace("tx_id", "hash")
    )
    with Forwarder(setup, name, [postgres.sink(name)]) as forwarder:
        forwarder.reach(cluster.load(3), name)
        bound = _stop(forwarder, postgres, name) + 1
        end = cluster.load(3) + 1
        postgres.query(name, sql.replace("1000000", str(bound)).replace("2000000", str(end)))

        height = cluster.load(3)
        forwarder.start().until(
            "the missing partition in the log", lambda: "no partition" in forwarder.log.read_text()
        )
        _stop(forwarder, postgres, name)
        for table in ("transactions", "blocks"):
            postgres.query(name, f"CREATE TABLE {table}_2 PARTITION OF {table} DEFAULT")
        forwarder.start().reach(height, name)

    assert_archived(cluster, postgres, name, height)
    for table in ("transactions", "blocks"):
        used = postgres.query(name, f"SELECT count(DISTINCT tableoid) FROM {table}")
        assert_equal(used, [(3,)], f"the used partitions of {table}")
    return f"three partitions, divided at heights {bound} and {end}"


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
