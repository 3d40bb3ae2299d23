"""Scenarios of a gateway that dies, loses its input, or is flooded."""

import json
import re
from datetime import datetime, timezone
from types import SimpleNamespace

from chat import TOKEN, Webhook
from forwarder import Forwarder, Logged, Setup
from support import TIMEOUT_S, assert_equal, assert_in, free_port, open_url, until
from validators import Cluster

PERIOD_S = 6
FORGED = 7000
QUOTA = "policy: {name: limits, version: 1.0.0, tenant: acme, quotas: [{per: producer, events: 100/min}]}"
SOURCES = """
network = "cybermesh"
tenant = "acme"
listen = "127.0.0.1:0"
redis = "{redis}"
source = [
    {{ file = "auth.log", number = 105, preset = "sshd" }},
    {{ file = "misspelt.log", number = 1, preset = "sshd" }},
    {{ http = "/ids", number = 2, preset = "suricata" }},
    {{ redis = "ids", number = 3, preset = "suricata" }},
    {{ socket = "sign.sock", number = 4 }},
]
"""


def _shorten_periods(cluster: Cluster, *others: str) -> None:
    periods = ["agent_ack_min_ms=500", f"agent_ack_quiet_ms={PERIOD_S * 1000}"]
    cluster.cli("gov", "set", *periods, *others, *cluster.administrators)


def _sources(cluster: Cluster, field: str) -> dict:
    """Returns a field of each source, by its name within the host."""
    detectors = cluster.get("/v1/detectors")["detectors"]
    return {
        row["name"].split("/")[1]: row.get(field)
        for detector in detectors
        for row in detector.get("sources", [])
    }


def detector_silence(setup: Setup) -> str:
    """Quiet sources stay healthy, and a chat hears of a deleted log and of a killed gateway."""
    cluster, directory, webhook = setup.cluster, setup.directory("detector"), Webhook(setup)
    _shorten_periods(cluster, "max_age_ms=10000")
    (directory / "auth.log").touch()
    (directory / "gateway.toml").write_text(SOURCES.format(redis=setup.redis.url))
    command = [
        setup.binary,
        "gateway",
        "--config",
        directory / "gateway.toml",
        "--key",
        cluster.home / "producers/gateway-1.key",
    ]
    with_url = SimpleNamespace(env=cluster.env | {"WEBHOOK_URL": f"{webhook.url}/hooks/{TOKEN}"})
    healthy = dict.fromkeys(["sshd", "suricata-2", "suricata-3", "source-4"], "healthy")

    with Forwarder(setup, "silence", setup.example("chat.toml", {}), cluster=with_url) as forwarder:
        forwarder.reach(1, "silence")
        with Logged(setup.logs / "detector.log", command, env=cluster.env) as gateway:
            gateway.until("healthy sources", lambda: _sources(cluster, "state") == healthy)
            (directory / "auth.log").unlink()
            gateway.until(
                "the message about the deleted log", lambda: "/sshd` is stale" in "".join(webhook.texts)
            )
            (directory / "auth.log").touch()
            gateway.until(
                "the message about the new log", lambda: "/sshd` is healthy again" in "".join(webhook.texts)
            )
            assert_equal(len(webhook.texts), 2, "messages about a living gateway")
        forwarder.until("the messages", lambda: len(webhook.starting("Source")) >= 2 + len(healthy))
    for name in healthy:
        assert_in(f"/{name}` is stale", "".join(webhook.texts[2:]), "the messages")

    # Each source has one record for its first report, and the deleted log has two more. All later ones are about the silence.
    records = list(cluster.records(cluster.height(), "control.agents.v1").values())
    stale_s = cluster.decisions[records[2 * len(healthy) + 1]["height"] - 1].time_us / 1e6
    silence_s = stale_s - max(
        datetime.fromisoformat(at).timestamp() for at in _sources(cluster, "reported_at").values()
    )
    assert_equal(PERIOD_S < silence_s <= 3 * PERIOD_S, True, f"{silence_s} s of silence fit three periods")
    return f"{len(healthy)} sources were stale after {silence_s / PERIOD_S:.1f} periods, and the webhook heard of each"


def _alert(address: str, **flow) -> str:
    alert = {"signature": "Exploit attempt", "signature_id": 1, "severity": 1}
    record = {"timestamp": datetime.now(timezone.utc).isoformat(), "event_type": "alert", "alert": alert}
    return json.dumps(record | {"src_ip": address, "dest_ip": "192.168.0.5"} | flow) + "\n"


def forged_flood(setup: Setup) -> str:
    """An attacker is blocked although its alert follows forged ones that would use 70 minutes of the quota."""
    init = ("--producer", "ids:suricata", "--policy", "suricata")
    cluster, log, port = (
        Cluster(setup.binary, setup.root / "flooded", setup.logs, setup.stack, init=init),
        setup.root / "eve.json",
        free_port(),
    )
    _shorten_periods(cluster)
    (setup.root / "limits.yaml").write_text(QUOTA)
    cluster.cli("policy", "add", setup.root / "limits.yaml", *cluster.administrators, cwd=cluster.home)
    log.touch()
    options = [
        "--home-network",
        "192.168.0.0/16",
        "--key",
        cluster.home / "producers/ids.key",
        "--metrics",
        f"127.0.0.1:{port}",
    ]

    def counts() -> dict:
        with open_url(f"http://127.0.0.1:{port}/metrics", timeout=TIMEOUT_S) as answer:
            return {
                kind: int(count)
                for kind, count in re.findall(
                    r'gateway_records_total{kind="(\w+)".*} (\d+)', answer.read().decode()
                )
            }

    with Logged(
        setup.logs / "ids.log", [setup.binary, "gateway", "--suricata", log, *options], env=cluster.env
    ) as gateway:
        gateway.wait_for_log("gateway_following")
        answered = {"proto": "TCP", "app_proto": "http", "http": {"status": 404}}
        first, last = (_alert(f"11.9.0.{host}", **answered) for host in (1, 2))
        log.write_text(first + _alert("11.9.1.1", proto="UDP") * FORGED + last)
        gateway.until(
            "both blocks",
            lambda: all(f"11.9.0.{host}" in json.dumps(cluster.cli("rule", "list")) for host in (1, 2)),
        )
        until("the metrics", lambda: counts()["read"] == FORGED + 2 and counts()["dropped"] > 0.9 * FORGED)
        until(
            "the report",
            lambda: int(_sources(cluster, "dropped").get("suricata") or 0) == counts()["dropped"],
        )
        return f"dropped {counts()['dropped']} of {FORGED} forged alerts, and blocked both attackers"
