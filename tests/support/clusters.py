"""The cluster of all Python tests and measurements. `dev` starts one, and `Cluster` talks to it."""

import json
import os
import tempfile
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlencode

from support import TIMEOUT_S, Process, free_port, open_url, run


class Cluster:
    """A cluster in the folder that `cybermesh dev` or `cybermesh init` has written."""

    def __init__(self, program: str, home: Path):
        self.program, self.home, self.env = program, home, os.environ | {"CYBERMESH_HOME": str(home)}
        self.endpoints = json.loads((home / "endpoints.json").read_text())
        self.names = [node["name"] for node in self.endpoints["nodes"]]
        self.addresses = [node["http"] for node in self.endpoints["nodes"]]
        self.urls = [f"http://{address}" for address in self.addresses]
        self.trust = (home / "node-1/genesis.cbor").read_bytes(), bytes.fromhex(self.endpoints["genesis"])
        self.administrators = [word for n in (1, 2) for word in ("--key", home / f"administrators/admin-{n}.key")]

    def cli(self, *arguments, **options) -> dict:
        """Runs a command against the cluster, and returns its JSON result."""
        return json.loads(run([self.program, "--output", "json", *arguments], **{"env": self.env} | options) or "{}")

    def get(self, path: str, node: int = 0, **query) -> dict:
        url = self.urls[node] + path + (f"?{urlencode(query)}" if query else "")
        with open_url(url, timeout=TIMEOUT_S) as answer:
            return json.load(answer)


@contextmanager
def dev(program: str, *options: str, kind=Cluster, **variables: str):
    """Runs `cybermesh dev` with these options and environment variables, and yields a `kind` once it is ready."""
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        program, home = os.path.abspath(program), Path(folder) / "cluster"
        command = [program, "dev", "--dir", home, "--port", free_port(40), *options]
        # The pointer of the developer's own `cybermesh dev` stays as it is.
        variables = {"XDG_STATE_HOME": folder} | variables
        with Process(Path(folder) / "dev.log", command, env=os.environ | variables) as process:
            process.until("the validators are ready", lambda: "CYBERMESH_HOME" in process.log.read_text())
            yield kind(program, home)
