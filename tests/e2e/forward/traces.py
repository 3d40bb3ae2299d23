"""Follows events from OpenTelemetry's SDK through gateway, nodes, forwarder and agent into the collector rotel."""

import gzip
import json
import os
import re
import signal
import socket
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from datetime import datetime, timezone
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib.util import find_spec
from pathlib import Path
from statistics import mean, stdev
from threading import Thread
from types import SimpleNamespace

import confluent_kafka
from clusters import Cluster, dev
from forwarder import Forwarder, Logged, Setup
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.propagate import inject
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from support import SHORT, TIMEOUT_S, Process, assert_equal, free_port, listens, open_url, until
from validators import EVENTS

POLICY, DLQ = "control.policy.v1", "control.dlq.v1"
ATTACKER, SECRET = "203.0.113.9", "secret-signature"
GATEWAY = """
network = "cybermesh"
tenant = "acme"
listen = "127.0.0.1:{port}"

[[source]]
http = "/ids"
number = 21
preset = "suricata"

[[source]]
topic = "alerts"
number = 22
preset = "suricata"
begin = "oldest"

[[source]]
socket = "sign.sock"
number = 23
types = ["Scan.*"]
"""
DROPPED, EXPORTED = (f'cybermesh_spans_total{{result="{result}"}}' for result in ("dropped", "exported"))
# Each of the two clusters gets a rate that leaves two cores some room.
COST_RATE, COST_PAIRS, COST_ROUNDS, COST_ROUND_S = (1500, 2, 2, 6) if SHORT else (1500, 2, 6, 12)


def rotel(setup: Setup, stack: ExitStack, *options: str) -> tuple[Process, dict]:
    """Starts the collector, and returns it with the variable that names it."""
    port, binary = free_port(), Path(find_spec("rotel").origin).with_name("rotel-agent")
    ports = ["--otlp-http-endpoint", f"127.0.0.1:{port}", "--otlp-grpc-endpoint", f"127.0.0.1:{free_port()}"]
    process = stack.enter_context(Process(setup.logs / "rotel.log", [binary, "start", *ports, *options]))
    process.until("rotel listens", lambda: listens(port))
    return process, {"OTEL_EXPORTER_OTLP_ENDPOINT": f"http://127.0.0.1:{port}"}


class Backend:
    """Stores the spans that rotel passes on, and is also the endpoint of an HTTP sink."""

    def __init__(self, stack: ExitStack):
        self.spans, self.bytes, self.deliveries = [], b"", []
        backend = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self):
                body = self.rfile.read(int(self.headers["content-length"]))
                if self.path == "/siem":
                    backend.deliveries.append(
                        (self.headers["traceparent"], [json.loads(line) for line in body.splitlines()])
                    )
                else:
                    backend.store(gzip.decompress(body))
                self.send_response(200)
                self.send_header("content-type", "application/x-protobuf")
                self.send_header("content-length", "0")
                self.end_headers()

            def log_message(self, *_):
                pass

        server = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Handler))
        Thread(target=server.serve_forever, daemon=True).start()
        stack.callback(server.shutdown)
        self.url = f"http://127.0.0.1:{server.server_port}"

    def store(self, body: bytes) -> None:
        self.bytes += body
        for batch in ExportTraceServiceRequest.FromString(body).resource_spans:
            for span in (span for scope in batch.scope_spans for span in scope.spans):
                attributes = {
                    one.key: one.value.string_value for one in (*batch.resource.attributes, *span.attributes)
                }
                ids = {
                    "trace": span.trace_id.hex(),
                    "id": span.span_id.hex(),
                    "parent": span.parent_span_id.hex(),
                }
                times = {"start": span.start_time_unix_nano, "end": span.end_time_unix_nano}
                self.spans.append(
                    SimpleNamespace(name=span.name, error=span.status.message, of=attributes, **ids, **times)
                )

    def trace(self, traceparent: str, name: str | None = None) -> list:
        return [
            span for span in list(self.spans) if span.trace == traceparent[3:35] and name in (None, span.name)
        ]

    def expect_tree(self, traceparent: str, expected: dict) -> None:
        """Waits until the trace has exactly these paths from its root, each with its number of spans."""

        def paths() -> Counter:
            spans = {span.id: span for span in self.trace(traceparent)}

            def path(span) -> str:
                above = (
                    f"{path(spans[span.parent])} > "
                    if span.parent in spans
                    else "? > "
                    if span.parent
                    else ""
                )
                return f"{above}{span.of['service.name']}:{span.name}"

            return Counter(map(path, spans.values()))

        try:
            until("the spans", lambda: paths() >= Counter(expected))
        finally:
            assert_equal(dict(paths()), expected, "the trace")

    def records(self, topic: str) -> list:
        return [line for _, lines in list(self.deliveries) for line in lines if line["topic"] == topic]


