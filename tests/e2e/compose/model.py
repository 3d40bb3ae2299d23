"""Checks further producers against the cluster of the guide "Connect a model", in the reader's directory."""

import json
import os
import re
import sys
from pathlib import Path

import numpy
from confluent_kafka import Producer
from confluent_kafka.schema_registry import SchemaRegistryClient
from confluent_kafka.schema_registry.json_schema import JSONSerializer
from confluent_kafka.serialization import MessageField, SerializationContext

from cybermesh import Home, open_key_file, sign_custody
from support import TIMEOUT_S, assert_equal, assert_in, run, run_checks, until

ROOT = Path(__file__).resolve().parents[3]
COMPOSE = [os.environ["PY"], Path(__file__).with_name("docker.py"), "compose"]
TOPIC = "ai.anomalies.json"
os.environ["CYBERMESH_HOME"] = "cluster"
kafka = Producer({"bootstrap.servers": "127.0.0.1:9092"})


def anomaly(address: str, **more) -> dict:
    fields = {"type": "Anomaly.Detected.v1", "entity_kind": "ip", "entity_value": address}
    return fields | {"severity_id": 5, "confidence": 0.93} | more


def produce(value: bytes | dict, topic: str = TOPIC) -> None:
    kafka.produce(topic, value if isinstance(value, bytes) else json.dumps(value))
    assert_equal(kafka.flush(TIMEOUT_S), 0, "undelivered records")


def ask(*command) -> dict:
    return json.loads(run(["cybermesh", "--output", "json", *command]))


def await_block(address: str) -> None:
    until(f"the block of {address}", lambda: ask("rule", "explain", address)["blocked"])


def await_letter(text: str) -> None:
    command = ["run", "--rm", "-T", "cli", "dlq", "list", "--output", "json"]
    until(f"the dead letter with {text}", lambda: text in run([*COMPOSE, *command]))


def the_example_is_short() -> None:
    assert_equal(len((ROOT / "deploy/model/forest.py").read_text().splitlines()) <= 60, True)


def the_example_spares_harmless_oddities_and_finds_many_scanners() -> None:
    requests = [(f"198.18.0.{n % 150 + 1}", f"/page/{n % 7}", 200) for n in range(3000)]
    requests += [("203.0.113.101", "/lost.jar", 404)] * 60
    requests += [("203.0.113.102", "/health", 503)] * 200
    requests += [("203.0.113.103", f"/link/{n}", 404 if n % 2 else 200) for n in range(40)]
    scanners = {f"203.0.113.{n}" for n in range(110, 130)}
    requests += [(scanner, f"/admin/{n}", 404) for scanner in scanners for n in range(100)]
    line = '{} - - [04/Jan/2027:10:00:00 +0000] "GET {} HTTP/1.1" {} 512\n'
    Path("odd.log").write_text("".join(line.format(*request) for request in requests))

    reports = run([sys.executable, ROOT / "deploy/model/forest.py", "odd.log"])
    assert_equal({report.split()[1] for report in reports.splitlines()}, scanners)


def confluents_serializer_for_json_schema_blocks() -> None:
    registry = SchemaRegistryClient.new_client({"url": "mock://"})
    serialize = JSONSerializer((ROOT / "proto/event.schema.json").read_text(), registry)
    value = serialize(anomaly("203.0.113.91"), SerializationContext(TOPIC, MessageField.VALUE))
    assert_equal(value[0], 0, "the frame")
    produce(value)
    await_block("203.0.113.91")


def doubtful_anomaly_does_not_block_and_ipv6_blocks_its_prefix() -> None:
    produce(anomaly("203.0.113.92", confidence=0.49))
    until("the event", lambda: ask("event", "list", "--subject", "203.0.113.92")["events"])
    assert_equal(ask("rule", "explain", "203.0.113.92")["blocked"], False)

    produce(anomaly("2001:db8:0:5::1"))
    await_block("2001:db8:0:5::2")


def each_topic_and_its_key_take_only_their_types() -> None:
    produce(anomaly("203.0.113.93"), "ai.evidence.json")
    await_letter("is none of Evidence.*")
    produce(anomaly("203.0.113.93"), "ai.policy.json")
    await_letter("is none of Policy.Proposed.v1")

    ids = {key["owner"]: key["id"] for key in ask("key", "list")["keys"]}
    keys = [ask("proof", "show", "key", ids[f"json-{name}"]) for name in ("gateway", "evidence", "policy")]
    limits = [key["registration"]["terms"][-1]["types"] for key in keys]
    assert_equal(limits, [["Anomaly.*"], ["Evidence.*"], ["Policy.Proposed.v1"]])


def nan_and_avro_are_named() -> None:
    produce(anomaly("203.0.113.94", confidence=float("nan")))
    await_letter("`confidence` has NaN")
    produce(b"\0\0\0\0\1\x26Anomaly.Detected.v1")
    await_letter("the record is Avro")


def the_kit_names_its_anomaly_and_signs_a_chain_of_custody() -> None:
    sensor, detector = (open_key_file(f"cluster/producers/{name}.key") for name in ("sensor", "detector"))
    with Home().producer() as producer:
        found = producer.send(anomaly("2001:db8:0:6::1", severity_id=numpy.int64(5))).result()
        evidence = anomaly("2001:db8:0:6::2", type="Evidence.Captured.v1")
        evidence["evidence"] = {"summary": "Capture", "supports": found}
        sent = producer.send(
            sign_custody(sign_custody(evidence, sensor, "captured"), detector, "read")
        ).result()

    await_block("2001:db8:0:6::3")
    until(
        "the link",
        lambda: [link["id"] for link in ask("event", "show", found.hex())["links"]] == [sent.hex()],
    )
    assert_equal(
        [hop["note"] for hop in ask("event", "show", sent.hex())["details"]["custody"]], ["captured", "read"]
    )


def the_mapping_for_consoles_has_the_types_of_the_headers() -> None:
    guide = (ROOT / "docs/guides/model.md").read_text()
    mapping = dict(re.findall(r"^\| `(control\.\w+\.v1)` \| `(.+)` \|$", guide, re.MULTILINE))
    assert_equal(len(mapping), 9)
    protos = "".join(file.read_text() for file in (ROOT / "proto/cybermesh/control/v1").glob("*.proto"))
    for topic, name in mapping.items():
        assert_in(f"message {name.removeprefix('cybermesh.control.v1.')} {{", protos, topic)
        headers = run(["kcat", "-b", "127.0.0.1:9092", "-C", "-t", topic, "-c", "1", "-e", "-q", "-f", "%h"])
        assert_equal(headers in ("", f"type={name}"), True, f"{topic} has {headers}")


CHECKS = (
    the_example_is_short,
    the_example_spares_harmless_oddities_and_finds_many_scanners,
    confluents_serializer_for_json_schema_blocks,
    doubtful_anomaly_does_not_block_and_ipv6_blocks_its_prefix,
    each_topic_and_its_key_take_only_their_types,
    nan_and_avro_are_named,
    the_kit_names_its_anomaly_and_signs_a_chain_of_custody,
    the_mapping_for_consoles_has_the_types_of_the_headers,
)
sys.exit(run_checks(CHECKS))
