"""Checks further clients against the cluster of the README's three uses, in the reader's directory."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path
from urllib.request import ProxyHandler, Request, build_opener

from confluent_kafka.admin import AdminClient, ConfigResource
from support import KIT, TIMEOUT_S, Process, assert_equal, assert_in, run, run_checks, until

COMPOSE = [sys.executable, Path(__file__).with_name("docker.py"), "compose"]
KCAT = ["kcat", "-b", "127.0.0.1:9092"]
ADMINISTRATORS = ["--key", "administrators/admin-1.key", "--key", "administrators/admin-2.key"]
os.environ["CYBERMESH_HOME"] = "cluster"


def finding(address: str, **more) -> str:
    fields = {
        "type": "Anomaly.Detected.v1",
        "entity_kind": "ip",
        "entity_value": address,
        "confidence_bp": 100,
    }
    return json.dumps(fields | more) + "\n"


def ask(*command, **options) -> dict:
    return json.loads(run(["cybermesh", "--output", "json", *command], **options))


def a_first_start_logs_no_error() -> None:
    for service in ("node-1", "bridge-1", "bridge-2", "bridge-3", "bridge-4", "gateway", "forward", "agent"):
        assert_equal(re.findall('.*"level":"error".*', run([*COMPOSE, "logs", service])), [], service)


def proofs_stay_for_a_day_and_outlive_the_other_records() -> None:
    admin = AdminClient({"bootstrap.servers": "127.0.0.1:9092"})

    def retention(topic: str) -> tuple[float, int]:
        """Returns the hours for which the topic keeps a closed segment, and its limit of bytes."""
        (answer,) = admin.describe_configs([ConfigResource("topic", topic)]).values()
        settings = answer.result(TIMEOUT_S)
        return int(settings["retention.ms"].value) / 3_600_000, int(settings["retention.bytes"].value)

    assert_equal(retention("control.commits.v1"), (24, -1))
    assert_equal(retention("control.events.v1"), (20, 256 << 20))
    assert_equal(retention("ai.anomalies.v1")[0], 7 * 24)


def alternating_types_of_the_key_share_a_bundle() -> None:
    types = ["Anomaly.Scan.v1", "Anomaly.Flood.v1", "Anomaly.Scan.v1", "Rule.Other.v1", "Anomaly.Scan.v1"]
    Path("types.jsonl").write_text("".join(finding("198.51.100.26", type=name) for name in types))
    # The key may not sign the fourth event, so that event travels alone.
    assert_equal(len(run(["cybermesh", "event", "sign", "types.jsonl"]).splitlines()), 3)


def bad_lines_are_named_and_use_no_number() -> None:
    good = finding("198.51.100.20")
    bad = [
        "{\n",
        finding("198.51.100.300"),
        finding("::2", seq=1),
        finding("::2", tenant="globex"),
        "x" * 500_000 + "\n",
    ]
    bad += [finding("::2", entity_kind="ipv6"), finding("::2", created_at_ms=1_800_000_000)]
    done = subprocess.run(
        ["cybermesh", "event", "sign"],
        input="".join([good, "\n", *bad, good]),
        capture_output=True,
        text=True,
    )
    assert_equal(
        (done.returncode, re.findall(r"^line (\d)", done.stderr, re.MULTILINE)),
        (2, list("3456789")),
        done.stderr,
    )
    run([*KCAT, "-P", "-t", "ai.anomalies.v1"], input=done.stdout)

    def applied() -> list:
        items = ask("event", "list", "--subject", "198.51.100.20")["events"]
        return sorted(item["event"]["seq"] for item in items if item["outcome"]["code"] == "event.applied")

    # The service `cli` has used the number 1 of the same key, in its own copy of the directory.
    until("both events", lambda: applied() == [1, 2])


def the_json_topic_drops_no_mistake_silently() -> None:
    lines = finding("198.51.100.25", severity_id=5, tenant="other") + '{"data_base64":""}\n'
    run([*KCAT, "-P", "-t", "ai.anomalies.json"], input=lines)

    def dlq(*arguments) -> dict:
        return json.loads(run([*COMPOSE, "run", "--rm", "-T", "cli", "dlq", *arguments, "--output", "json"]))

    def listed() -> list:
        return dlq("list", "--topic", "ai.anomalies.json")["dead_letters"]

    letters = until("both dead letters", lambda: len(found := listed()) == 2 and found)
    assert_equal(
        sorted(dlq("show", letter["name"])["record"] for letter in letters), sorted(lines.splitlines())
    )


def unsigned_json_on_the_signed_topic_names_its_subject_and_the_right_topic() -> None:
    run([*KCAT, "-P", "-t", "ai.anomalies.v1"], input=finding("198.51.100.28"))
    command = [*COMPOSE, "run", "--rm", "-T", "cli", "dlq", "list", "--code", "event.unsigned", "--json"]
    [letter] = until("the dead letter", lambda: json.loads(run(command))["dead_letters"])
    assert_equal(letter["subject"], "ip 198.51.100.28")
    assert_in("ai.anomalies.json", letter["message"], "the message")


def the_audit_list_has_one_call_of_each_bridge_unless_it_is_named() -> None:
    def calls(*options) -> int:
        lines = ask("audit", "list", "--limit", "100000", *options)["lines"]
        own = (line for line in lines if line["principal"] == "cert:bridge-1" and line["log"] != "chain")
        return sum(line["result"] == "ok" for line in own)

    assert_equal((calls(), calls("--principal", "cert:bridge-1") > 1), (1, True))


def a_line_is_signed_before_the_input_ends() -> None:
    command = ["timeout", str(TIMEOUT_S), "cybermesh", "event", "sign"]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1
    ) as signer:
        signer.stdin.write(finding("198.51.100.21"))
        assert_equal(ask("event", "show", "--offline", "-", input=signer.stdout.readline())["seq"], 3)


def a_line_passes_kcat_while_the_pipe_stays_open() -> None:
    pipe = f"timeout {TIMEOUT_S} cybermesh event sign | {' '.join(KCAT)} -P -k detector -t ai.anomalies.v1"
    with subprocess.Popen(["sh", "-c", pipe], stdin=subprocess.PIPE, text=True, bufsize=1) as signer:
        signer.stdin.write(finding("198.51.100.27"))
        until("the event", lambda: ask("event", "list", "--subject", "198.51.100.27")["events"])
        assert_equal(signer.poll(), None, "the input has not ended")


def the_kit_needs_no_binary_and_works_beside_stock_stubs() -> None:
    # The README has lifted the ban on the address that stock.py queries.
    run([*COMPOSE, "run", "--rm", "-T", "cli", "rule", "deny", "203.0.113.7", "--reason", "test"])
    protos = Path("proto/cybermesh").rglob("*.proto")
    run(
        [
            sys.executable,
            "-m",
            "grpc_tools.protoc",
            "-Iproto",
            "--python_out=.",
            "--grpc_python_out=.",
            *protos,
        ]
    )
    stock = [sys.executable, "-B", "-c", Path(__file__).with_name("stock.py").read_text()]
    with_kit = os.environ | {"PATH": "", "PYTHONPATH": str(KIT)}
    for env in (os.environ, with_kit):
        assert_in("blocked True", run(stock, env=env), "the generated client")

    example, log = KIT / "examples/detector.py", Path("detector.log")
    assert_equal(len(example.read_text().splitlines()) <= 15, True, "the detector is short")
    with Process(log, [sys.executable, "-B", example, "198.51.100.22"], env=with_kit) as detector:
        detector.until("the rule", lambda: "198.51.100.22" in log.read_text())


def a_registered_directory_suffices_to_sign_and_send() -> None:
    register = [
        "auth",
        "register",
        "shop",
        "--role",
        "producer",
        "--tenant",
        "acme",
        "--signs",
        "--ca",
        "administrators/ca.key",
    ]
    run([*COMPOSE, "run", "cli", *register, *ADMINISTRATORS])
    run([*COMPOSE, "cp", "init:/srv/cluster/shop", "shop"])
    shop = os.environ | {"CYBERMESH_HOME": "shop"}
    line = run(["cybermesh", "event", "sign"], input=finding("198.51.100.23"), env=shop)
    send = ["cybermesh", "event", "send", "-", "--receipt", "shop.cmr"]
    until("the outcome", lambda: "event.applied" in run(send, range(8), input=line, env=shop))
    assert_in("verified", run(["cybermesh", "proof", "verify", "shop.cmr"], env=shop), "the receipt")


def the_gateway_names_a_missing_policy_and_a_wrong_token() -> None:
    run([*COMPOSE, "run", "cli", "policy", "disable", "crowdsec", *ADMINISTRATORS])
    Path("crowdsec.token").write_text("0123456789abcdef")
    Path("crowdsec.toml").write_text(
        'network = "cybermesh"\ntenant = "acme"\nlisten = "127.0.0.1:8080"\n'
        '[[source]]\nhttp = "/crowdsec"\nnumber = 9\npreset = "crowdsec"\ntoken_file = "crowdsec.token"\n'
    )
    with Process(
        log := Path("gateway.log"), ["cybermesh", "gateway", "--config", "crowdsec.toml"]
    ) as gateway:
        gateway.until(
            "the warning",
            lambda: all(text in log.read_text() for text in ("policy add crowdsec", "_listening")),
        )
        run(
            [
                "curl",
                "-H",
                "authorization: Bearer wrong",
                "-d",
                "[]",
                "http://127.0.0.1:8080/crowdsec",
            ]
        )
        gateway.until("the refusal", lambda: re.search("gateway_denied.*127.0.0.1", log.read_text()))
    assert_in(
        "applied", run([*COMPOSE, "run", "cli", "policy", "add", "crowdsec", *ADMINISTRATORS]), "the preset"
    )


def protoc_names_each_field_of_the_type_in_the_header() -> None:
    lines = finding("198.51.100.24", created_at_ms=2**42) + finding(
        "198.51.100.24", type="Evidence.Found.v1", payload_text="pcap"
    )
    run([*KCAT, "-P", "-t", "ai.anomalies.v1"], input=run(["cybermesh", "event", "sign"], input=lines))
    agent = [
        "agent",
        "--home",
        "agent",
        "--join",
        "cluster/agent.ticket",
        "--name",
        "laptop",
        "--file",
        "list",
        "--format",
        "plain",
    ]
    with Process(Path("agent.log"), ["cybermesh", *agent]) as agent:
        agent.until("the agent's list", Path("list").exists)
    for topic in ("agents", "audit", "commits", "dlq", "events", "evidence", "policy", "reputation"):
        first = f"{' '.join(KCAT)} -C -t control.{topic}.v1 -c 1"
        name = run(["sh", "-c", f"{first} -f %h"]).removeprefix("type=")
        text = run(
            ["sh", "-c", f"{first} -D '' | protoc -I proto --decode {name} cybermesh/control/v1/topics.proto"]
        )
        assert_in("height: ", text, topic)
        assert_equal(re.findall(r"^ *\d+[: ].*", text, re.MULTILINE), [], f"fields of {topic} without a name")


def reflection_knows_events_and_the_details_of_errors() -> None:
    grpcurl = 'grpcurl -cacert cluster/client/ca.crt -H "authorization: Bearer $(cat cluster/client.token)"'
    assert_in(
        "entity_value",
        run(["sh", "-c", f"{grpcurl} localhost:7401 describe cybermesh.event.v1.Event"]),
        "the event",
    )
    invalid = (
        f"""{grpcurl} -d '{{"subject":"1.2.3.400"}}' localhost:7401 cybermesh.api.v1.Query/GetSubject 2>&1"""
    )
    # The exit code is 64 plus the number of INVALID_ARGUMENT.
    assert_in('"reason": ', run(["sh", "-c", invalid], (67,)), "the error")


def the_console_admits_a_fresh_code_and_signs_after_a_preview() -> None:
    origin = "http://" + run([*COMPOSE, "port", "console", "7480"]).strip()
    headers = {"origin": origin, "content-type": "application/json"}

    def call(path: str, **body) -> dict:
        request = Request(origin + path, json.dumps(body).encode() if body else None, headers)
        with build_opener(ProxyHandler({})).open(request, timeout=TIMEOUT_S) as response:
            return json.load(response)

    fresh = json.loads(run([*COMPOSE, "exec", "console", "cybermesh", "console", "--code", "--output=json"]))
    headers["authorization"] = "Bearer " + call("/local/session", code=fresh["code"])["token"]
    for path in ("health", "history", "agents", "detectors", "policies", "events", "rules", "rules/pending"):
        call(f"/v1/{path}")

    action = call("/local/actions", action="deny", kind="cidr", value="198.51.100.64/30", ttl_ms=3_600_000)
    assert_equal((action["state"], action["preview"]["addresses"]), ("previewed", "4"))
    call(f"/local/actions/{action['id']}/confirm", reason="port scan")
    until("the outcome", lambda: call(f"/local/actions/{action['id']}")["state"] == "done")
    until("the rule", lambda: ask("rule", "explain", "198.51.100.65")["blocked"])


def a_bridge_is_healthy_until_it_reaches_too_few_nodes() -> None:
    health = [
        *COMPOSE,
        "exec",
        "bridge-3",
        "cybermesh",
        "node",
        "doctor",
        "--ready",
        "--metrics",
        "127.0.0.1:7403",
    ]
    run(health)
    run([*COMPOSE, "kill", "node-3"])
    until("the passed check", lambda: run(health, (0, 3)))
    for node in ("node-2", "node-4"):
        run([*COMPOSE, "kill", node])
    until("the failed check", lambda: not run(health, (0, 3)))


CHECKS = (
    a_first_start_logs_no_error,
    proofs_stay_for_a_day_and_outlive_the_other_records,
    bad_lines_are_named_and_use_no_number,
    the_json_topic_drops_no_mistake_silently,
    unsigned_json_on_the_signed_topic_names_its_subject_and_the_right_topic,
    the_audit_list_has_one_call_of_each_bridge_unless_it_is_named,
    a_line_is_signed_before_the_input_ends,
    a_line_passes_kcat_while_the_pipe_stays_open,
    the_kit_needs_no_binary_and_works_beside_stock_stubs,
    a_registered_directory_suffices_to_sign_and_send,
    the_gateway_names_a_missing_policy_and_a_wrong_token,
    protoc_names_each_field_of_the_type_in_the_header,
    reflection_knows_events_and_the_details_of_errors,
    the_console_admits_a_fresh_code_and_signs_after_a_preview,
    alternating_types_of_the_key_share_a_bundle,
    a_bridge_is_healthy_until_it_reaches_too_few_nodes,
)
sys.exit(run_checks(CHECKS))