def tree(sinks: int, agents: int = 0) -> dict:
    queue = "ids:detect > cybermesh-node:queue"
    record = f"{queue} > cybermesh-node:decision > cybermesh-node:record"
    paths = {"ids:detect > cybermesh-gateway:gateway": 1, queue: 1, f"{queue} > cybermesh-node:decision": 1}
    paths |= {"ids:detect": 1, record: 1, f"{record} > siem-feed:sink": sinks}
    return paths | ({f"{record} > cybermesh-node:agent": agents} if agents else {})


def header(span) -> str:
    return f"00-{span.trace}-{span.id}-01"


def alert(address: str, severity: int = 3) -> str:
    """Returns a record of Suricata. The policy of the preset blocks the source of severity 1."""
    flow = {"src_ip": address, "dest_ip": "192.168.0.5", "proto": "TCP", "app_proto": "http"}
    flow["http"] = {"status": 404}
    fields = {"timestamp": datetime.now(timezone.utc).isoformat(), "event_type": "alert"}
    return json.dumps(fields | flow | {"alert": {"signature": SECRET, "severity": severity}})


def metric(name: str, *addresses: str) -> list:
    def read(address: str) -> float:
        with open_url(f"http://{address}/metrics", timeout=TIMEOUT_S) as answer:
            return float(re.search(rf"^{re.escape(name)} (\S+)$", answer.read().decode(), re.MULTILINE)[1])

    return [read(address) for address in addresses]


def admin_ports(cluster: Cluster) -> list:
    return [node["admin"] for node in cluster.endpoints["nodes"]]


