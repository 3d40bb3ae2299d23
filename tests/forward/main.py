"""Tests `cybermesh forward` and the gateway's sources against real systems. `make forward` runs this script.

    python main.py PROGRAM LOGS [SCENARIO…]      # the `cybermesh` program with the feature `aws`, and a folder for logs

The script prints one line for each scenario, then `N passed, M failed`. SHORT=1 selects small sizes.
"""

import os
import shutil
import signal
import sys
import tempfile
import time
import traceback
from contextlib import ExitStack
from pathlib import Path

import archive
import archive_validators
import delivery
import envelopes
import gateway_secrets
import log_sources
import persons
import sources
import traces
from bench import bench
from forwarder import Setup
from support import SHORT

# All scenarios but `equivocation`, `epochs`, `gateway-secrets`, `bench` and those of traces share one chain, and most sinks
# replay it from the start. Large loads therefore come late.
SCENARIOS = (
    envelopes.check,
    envelopes.proof,
    envelopes.schema,
    envelopes.dsmil,
    envelopes.ocsf,
    envelopes.cef,
    envelopes.qsl,
    envelopes.fifo,
    archive.state,
    archive.tables,
    archive.changed_hash,
    archive_validators.equivocation,
    archive_validators.epochs,
    delivery.dead_letters,
    delivery.rejections,
    delivery.credentials,
    delivery.redis_full,
    delivery.rights,
    delivery.redis_away,
    delivery.two_processes,
    delivery.kills,
    sources.gateway_http,
    sources.gateway_redis,
    sources.gateway_retry,
    sources.gateway_pair,
    sources.gateway_undecided,
    sources.gateway_group,
    gateway_secrets.gateway_secrets,
    log_sources.gateway_behind,
    log_sources.gateway_journal,
    log_sources.gateway_journal_secrets,
    log_sources.gateway_file,
    persons.persons,
    traces.traces,
    delivery.pruned,
    bench,
    traces.traces_cost,
)
# A node prunes only after 2,048 heights, and a debug build says nothing about speed. The journal needs systemd's
# programs and a mount namespace.
LONG = ("pruned", "bench", "traces-cost", "gateway-journal", "gateway-journal-secrets")


def main(program: str, logs: str, *wanted: str) -> int:
    known = {one.__name__.replace("_", "-"): one for one in SCENARIOS}
    if unknown := set(wanted) - known.keys():
        sys.exit(f"unknown scenarios: {' '.join(sorted(unknown))}; choose among: {' '.join(known)}")
    chosen = [name for name in known if (name in wanted if wanted else not (SHORT and name in LONG))]
    # The user's own cluster, collector and AWS account must stay out of the test.
    for name in [name for name in os.environ if name.startswith(("AWS_", "CYBERMESH_", "OTEL_")) and name != "CYBERMESH_CACHE"]:
        del os.environ[name]
    os.environ.update(AWS_ACCESS_KEY_ID="test", AWS_SECRET_ACCESS_KEY="test", no_proxy="127.0.0.1,localhost")
    # The exception unwinds the stack, which ends all children.
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    failed, folder = 0, Path(tempfile.mkdtemp(prefix="run-", dir=logs)).resolve()
    with ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="cybermesh-forward.")))
        root.chmod(0o711)  # PostgreSQL may run as another user.
        setup = Setup(os.path.abspath(program), root, folder, stack)
        for name in chosen:
            print(f"running {name}")
            begun = time.monotonic()
            try:
                figures = known[name](setup)
                print(f"ok: {name}: {figures} ({time.monotonic() - begun:.0f} s)")
            except Exception as error:
                failed += 1
                traceback.print_exc()
                print(f"FAILED: {name}: {error}")
    if failed:
        print(f"the logs of all processes are in {folder}")
    else:
        shutil.rmtree(folder)
    print(f"{len(chosen) - failed} passed, {failed} failed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]) if len(sys.argv) > 2 else __doc__)
