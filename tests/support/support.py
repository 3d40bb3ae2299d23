"""Child processes, ports, waiting, comparing and reporting, for all Python tests."""

import os
import random
import signal
import socket
import subprocess
import time
import traceback
from collections import Counter
from contextlib import suppress
from pathlib import Path
from urllib.request import ProxyHandler, build_opener

ROOT = Path(__file__).resolve().parents[2]
KIT = ROOT / "ingest/sdk"
SHORT = os.environ.get("FULL") != "1"
# The timeout is generous, so that a hang fails the test but a loaded machine does not.
TIMEOUT_S = int(os.environ.get("TIMEOUT_S", 240))
# The blocks of ports that all tests share. `reserve_ports` in src/lib.rs explains them.
BLOCKS = range(10000, 32000, 200)
_locks, _reserved = [], []
open_url = build_opener(ProxyHandler({})).open


class Process:
    """A command in a process group of its own. Its output is appended to a log file."""

    def __init__(self, log: Path, command: list, **options):
        self.log, self.command, self.options, self.child = log, [str(word) for word in command], options, None

    def start(self, *arguments):
        with self.log.open("ab") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            options = {"start_new_session": True} | streams | self.options
            self.child = subprocess.Popen([*self.command, *arguments], **options)
        return self

    def stop(self, how=signal.SIGKILL) -> None:
        if self.child is None or self.child.poll() is not None:
            return
        os.killpg(self.child.pid, how)
        try:
            self.child.wait(TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self.stop()
            raise AssertionError(f"{self.log.stem} ignored signal {how}") from None

    def until(self, what: str, condition):
        """Waits for a condition, and fails at once if the process exits first."""

        def checked():
            exited = self.child.poll() is not None
            result = condition()
            if exited and not result:
                raise AssertionError(f"{self.log.stem} exited before {what}: {self.log.read_text()[-800:]}")
            return result

        return until(what, checked)

    def __enter__(self):
        return self.start()

    def __exit__(self, *_):
        # Under `make coverage`, a process writes its counts only if it exits by itself.
        is_counted = "LLVM_PROFILE_FILE" in os.environ and Path(self.command[0]).name == "cybermesh"
        self.stop(signal.SIGTERM if is_counted else signal.SIGKILL)


def run(command: list, codes: tuple = (0,), **options) -> str:
    """Runs a command, checks its exit code and returns its output."""
    done = subprocess.run(
        [str(word) for word in command], capture_output=True, text=True, timeout=TIMEOUT_S, **options
    )
    if done.returncode not in codes:
        raise AssertionError(
            f"exit code {done.returncode} of {done.args}: {done.stdout[-800:]}{done.stderr[-800:]}"
        )
    return done.stdout


def until(what: str, condition, pause_s: float = 0.05):
    """Returns the first true result of a condition."""
    deadline = time.monotonic() + TIMEOUT_S
    while not (result := condition()):
        if time.monotonic() > deadline:
            raise AssertionError(f"timed out waiting for {what}")
        time.sleep(pause_s)
    return result


def free_port(count: int = 1) -> int:
    """Returns the first of `count` consecutive free ports, which no other test takes while this process runs."""
    if len(_reserved) < count:
        _reserved[:] = _lock_block()
    first = _reserved[0]
    del _reserved[:count]
    return first


def _lock_block() -> list:
    for first in random.SystemRandom().sample(BLOCKS, len(BLOCKS)):
        *ports, last = range(first, first + BLOCKS.step)
        with suppress(OSError):
            _locks.append(socket.create_server(("127.0.0.1", last)))
            for port in ports:
                socket.create_server(("127.0.0.1", port)).close()
            return ports
    raise AssertionError("no ports are free")


def listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def run_checks(checks, *arguments) -> int:
    """Calls each check in order, prints a line for each and then `N passed, M failed`, and returns the exit code."""
    failed = 0
    for check in checks:
        try:
            check(*arguments)
            print(f"ok: {check.__name__}", flush=True)
        except Exception as error:
            failed += 1
            traceback.print_exc()
            print(f"FAILED: {check.__name__}: {error}", flush=True)
    print(f"{len(checks) - failed} passed, {failed} failed")
    return 1 if failed else 0


def assert_equal(found, expected, case: str = "found") -> None:
    if found != expected:
        raise AssertionError(f"{case}: {found!r:.600} instead of {expected!r:.600}")


def assert_in(part: str, text: str, case: str) -> None:
    if part not in text:
        raise AssertionError(f"{case}: {part!r} is not in {text!r:.900}")


def assert_same_list(found: list, expected: list, case: str) -> None:
    """Compares two long lists, and names the first differences. An empty expectation proves nothing."""
    assert_equal(bool(expected), True, f"{case}: the expected list has elements")
    if found != expected:
        missing, surplus = list(Counter(expected) - Counter(found)), list(Counter(found) - Counter(expected))
        difference = f"{len(missing)} missing {missing[:5]}, {len(surplus)} surplus {surplus[:5]}"
        raise AssertionError(f"{case}: {difference if missing or surplus else 'the order differs'}")


def position_of(record_id: str) -> tuple:
    """Returns the height and the index in a record's id."""
    return tuple(map(int, record_id.split("-")))
