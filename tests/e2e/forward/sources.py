"""Scenarios of the gateway's sources `redis` and `http`."""

import json
import random
import signal
import time
from base64 import b64decode
from itertools import islice
from urllib.error import HTTPError
from urllib.request import Request

from forwarder import Logged, Setup, dead_letters_in
from support import SHORT, TIMEOUT_S, assert_equal, assert_in, assert_same_list, free_port, open_url
from validators import EVENTS

SETTINGS = """
network = "cybermesh"
tenant = "acme"
{top}

[[source]]
{source}
number = {number}

[source.event]
type = "{kind}"
entity_kind = "ip"
entity_value = "${{record.ip}}"
severity_id = 2
confidence_bp = 1000
layer = "${{record.?layer.orValue(0)}}"
clearance = "${{record.?clearance.orValue(0)}}"
"""


def new_gateway(
    setup: Setup, producer: str, suffix: str = "", number: int = 0, top: str = "", **settings
) -> Logged:
    config, key = setup.root / f"{producer}{suffix}.toml", setup.cluster.home / f"producers/{producer}.key"
    config.write_text(SETTINGS.format(number=number, top=top, **settings))
    command = [setup.binary, "gateway", "--config", config, "--key", key]
    return Logged(setup.logs / f"{producer}{suffix}.log", command, env=setup.cluster.env)


def dead_entries(setup: Setup, stream: str) -> list:
    """Returns the place and the code of each dead letter of a Redis stream."""
    letters = [
        letter for path in setup.cluster.home.glob("producers/*.dead") for letter in dead_letters_in(path)
    ]
    return [
        (letter["place"], letter["code"]) for letter in letters if letter["place"].startswith(f"{stream}#")
    ]


def applied_numbers(setup: Setup, kind: str, first: int) -> list:
    """Returns the sorted numbers in the applied events of a type. No event after the height `first` may be rejected."""
    records = [
        record for record in setup.cluster.records(setup.cluster.load(1)).values() if record["height"] > first
    ]
    assert_equal([record for record in records if record["topic"] == "control.dlq.v1"], [], "rejected events")
    applied = [record["event"] for record in records if record["topic"] == EVENTS and record.get("event")]
    return sorted(
        json.loads(b64decode(event["payload"]))["number"] for event in applied if event["type"] == kind
    )


def post(url: str, body: str, **headers: str) -> tuple:
    """Returns the status and the JSON of a gateway's answer."""
    request = Request(url, body.encode(), {"content-type": "application/json"} | headers)
    try:
        with open_url(request, timeout=TIMEOUT_S) as answer:
            return answer.status, json.load(answer)
    except HTTPError as refusal:
        return refusal.code, json.load(refusal)


def gateway_http(setup: Setup) -> str:
    """A posted record gets the id and the outcome of its event, and a refused record gets 422."""
    cluster, address = setup.cluster, f"127.0.0.1:{free_port()}"

    def send_request(body: str) -> tuple:
        return post(f"http://{address}/alerts", body)

    record, answers = json.dumps({"ip": "11.2.0.1", "layer": 3, "clearance": 5}), []
    top, source = f'listen = "{address}"', 'http = "/alerts"'
    with new_gateway(setup, "gateway-1", top=top, source=source, kind="Scan.Posted.v1") as gateway:
        gateway.wait_for_log("gateway_listening")
        answers.append(send_request(record))
        refusals = [send_request(body) for body in ('{"ip": "11.2.0.1", "layer": "top"}', "{")]
        # The gateway signs this record, and the chain rejects the event.
        status, rejected = send_request('{"ip": "no address"}')
        assert_equal((status, rejected["events"][0]["outcome"]), (200, "event.subject"), "the rejected event")
        # A restarted gateway must not use a sequence number again.
        gateway.stop()
        gateway.start().wait_for_log("gateway_listening", beyond=1)
        answers.append(send_request(record))
    assert_equal(
        [(status, bool(problem["code"])) for status, problem in refusals], [(422, True)] * 2, "refusals"
    )
    for status, report in answers:
        (answer,) = report["events"]
        assert_equal((status, answer["outcome"]), (200, "event.applied"), "the answer")
        assert_equal(answer["height"], cluster.applied([answer["id"]]), "the height in the answer")
        event = cluster.outcomes[answer["id"]]["event"]
        assert_equal(
            (event["layer"], event["clearance"], b64decode(event["payload"]).decode()),
            (3, 5, record),
            "the event",
        )
    return f"200 with id and outcome, also after a kill; 422 with {', '.join(problem['code'] for _, problem in refusals)}"


