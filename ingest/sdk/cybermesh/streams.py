"""Follows a node's HTTP event stream, with reconnection and failover.

    for message in follow_stream(["http://127.0.0.1:7402", "http://127.0.0.1:7412"], "/v1/events/stream"):
        print(message.id, message.data["record"])

Message ids are the same at every node, so any node can resume the stream without a gap or duplicate.
"""

import json
import time
from collections.abc import Generator, Iterator
from dataclasses import dataclass
from functools import partial
from http.client import HTTPException, HTTPResponse
from ssl import SSLContext
from typing import Any
from urllib.request import HTTPSHandler, OpenerDirector, ProxyHandler, Request, build_opener

from .cluster import FRESH_S, Cluster, NoAnswer, describe, log, status_of
from .nodes import Node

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

    The function raises `HTTPError` if three of four nodes refuse the request and no other serves it. `tls` is an
    `ssl.SSLContext` with the client's certificate, for nodes on other machines. `token` is an API key or a JWT.
    """
    cluster, is_down = Cluster(nodes, tls, token), False
    # A token passes no proxy and follows no redirect.
    opener = build_opener(HTTPSHandler(context=tls), ProxyHandler({} if token else None))
    while True:
        try:
            address, answer = cluster.first("the stream", partial(_open, opener, path, last))
        except NoAnswer as failure:
            # A busy or unreachable node is retried.
            refusals = [error for error in failure.errors if _is_refusal(status_of(error))]
            if len(refusals) >= cluster.quorum:
                raise _most_common(refusals) if refusals else failure from None
            if not is_down:
                log.warning("%s; retrying", failure)
            is_down = True
        else:
            with answer:
                last, why = yield from _messages(answer, last)
            cluster.leave(address, why)
            is_down = False
        time.sleep(PAUSE_S)


def _open(opener: OpenerDirector, path: str, last: str | None, node: Node) -> tuple[str, HTTPResponse]:
    headers = {"Accept": "text/event-stream"} | ({"Last-Event-ID": last} if last else {})
    request = Request(node.address + path, headers=headers)
    for name, value in node.headers.items():
        request.add_unredirected_header(name, value)
    return node.address, opener.open(request, timeout=SILENCE_S)


def _is_refusal(status: int) -> bool:
    return 0 < status < 500 and status not in (408, 429)


def _most_common(refusals: list[Exception]) -> Exception:
    statuses = [status_of(refusal) for refusal in refusals]
    return max(refusals, key=lambda refusal: statuses.count(status_of(refusal)))


def _messages(answer: HTTPResponse, last: str | None) -> Generator[Message, None, tuple[str | None, str]]:
    """Yields the messages of one connection. Returns the position, and why the connection is of no more use."""
    moved_s = time.monotonic()
    try:
        for fields in _blocks(answer):
            # An id without data also sets the position, in case the stream breaks before a message.
            position, event = fields.get("id") or last, fields.get("event", "message")
            if event in ("lagged", "ended"):
                return position, f"the stream has {event}"
            if "data" in fields:
                yield Message(position, event, json.loads(fields["data"]))
            if position != last or "data" in fields:
                last, moved_s = position, time.monotonic()
            # Keep-alives carry the node's height, which grows even on an idle chain.
            elif time.monotonic() - moved_s > FRESH_S:
                return last, f"no new height for {FRESH_S} s"
    except (OSError, HTTPException, ValueError) as error:
        return last, describe(error)
    return last, "the connection was closed"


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
