"""What a node tells as it happens, over HTTP: followed through broken connections and from node to node.

    for message in follow_stream(["http://127.0.0.1:7402", "http://127.0.0.1:7412"], "/v1/events/stream"):
        print(message.id, message.data["record"])

A message's id is the same at every node, so whoever answers goes on where another one ended: nothing is missing, and nothing comes twice.
"""

import json
import time
from dataclasses import dataclass
from http.client import HTTPException
from itertools import cycle
from urllib.error import HTTPError
from urllib.request import Request, urlopen

# Nodes say something every 15 s.
SILENCE_S = 45
PAUSE_S = 0.2


@dataclass
class Message:
    """One thing that happened: its id, what kind of thing it is, and the node's words."""

    id: str
    event: str
    data: dict


def follow_stream(nodes: list, path: str, last: str | None = None, tls=None):
    """Yields messages for ever, from behind `last` on. Raises `HTTPError` if all nodes refuse the question, or one calls it invalid.

    `tls` is an `ssl.SSLContext` with the client's certificate, for nodes on other machines.
    """
    refusals = 0
    for node in cycle(nodes):
        headers = {"Accept": "text/event-stream"} | ({"Last-Event-ID": last} if last else {})
        try:
            with urlopen(Request(node + path, headers=headers), timeout=SILENCE_S, context=tls) as answer:
                refusals = 0
                for fields in _blocks(answer):
                    # An id without data moves the place, too: the stream may break before its first message.
                    last = fields.get("id") or last
                    event = fields.get("event", "message")
                    if event in ("lagged", "ended"):
                        break
                    if "data" in fields:
                        yield Message(last, event, json.loads(fields["data"]))
        except HTTPError as refused:
            # One node may be behind, or keep less of the past than the next. A busy one is asked again.
            refusals = 0 if refused.code >= 500 or refused.code in (408, 429) else refusals + 1
            if refused.code == 400 or refusals == len(nodes):
                raise
        except (OSError, HTTPException):
            refusals = 0  # It went away, or is not back yet.
        time.sleep(PAUSE_S)


def _blocks(lines):
    """The fields of each whole block of a stream; a block that was cut off comes again."""
    fields = {}
    for line in lines:
        if not line.endswith(b"\n"):
            return
        if text := line.decode("utf-8").rstrip("\r\n"):
            name, _, value = text.partition(":")
            fields[name] = value.removeprefix(" ")
        else:
            yield fields
            fields = {}