def gateway_redis(setup: Setup) -> str:
    """Each entry becomes one applied event, although the gateway is killed while it works."""
    kills, size = (3, 100) if SHORT else (10, 5000)
    cluster, client, kind = setup.cluster, setup.redis.client, "Scan.Streamed.v1"
    first = cluster.load(1)

    def events() -> list:
        return [one for one in list(cluster.outcomes.values()) if one.get("event", {}).get("type") == kind]

    def add(numbers) -> str:
        with client.pipeline() as pipeline:
            for number in numbers:
                pipeline.xadd(
                    "inbound", {"json": json.dumps({"ip": f"11.3.0.{number % 100}", "number": number})}
                )
            return pipeline.execute()[-1]

    invalid = client.xadd("inbound", {"json": "{"})
    client.xadd("inbound", {"json": '{"number": -1}'})  # The mapping filters a record without a subject.
    top, source = f'redis = "{setup.redis.url}"', 'redis = "inbound"\nbegin = "oldest"'
    with new_gateway(setup, "gateway-2", top=top, source=source, kind=kind) as gateway:
        for number in range(kills):
            # The second half arrives just before the kill, so that events are in flight.
            moment = number * size + random.randrange(1, size // 2)
            numbers = iter(range(number * size, (number + 1) * size))
            add(islice(numbers, size // 2))
            gateway.until("applied events", lambda: len(events()) >= moment)
            last = add(numbers)
            time.sleep(random.uniform(0, 0.1))
            gateway.stop()
            gateway.start()
            print(f"  kill {number + 1} of {kills} after {len(events())} events")
        position = "cybermesh:gateway:cybermesh-gateway:inbound"
        gateway.until("the last entry", lambda: (client.get(position) or "").startswith(f"{last} "))
        gateway.stop(signal.SIGTERM)
    assert_same_list(
        applied_numbers(setup, kind, first), list(range(kills * size)), "numbers in the applied events"
    )
    assert_equal(gateway.logged("gateway_numbers_skipped"), [], "skipped numbers")
    assert_equal(dead_entries(setup, "inbound"), [(f"inbound#{invalid}", "event.malformed")], "dead letters")
    return f"{kills * size} entries, {kills} kills: one event each; one dead letter"


def gateway_retry(setup: Setup) -> str:
    """`dlq` lists and shows the dead letters of a stream, and retries each once after the mapping is corrected."""
    cluster, client, kind, size = setup.cluster, setup.redis.client, "Scan.Retried.v1", 300
    first, config = cluster.load(1), setup.root / "gateway-2retry.toml"
    records = [json.dumps({"ip": "11.6.0.1", "layer": "top", "number": number}) for number in range(size)]
    for record in records:
        client.xadd("retried", {"json": record})
    top, source = f'redis = "{setup.redis.url}"', 'redis = "retried"\nbegin = "oldest"'

    def dlq(*arguments) -> dict:
        return cluster.cli("dlq", *arguments, "--topic", "gateway-2.key.77.dead")

    with new_gateway(setup, "gateway-2", "retry", number=77, top=top, source=source, kind=kind) as gateway:
        gateway.until("the dead letters", lambda: len(dead_entries(setup, "retried")) == size)
        file = cluster.home / "producers/gateway-2.key.77.dead"
        gateway.until(
            "their confirmation", lambda: file.read_text().count(dead_letters_in(file)[-1]["id"]) == 2
        )
        gateway.stop(signal.SIGTERM)
        listed = dlq("list")
        assert_equal(listed["result"], f"{size} dead letters", "the list")
        assert_in(dlq("show", listed["dead_letters"][0]["name"])["record"], records, "the record")
        config.write_text(config.read_text().replace('"${record.?layer.orValue(0)}"', "0"))
        gateway.start()
        results = [dlq("retry", "--all")["result"] for _ in range(2)]
        assert_equal(results, [f"records written again: {count}" for count in (size, 0)], "two retries")
    assert_same_list(applied_numbers(setup, kind, first), list(range(size)), "numbers in the applied events")
    return f"{size} dead letters became one event each"


def gateway_pair(setup: Setup) -> str:
    """Two processes on one stream apply each entry once. They report a new stream with lower IDs, and the remedy works."""
    size = 200 if SHORT else 2000
    cluster, client, kind = setup.cluster, setup.redis.client, "Scan.Shared.v1"
    first, position = cluster.load(1), "cybermesh:gateway:cybermesh-gateway:shared"
    settings = {
        "top": f'redis = "{setup.redis.url}"',
        "source": 'redis = "shared"\nbegin = "oldest"',
        "kind": kind,
    }
    one, other = (new_gateway(setup, "gateway-3", suffix, **settings) for suffix in "ab")

    def add(number: int, entry: str = "*") -> str:
        return client.xadd(
            "shared", {"json": json.dumps({"ip": f"11.4.0.{number % 100}", "number": number})}, entry
        )

    def finish(entry: str) -> None:
        one.until(f"entry {entry}", lambda: (client.get(position) or "").startswith(f"{entry} "))

    with one, other:
        for gateway in (one, other):
            gateway.wait_for_log("gateway_resume")
        for start in range(0, size, 50):
            finish([add(number) for number in range(start, start + 50)][-1])
        # An entry's ID gives its event's time, so the lower ID has to be recent.
        oldest_ms = int(client.xrange("shared", count=1)[0][0].partition("-")[0])
        client.delete("shared")
        lower = add(size, f"{oldest_ms - 1}-0")
        for gateway in (one, other):
            lines = gateway.until(
                "the report of lower IDs",
                lambda: [
                    line for line in gateway.logged("gateway_retry") if f"ends at {lower}," in line["error"]
                ],
            )
            assert_in(f"delete the Redis key {position}", lines[0]["error"], "the remedy")
        client.delete(position)
        finish(lower)
    assert_same_list(
        applied_numbers(setup, kind, first), list(range(size + 1)), "numbers in the applied events"
    )
    assert_equal(dead_entries(setup, "shared"), [], "dead letters")
    return (
        f"{size} entries, two processes: each applied once; gateway_retry for lower IDs, and the remedy works"
    )


def gateway_undecided(setup: Setup) -> str:
    """The position stays before an entry while the chain cannot decide its event."""
    cluster, client, kind = setup.cluster, setup.redis.client, "Scan.Waiting.v1"
    key, paused = "cybermesh:gateway:cybermesh-gateway:waiting", cluster.nodes[2:]
    settings = {
        "top": f'redis = "{setup.redis.url}"',
        "source": 'redis = "waiting"\nbegin = "oldest"',
        "kind": kind,
    }

    def position() -> str:
        return client.get(key).partition(" ")[0]

    with new_gateway(setup, "gateway-3", "c", **settings) as gateway:
        gateway.wait_for_log("gateway_resume")
        cluster.load(1)
        try:
            # The first node still proves the state, but two nodes are no quorum.
            for node in paused:
                node.child.send_signal(signal.SIGSTOP)
            entry = client.xadd("waiting", {"json": '{"ip": "11.5.0.1"}'})
            gateway.until("the reserved number", lambda: f"{entry} " in client.get(key))
            gateway.wait_for_log("node_failed")
            assert_equal(position(), "0-0", "the position without a quorum")
        finally:
            gateway.stop()
            for node in paused:
                node.child.send_signal(signal.SIGCONT)
        cluster.wait_until_ready()
        gateway.start().until("the position at the entry", lambda: position() == entry)
    records = cluster.records(cluster.load(1), EVENTS).values()
    assert_equal(sum(one.get("event", {}).get("type") == kind for one in records), 1, "applied events")
    return "the position waited for a quorum, and the entry gave one event after a kill"


def gateway_group(setup: Setup) -> str:
    """Consumers share a stream. One dies with events in flight, and another finishes its entries with the same events."""
    size = 100 if SHORT else 2000
    cluster, client, kind = setup.cluster, setup.redis.client, "Scan.Grouped.v1"
    first, paused = cluster.load(1), cluster.nodes[2:]
    source = 'redis = "grouped"\nconsumer_group = "detectors"\neach = "[0, 1]"'
    settings = {"top": f'redis = "{setup.redis.url}"', "source": source, "kind": kind}
    dying, heir = (new_gateway(setup, "gateway-2", f"-{number}", number, **settings) for number in (1, 2))

    def add(numbers) -> list:
        return [
            client.xadd("grouped", {"json": json.dumps({"ip": "11.8.0.1", "number": number})})
            for number in numbers
        ]

    def pending() -> list:
        return client.xpending_range("grouped", "detectors", "-", "+", 1000)

    def finish(entry: str) -> None:
        heir.until(
            "acknowledgements",
            lambda: client.xinfo_groups("grouped")[0]["last-delivered-id"] == entry and not pending(),
        )

    add([-1])
    with dying:
        dying.until("the consumer group", lambda: client.xinfo_groups("grouped"))
        (key,) = client.keys("cybermesh:gateway:*:detectors:*")
        try:
            for node in paused:
                node.child.send_signal(signal.SIGSTOP)
            add(range(5))
            dying.until("reserved numbers", lambda: "\n" in client.get(key))
            assert_equal(bool(pending()), True, "pending entries without a quorum")
        finally:
            dying.stop()
            for node in paused:
                node.child.send_signal(signal.SIGCONT)
    reserved = [int(line.split()[2]) for line in client.get(key).splitlines()[1:]]
    # Another consumer dies too.
    add([5, 6])
    client.xreadgroup("detectors", "stranger", {"grouped": ">"})
    # The dead gateway also holds an entry that is deleted before the takeover.
    (last,) = add([-2])
    client.xreadgroup("detectors", key.rpartition(":")[2], {"grouped": ">"})
    for entry in pending():
        client.xclaim("grouped", "detectors", entry["consumer"], 0, [entry["message_id"]], idle=60_000)
    client.xdel("grouped", last)
    cluster.wait_until_ready()
    with heir:
        finish(last)
        assert_equal(len(heir.logged("gateway_takeover")), 2, "takeovers")
        with dying:
            for start in range(7, size, size // 4):
                last = add(range(start, min(start + size // 4, size)))[-1]
                time.sleep(random.uniform(0, 0.1))
                heir.stop()
                heir.start()
            finish(last)
    assert_same_list(
        applied_numbers(setup, kind, first), sorted([*range(size)] * 2), "numbers in the applied events"
    )
    events = [one["event"] for one in cluster.outcomes.values() if one.get("event", {}).get("type") == kind]
    inherited = [event["seq"] for event in events if event["stream"] == 64 and event["seq"] in reserved]
    assert_same_list(sorted(inherited), reserved, "numbers of the dead consumer")
    return f"{size} entries with two events each, two takeovers, 5 kills: each event applied once, nothing pending"