class Site:
    """A cluster with its bus, a gateway, a forwarder and an agent. All but the agent send their spans to rotel."""

    def __init__(self, setup: Setup, stack: ExitStack):
        self.backend, self.port, self.directory = (
            Backend(stack),
            free_port(),
            setup.directory("traced-gateway"),
        )
        exporter = ["--otlp-exporter-endpoint", self.backend.url, "--otlp-exporter-protocol", "http"]
        self.rotel, variables = rotel(setup, stack, *exporter)
        provider = TracerProvider(resource=Resource({"service.name": "ids"}), shutdown_on_exit=False)
        provider.add_span_processor(
            SimpleSpanProcessor(OTLPSpanExporter(f"{variables['OTEL_EXPORTER_OTLP_ENDPOINT']}/v1/traces"))
        )
        self.tracer = provider.get_tracer("detector")
        self.cluster = cluster = stack.enter_context(dev(setup.binary, **variables))
        self.kafka = {"bootstrap.servers": cluster.endpoints["brokers"][0], "log_level": 0}
        self.from_kafka = self.produce(alert("203.0.113.8"))
        command = [
            setup.binary,
            "agent",
            "--home",
            cluster.home / "agent",
            "--file",
            self.directory / "denied",
            "--format",
            "plain",
        ]
        stack.enter_context(Process(setup.logs / "traced-agent.log", command, env=cluster.env))
        (self.directory / "gateway.toml").write_text(GATEWAY.format(port=self.port))
        command = [setup.binary, "gateway", "--config", self.directory / "gateway.toml"]
        self.gateway = stack.enter_context(
            Logged(setup.logs / "traced-gateway.log", command, env=cluster.env | variables)
        )
        sinks = [{"name": "siem", "http": f"{self.backend.url}/siem", "topics": [EVENTS, POLICY, DLQ]}]
        sinks += [
            {"name": "lake", "kafka": self.kafka["bootstrap.servers"], "to": "lake", "topics": [POLICY]}
        ]
        traced = SimpleNamespace(env=cluster.env | variables | {"OTEL_SERVICE_NAME": "siem-feed"})
        self.forwarder = stack.enter_context(Forwarder(setup, "traced", sinks, cluster=traced))
        self.gateway.wait_for_log("gateway_listening")
        # The nodes learn the agent's height from its first acknowledgement.
        cluster.cli("rule", "deny", "198.51.100.7", "--reason", "test", "--ttl", "10m")
        cluster.cli("rule", "explain", "--coverage", "198.51.100.7", "--wait", "60s")

    def detect(self, send) -> str:
        """Calls `send` with the headers of a new span, and returns its `traceparent`."""
        with self.tracer.start_as_current_span("detect"):
            inject(headers := {})
            send(headers)
        return headers["traceparent"]

    def post(self, headers: dict, *records: str) -> None:
        with closing(HTTPConnection("127.0.0.1", self.port, timeout=TIMEOUT_S)) as connection:
            connection.request(
                "POST", "/ids", "\n".join(records), headers | {"content-type": "application/x-ndjson"}
            )
            assert_equal(
                connection.getresponse().status in (200, 202), True, "the gateway accepts the records"
            )

    def produce(self, record: str) -> str:
        producer = confluent_kafka.Producer(self.kafka)
        traceparent = self.detect(lambda headers: producer.produce("alerts", record, headers=headers))
        assert_equal(producer.flush(TIMEOUT_S), 0, "unsent records")
        return traceparent

    def sign_and_send(self, headers: dict, created_at_ms: int) -> None:
        event = {"type": "Scan.Detect.v1", "entity_kind": "ip", "entity_value": "203.0.113.9"}
        event |= {"trace": headers, "created_at_ms": created_at_ms}
        until("the socket", (self.directory / "sign.sock").exists)
        with closing(HTTPConnection("localhost")) as connection:
            connection.sock = socket.socket(socket.AF_UNIX)
            connection.sock.connect(str(self.directory / "sign.sock"))
            connection.request("POST", "/v1/sign", json.dumps(event))
            signed = connection.getresponse().read()
        with closing(HTTPConnection(self.cluster.addresses[1], timeout=TIMEOUT_S)) as connection:
            connection.request("POST", "/v1/events", signed, {"content-type": "application/octet-stream"})
            assert_equal(connection.getresponse().status in (200, 202), True, "the node admits the event")

    def kafka_header(self, topic: str, part: str) -> str | None:
        """Returns the `traceparent` of the first message of a topic that contains a text."""
        with closing(
            confluent_kafka.Consumer(self.kafka | {"group.id": "test", "enable.auto.commit": False})
        ) as consumer:
            partitions = consumer.list_topics(topic, TIMEOUT_S).topics[topic].partitions
            consumer.assign([confluent_kafka.TopicPartition(topic, number, 0) for number in partitions])
            message = until(
                f"a message of {topic}",
                lambda: (one := consumer.poll(1)) and part.encode() in one.value() and [one],
            )[0]
        return dict(message.headers() or ()).get("traceparent", b"").decode() or None


