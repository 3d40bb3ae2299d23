"""Runs a follower as a process, which a test can pause or kill, and lets a test play a node."""

import json
import os
import sys
import tempfile
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread

from support import Process


class Follower(Process):
    """A follower that prints one line of JSON for each result."""

    def lines(self) -> list:
        whole = self.log.read_text().split("\n")[:-1]
        return [json.loads(line) for line in whole if line.startswith("{")]

    def first(self, count: int, keep=lambda _: True) -> list:
        """Waits for this many of the lines that `keep` selects."""
        self.until(f"{count} results", lambda: sum(map(keep, self.lines())) >= count)
        return list(filter(keep, self.lines()))[:count]


@contextmanager
def client_home(genesis: bytes, chain: bytes, broker: str, nodes: list):
    """Yields a temporary client directory."""
    endpoints = {"genesis": chain.hex(), "brokers": [broker], "nodes": [{"http": node} for node in nodes]}
    with tempfile.TemporaryDirectory() as directory:
        home = Path(directory)
        (home / "endpoints.json").write_text(json.dumps(endpoints))
        (home / "genesis.cbor").write_bytes(genesis)
        yield home


@contextmanager
def follow(home: Path, call: str, argument: str, patience_s: float):
    """Yields a running follower.py."""
    log = Path(tempfile.mkdtemp(dir=home)) / "follower.log"
    command = [sys.executable, Path(__file__).with_name("follower.py"), call, argument, patience_s]
    with Follower(log, command, env=os.environ | {"CYBERMESH_HOME": str(home)}) as follower:
        yield follower


@contextmanager
def node(answer):
    """Yields the address of a node whose function `answer(target, accept)` returns the status and the body."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            status, body = answer(self.path, self.headers["Accept"])
            self.send_response(status)
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_):
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        # A test ends its followers in the middle of requests.
        server.handle_error = lambda *_: None
        Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
