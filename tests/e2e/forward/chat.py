"""Runs `deploy/forward/chat.toml` against a webhook that is as strict as that of a chat."""

import json
import math
import re
import time
from types import SimpleNamespace

from forwarder import Forwarder, Setup
from support import assert_equal, assert_in
from systems import Http

TOKEN = "x7secret9token"
HOSTILE = '"} ` @here <!channel> [a](http://b) evil.example \\'
DEFANGED = '`"? ? (at)here ?!channel? ?a?(http(:)//b) evil(.)example ?`'
FLOOD, PERIOD_S, PAUSE_S = 200, 3, 2
POLICY = """
policy:
  name: chat
  version: 1.0.0
  tenant: acme
  max_blocks: 10000
  rules:
    - {name: sure, condition: event.severity_id == 4, action: block, for: 1h}
    - {name: unsure, condition: event.severity_id == 3, action: propose, for: 1h}
"""


class Webhook(Http):
    """Takes one JSON object in a request. The first request gets 429, and a request during that pause is counted."""

    retry_after = PAUSE_S

    def __init__(self, setup: Setup):
        self.texts, self.paused_until, self.too_early = [], None, 0
        super().__init__(setup.root, setup.logs, setup.root, setup.stack)

    def receive(self, path: str, headers, body: bytes) -> int:
        if path != f"/hooks/{TOKEN}" or headers["content-type"] != "application/json":
            return 400
        if self.paused_until is None:
            self.paused_until = time.monotonic() + PAUSE_S
            return 429
        self.too_early += time.monotonic() < self.paused_until
        self.texts.append(json.loads(body)["text"])
        return 200

    def starting(self, words: str) -> list:
        return [text for text in self.texts if text.startswith(words)]

    def blocks(self) -> int:
        return sum("Rule: deny" in text for text in self.texts) + sum(
            int(re.search(r"\d+", text)[0]) for text in self.starting("More rules")
        )


def chat(setup: Setup) -> str:
    cluster, webhook = setup.cluster, Webhook(setup)
    cluster.cli("rule", "deny", "198.51.100.1", "--reason", "before the start")
    (setup.root / "chat.yaml").write_text(POLICY)
    cluster.cli("policy", "add", setup.root / "chat.yaml", *cluster.administrators, cwd=cluster.home)
    example = setup.example("chat.toml", {"seconds = 60": f"seconds = {PERIOD_S}"})
    with_url = SimpleNamespace(env=cluster.env | {"WEBHOOK_URL": f"{webhook.url}/hooks/{TOKEN}"})

    with Forwarder(setup, "chat", example, cluster=with_url) as forwarder:
        forwarder.reach(1, "blocks", "pending", "silence")
        begun = time.monotonic()
        cluster.cli("rule", "deny", "198.51.100.2", "--reason", HOSTILE)
        [first] = forwarder.until("the first message", lambda: webhook.starting("Rule: deny"))
        assert_in("Rule: deny ip `198.51.100.2` for `acme` until 2", first, "the block")
        assert_in(DEFANGED, first, "the reason")
        assert_equal(webhook.too_early, 0, "requests before the end of Retry-After")

        victim = {"target": "web-1"}
        for address, fields in (("11.4.0.1", {}), ("11.4.0.2", {"tlp": "RED"})):
            finding = cluster.sign(
                entity_value=address, severity_id=4, title=HOSTILE, labels=victim, **fields
            )
            cluster.apply([finding])
        secret = forwarder.until("the second block", lambda: webhook.starting("Rule: deny ip `11.4.0.2`"))
        [named] = webhook.starting(f"{DEFANGED} on `web-1`. Rule: deny ip `11.4.0.1`")
        assert_equal("web-1" in secret[0], False, f"the target of a red event follows {named}")

        flood = [cluster.sign(entity_value=f"11.2.{number}.1", severity_id=4) for number in range(FLOOD)]
        cluster.applied(cluster.submit(flood, rate=50))
        cluster.apply([cluster.sign(entity_value="11.3.0.1", severity_id=3, title="Beacon", labels=victim)])
        [pending] = forwarder.until(
            "the pending rule", lambda: webhook.starting("`Beacon` on `web-1`. Waiting")
        )
        assert_in("`ip 11.3.0.1` for `acme`: `deny, by a policy`", pending, "the pending rule")
        forwarder.until("the last summary", lambda: webhook.blocks() > FLOOD + 2)

    periods = math.ceil((time.monotonic() - begun) / PERIOD_S)
    assert_equal(webhook.blocks(), FLOOD + 3, "announced blocks")
    assert_equal(
        len(webhook.texts) <= 6 * periods + 1, True, f"{len(webhook.texts)} messages fit {periods} periods"
    )
    assert_in("429", forwarder.logged("sink_unavailable", "blocks")[0]["error"], "the log")
    for file in (forwarder.log, *forwarder.data.iterdir()):
        assert_equal(TOKEN in file.read_text(), False, f"the URL is in {file.name}")
    return f"{FLOOD + 3} blocks and a pending rule in {len(webhook.texts)} messages"