def blocking_alert_is_one_tree_and_its_records_carry_headers(site: Site) -> None:
    backend = site.backend
    parent = site.detect(lambda headers: site.post(headers, alert(ATTACKER, severity=1)))
    # One sink gets the outcome and the rule, and the other sink gets the rule.
    backend.expect_tree(parent, tree(sinks=3, agents=1))
    queue, decision, record, agent = (
        backend.trace(parent, name)[0] for name in ("queue", "decision", "record", "agent")
    )
    root = backend.trace(parent, "detect")[0]
    times = [
        root.start,
        queue.start,
        queue.end,
        decision.start,
        decision.end,
        record.start,
        record.end,
        agent.start,
        agent.end,
    ]
    assert_equal(times, sorted(times), "the order of the times")
    assert_equal(
        (agent.of["cybermesh.agent"], decision.of["cybermesh.outcome"]),
        ("acme/dev", "event.applied"),
        "attributes",
    )
    for topic in (EVENTS, POLICY):
        assert_equal(site.kafka_header(topic, ATTACKER), header(record), f"the header on {topic}")
    sinks = {
        (span.of["cybermesh.sink"], span.of["cybermesh.record.id"]): header(span)
        for span in backend.trace(parent, "sink")
    }
    (to_lake,) = [value for (name, _), value in sinks.items() if name == "lake"]
    assert_equal(site.kafka_header("lake", ATTACKER), to_lake, "the header of the Kafka sink")
    found, lines = next(
        (found, lines) for found, lines in backend.deliveries if ATTACKER in json.dumps(lines)
    )
    first = next(line for line in lines if ATTACKER in json.dumps(line))
    assert_equal(found, sinks["siem", first["record_id"]], "the header of the HTTP sink")


def rejected_event_from_a_socket_has_a_failed_decision(site: Site) -> None:
    in_an_hour_ms = int(time.time() + 3600) * 1000
    parent = site.detect(lambda headers: site.sign_and_send(headers, in_an_hour_ms))
    site.backend.expect_tree(parent, tree(sinks=2))
    assert_equal(site.backend.trace(parent, "decision")[0].error, "event.dated_ahead", "the status")


