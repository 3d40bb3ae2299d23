#!/usr/bin/env python3
"""`archive.py LAYER NAME ARCHITECTURE LEVEL` prints an image for `docker load`, with the settings of the Dockerfile's last stage."""

import gzip
import hashlib
import io
import json
import os
import sys
import tarfile
import time
from pathlib import Path

settings = {}
for line in Path(__file__).with_name("Dockerfile").read_text().split("\nFROM scratch\n")[1].splitlines():
    match line.split(" ", 1):
        case ["COPY", "--from=build /image/ /"]:
            pass
        case ["USER", user]:
            settings["User"] = user
        case ["ENV", variables]:
            settings["Env"] = variables.split()
        case ["ENTRYPOINT" | "CMD" as kind, words]:
            settings[kind.capitalize()] = json.loads(words)
        case ["HEALTHCHECK", check]:
            options, words = check.split(" CMD ")
            times = (option.removesuffix("s").split("=") for option in options.split())
            nanoseconds = {name.title().replace("-", ""): int(seconds) * 10**9 for name, seconds in times}
            settings["Healthcheck"] = {"Test": ["CMD", *json.loads(words)], **nanoseconds}
        case _:
            sys.exit(f"archive.py does not know this line of the Dockerfile: {line}")

layer, name, architecture, level = Path(sys.argv[1]).read_bytes(), *sys.argv[2:]
created = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(int(os.environ["SOURCE_DATE_EPOCH"])))
rootfs = {"type": "layers", "diff_ids": ["sha256:" + hashlib.sha256(layer).hexdigest()]}
config = {
    "architecture": architecture,
    "os": "linux",
    "created": created,
    "config": settings,
    "rootfs": rootfs,
}
manifest = [{"Config": "config.json", "RepoTags": [name], "Layers": ["layer.tar.gz"]}]
files = {
    "manifest.json": json.dumps(manifest).encode(),
    "config.json": json.dumps(config).encode(),
    "layer.tar.gz": gzip.compress(layer, int(level), mtime=0),
}
with tarfile.open(fileobj=sys.stdout.buffer, mode="w|") as archive:
    for path, content in files.items():
        entry = tarfile.TarInfo(path)
        entry.size = len(content)
        archive.addfile(entry, io.BytesIO(content))
