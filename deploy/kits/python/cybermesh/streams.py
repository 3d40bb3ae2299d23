"""Follows a node's HTTP event stream, with reconnection and failover.

    for message in follow_stream(["http://127.0.0.1:7402", "http://127.0.0.1:7412"], "/v1/events/stream"):
        print(message.id, message.data["record"])

Message ids are the same at every node, so any node can resume the stream without a gap or duplicate.
"""

import json
import time
from collections.abc import Iterator
from dataclasses import dataclass
from http.client import HTTPException
from itertools import cycle
from ssl import SSLContext
from typing import Any
from urllib.error import HTTPError
from urllib.request import HTTPSHandler, ProxyHandler, Request, build_opener

from .tokens import token_headers

# Nodes send a keep-alive every 15 s.
SILENCE_S = 45
PAUSE_S = 0.2


@dataclass
class Message:
    """A server-sent event with its id, type and JSON data."""

    id: str
    event: str
    data: dict[str, Any]


def follow_stream(
    nodes: list[str],
    path: str,
    last: str | None = None,
    tls: SSLContext | None = None,
    token: str | None = None,
) -> Iterator[Message]:
    """Yields the messages after `last` indefinitely.

    The function raises `HTTPError` if all nodes refuse the request or one node answers 400. `tls` is an
    `ssl.SSLContext` with the client's certificate, for nodes on other machines. `token` is an API key or a JWT.
    """
    credentials = {node: token_headers(node, token) for node in nodes}
    # A token passes no proxy and follows no redirect.
    opener = build_opener(HTTPSHandler(context=tls), ProxyHandler({} if token else None))
    refusals = 0
    for node in cycle(nodes):
        headers = {"Accept": "text/event-stream"} | ({"Last-Event-ID": last} if last else {})
        request = Request(node + path, headers=headers)
        for name, value in credentials[node].items():
            request.add_unredirected_header(name, value)
        try:
            with opener.open(request, timeout=SILENCE_S) as answer:
                refusals = 0
                for fields in _blocks(answer):
                    # An id without data also sets the position, in case the stream breaks before a message.
                    last = fields.get("id") or last
                    event = fields.get("event", "message")
                    if event in ("lagged", "ended"):
                        break
                    if "data" in fields:
                        yield Message(last, event, json.loads(fields["data"]))
        except HTTPError as refused:
            # Another node may be further ahead or retain more history. A busy node is retried.
            refusals = 0 if refused.code >= 500 or refused.code in (408, 429) else refusals + 1
            if refused.code == 400 or refusals == len(nodes):
                raise
        except (OSError, HTTPException):
            refusals = 0  # The node is unreachable.
        time.sleep(PAUSE_S)


def _blocks(lines):
    """Yields the fields of each complete event. A truncated event is sent again after reconnection."""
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