def flood_gets_100_traces_a_second_and_unsampled_events_get_none(site: Site) -> int:
    backend, unsampled = site.backend, f"00-{'7' * 32}-{'7' * 16}-00"
    site.post({"traceparent": unsampled}, alert("203.0.113.10"))
    parent = site.detect(lambda headers: site.post(headers, *[alert("203.0.113.11")] * 256))

    def events() -> list:
        return [
            (line, line["event"]["trace"]["traceparent"])
            for line in backend.records(EVENTS)
            if (line.get("event") or {}).get("trace")
        ]

    def events_with_span(name: str) -> set:
        return {span.of["cybermesh.event.id"] for span in backend.trace(parent, name)}

    until("the records", lambda: sum(found == parent for _, found in events()) == 256)
    # The event from the socket has no `event` in its record, but counts too.
    sampled = {line["id"] for line, found in events() if found not in (None, unsampled)} | {
        line["id"] for line in backend.records(DLQ)
    }
    flood, seconds, expected = {line["id"] for line, found in events() if found == parent}, Counter(), set()
    for line in (line for line in backend.records(EVENTS) if line["id"] in sampled):
        seconds[line["time_ms"] // 1000] += 1
        if seconds[line["time_ms"] // 1000] <= 100 and line["id"] in flood:
            expected.add(line["id"])
    assert_equal(len(expected) < 256, True, "the flood exceeds the limit")
    for name in ("record", "sink"):
        until(f"the spans {name}", lambda: len(events_with_span(name)) >= len(expected))
        assert_equal(events_with_span(name), expected, f"events with a span {name}")
    until(
        "the counters",
        lambda: (
            metric("cybermesh_traces_limited_total", *admin_ports(site.cluster)) == [256 - len(expected)] * 4
        ),
    )
    assert_equal(
        0 < len(until("the gateway's spans", lambda: backend.trace(parent, "gateway"))) <= 200,
        True,
        "the gateway's limit",
    )
    assert_equal(
        (backend.trace(unsampled), site.kafka_header(EVENTS, "203.0.113.10")),
        ([], None),
        "the unsampled event",
    )
    return len(expected)


def dead_collector_costs_only_spans(site: Site) -> None:
    forwarder = f"127.0.0.1:{site.forwarder.port}"
    assert_equal(sum(metric(DROPPED, forwarder, *admin_ports(site.cluster))), 0, "dropped spans")
    site.rotel.stop()

    def all_have_counted() -> bool:
        # The flood may have used up the current second.
        site.post({"traceparent": f"00-{'8' * 32}-{'8' * 16}-01"}, alert("203.0.113.12"))
        counted = (
            sum(metric(DROPPED, *admin_ports(site.cluster))),
            *metric(DROPPED, forwarder),
            site.gateway.logged("spans_dropped"),
        )
        return all(counted)

    until("the counts of dropped spans", all_have_counted)
    until("the delivery", lambda: "203.0.113.12" in json.dumps(site.backend.records(EVENTS)[-1]))
    site.gateway.stop(signal.SIGTERM)
    assert_equal(site.gateway.child.returncode, 0, "the gateway's exit code")


def traces(setup: Setup) -> str:
    """A trace that the SDK begins arrives as one tree, from each kind of source."""
    with ExitStack() as stack:
        site = Site(setup, stack)
        site.backend.expect_tree(site.from_kafka, tree(sinks=1))
        blocking_alert_is_one_tree_and_its_records_carry_headers(site)
        rejected_event_from_a_socket_has_a_failed_decision(site)
        traced = flood_gets_100_traces_a_second_and_unsampled_events_get_none(site)
        for text in ("203.0.113.", "no-address", SECRET):
            assert_equal(text.encode() in site.backend.bytes, False, f"{text} is in a span")
        dead_collector_costs_only_spans(site)
    return f"one tree from HTTP, Kafka and a socket; {traced} of 256 events of a flood traced; dropped spans counted"


def traces_cost(setup: Setup) -> str:
    """Two clusters get the same load at the same time, and one traces at its limit.

    The processor bounds the highest rate, so a share of CPU time costs the same share of that rate. The cost of the
    spans does not grow with the rate, so the share at this lower rate is an upper bound.
    """
    ratios, spans = [], 0
    for pair in range(COST_PAIRS):
        with ExitStack() as stack, ThreadPoolExecutor(2) as pool:
            variables = rotel(setup, stack, "--exporter", "blackhole")[1] | {
                "OTEL_TRACES_SAMPLER": "always_on"
            }
            # Each side starts first equally often.
            step = -1 if pair % 2 else 1
            started = [
                stack.enter_context(dev(setup.binary, "--signatures", "ed25519", **one))
                for one in (variables, {})[::step]
            ]
            traced = started[::step][0]
            for _ in range(COST_ROUNDS):
                on, off = list(pool.map(cpu_s_of_round, started))[::step]
                print(f"  CPU time of the nodes: {on:.2f} s with tracing, {off:.2f} s without")
                ratios.append(on / off)
            assert_equal(sum(metric(DROPPED, *admin_ports(traced))), 0, "dropped spans")
            spans += sum(metric(EXPORTED, *admin_ports(traced)))
    rate = spans / 4 / (len(ratios) * COST_ROUND_S)
    assert_equal(rate >= 90, True, f"{rate:.0f} traces/s reach the limit")
    cost, error = 100 * (mean(ratios) - 1), 100 * stdev(ratios) / len(ratios) ** 0.5
    report = f"{rate:.0f} traces/s among {COST_RATE} events/s cost {cost:.1f} % ± {error:.1f} of the nodes' CPU time (at most 2)"
    # The few rounds of a short run show an excess only beyond their noise.
    if cost - (2 * error if SHORT else 0) > 2:
        raise AssertionError(report)
    return report


def cpu_s_of_round(cluster: Cluster) -> float:
    def cpu_s() -> float:
        fields = [
            Path(f"/proc/{node['pid']}/stat").read_text().rpartition(")")[2].split()
            for node in cluster.endpoints["nodes"]
        ]
        return sum(int(one[11]) + int(one[12]) for one in fields) / os.sysconf("SC_CLK_TCK")

    before, keys = cpu_s(), [cluster.home / f"producers/edge-{number}.key" for number in (1, 2)]
    load = ["--rate", COST_RATE, "--seconds", COST_ROUND_S, "--signatures", "ed25519", "--keys", *keys]
    # Exit code 3 means that the outcomes came late, which a slow machine may cause.
    result = cluster.cli("bench", *load, codes=(0, 3))
    assert_equal(int(result["rounds"][0]["applied"]), COST_RATE * COST_ROUND_S, "applied events")
    return cpu_s() - before
