"""Installs the kit in a new virtual environment, and runs the README's examples against `cybermesh dev`.

    python readme_test.py DIRECTORY      # the directory that contains the `cybermesh` binary

Every command and example comes from the README as it is printed. pip takes the dependencies from the wheels that
scripts/setup.sh has saved, so the test needs no network. The script prints one line for each check, then
`N passed, M failed`.
"""

import json
import os
import re
import shutil
import sys
import tempfile
from contextlib import suppress
from pathlib import Path
from urllib.error import HTTPError

from clusters import Cluster, dev
from support import KIT, ROOT, Process, assert_equal, assert_in, run, run_checks, until

README = (KIT / "README.md").read_text(encoding="utf-8")
EXAMPLES = {
    "send.py": "Send an event",
    "rules.py": "Follow rules",
    "events.py": "Follow events",
    "verdicts.py": "Follow verdicts",
    "verify.py": "Verify a receipt",
}
EXAMPLE_LINES_MAX = 10
ADDRESS = "198.51.100.7"


def printed(heading: str, language: str) -> str:
    """Returns the only block of a language below a heading of the README."""
    section = README.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    [block] = re.findall(rf"^```{language}\n(.*?)^```$", section, re.DOTALL | re.MULTILINE)
    return block


class ReadmeReader:
    """A shell in an empty directory, with a new virtual environment and the variables of the README."""

    def __init__(self, cluster: Cluster, directory: Path):
        self.cluster, self.directory, self.venv = cluster, directory, directory / "venv"
        run([sys.executable, "-m", "venv", self.venv])
        path = os.pathsep.join([str(self.venv / "bin"), os.path.dirname(cluster.binary), os.environ["PATH"]])
        self.env = {"CYBERMESH_HOME": str(cluster.home), "PATH": path}
        for name, heading in EXAMPLES.items():
            (directory / name).write_text(printed(heading, "python"), encoding="utf-8")

    def shell(self, heading: str) -> list:
        """Returns the command that runs the shell block of a section."""
        return ["sh", "-ec", printed(heading, "sh")]

    def run(self, heading: str) -> str:
        return run(self.shell(heading), cwd=self.directory, env=self.env)

    def sent_id(self) -> str:
        return (self.directory / "event.id").read_text(encoding="utf-8")

    def sent(self) -> dict:
        def decided():
            with suppress(HTTPError):
                return self.cluster.get(f"/v1/events/{self.sent_id()}")["event"]

        return until("the event's outcome", decided)


def pip_builds_and_installs_the_sdk_from_a_fresh_clone(reader: ReadmeReader) -> None:
    clone = reader.directory / "clone"
    for source in (KIT, ROOT / "proto/cybermesh"):
        shutil.copytree(source, clone / source.relative_to(ROOT), ignore=shutil.ignore_patterns("*.binpb"))
    offline = {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(Path(sys.prefix) / "wheels")}
    run(["sh", "-ec", printed("Install", "sh")], cwd=clone, env=reader.env | offline)
    location = run(
        ["python", "-c", "import cybermesh; print(cybermesh.__file__)"], cwd=reader.directory, env=reader.env
    )
    assert_in(str(reader.venv), location, "the imported package")


def examples_are_short_and_pass_strict_type_checks(reader: ReadmeReader) -> None:
    for name in EXAMPLES:
        lines = len((reader.directory / name).read_text(encoding="utf-8").splitlines())
        assert_equal(lines <= EXAMPLE_LINES_MAX, True, f"{name} with {lines} lines is short enough")
    # `--strict` alone accepts the values of an untyped interface.
    mypy = [
        sys.executable,
        "-m",
        "mypy",
        "--strict",
        "--disallow-any-expr",
        "--python-executable",
        reader.venv / "bin/python",
    ]
    # The example of encryption continues the others.
    context = printed("Follow events", "python")
    (reader.directory / "encrypt.py").write_text(
        context + printed("Encrypt payloads", "python"), encoding="utf-8"
    )
    run([*mypy, *EXAMPLES, "encrypt.py"], cwd=reader.directory, env=reader.env)


def each_run_sends_an_event_with_the_next_number(reader: ReadmeReader) -> None:
    for seq in (1, 2):
        reader.run("Send an event")
        assert_equal(int(reader.sent()["seq"]), seq, "the sequence number")
    assert_equal(
        (reader.cluster.home / "producers/detector.key.seqs").exists(), True, "the counter is on disk"
    )
    until("the finding", lambda: reader.cluster.get(f"/v1/state/ip/{ADDRESS}", tenant="acme").get("score"))


def follower_prints_old_and_new_events_and_resumes(reader: ReadmeReader) -> None:
    log, position = reader.directory / "events.log", reader.directory / "position"
    with Process(log, reader.shell("Follow events"), cwd=reader.directory, env=reader.env) as follower:
        follower.until("two events", lambda: log.read_text().count(ADDRESS) == 2)
        before = position.read_text()
        reader.run("Send an event")
        follower.until("a new event", lambda: log.read_text().count(ADDRESS) == 3)
        follower.until("its position", lambda: position.read_text() not in ("", before))
    log.unlink()
    reader.run("Send an event")
    with Process(log, reader.shell("Follow events"), cwd=reader.directory, env=reader.env) as follower:
        follower.until("the event of the pause", lambda: reader.sent_id() in log.read_text())
    # The follower may have ended between an event and its position.
    assert_equal(log.read_text().count(ADDRESS) <= 2, True, "the old events are not repeated")


def a_false_positive_ends_its_rule_and_becomes_a_label(reader: ReadmeReader) -> None:
    address, options = "198.51.100.8", {"cwd": reader.directory, "env": reader.env}
    rules, verdicts = reader.directory / "rules.log", reader.directory / "verdicts.log"
    with Process(rules, ["python", KIT / "examples/detector.py", address], **options) as detector:
        detector.until("the detector's rule", lambda: f"{address} deny active" in rules.read_text())
    rules.unlink()
    with Process(rules, reader.shell("Follow rules"), **options) as follower:
        follower.until("the list", lambda: f"{address} deny active" in rules.read_text())
        reader.cluster.cli("rule", "lift", address, "--false-positive", "--reason", "our scanner")
        follower.until("the end of the rule", lambda: rules.read_text().count(address) == 2)
    with Process(verdicts, reader.shell("Follow verdicts"), **options) as follower:
        follower.until("the label", lambda: f"false_positive '{address}'" in verdicts.read_text())


def receipt_verifies_only_under_its_genesis_hash(reader: ReadmeReader) -> None:
    assert_in(f"verified {reader.sent_id()} event.applied", reader.run("Verify a receipt"), "the result")
    (reader.directory / "endpoints.json").write_text(json.dumps({"genesis": "00" * 32, "nodes": []}))
    (reader.directory / "genesis.cbor").touch()
    other = reader.env | {"CYBERMESH_HOME": str(reader.directory)}
    refusal = run(["sh", "-c", "python verify.py 2>&1"], (1,), cwd=reader.directory, env=other)
    assert_in("Refusal: genesis.other", refusal, "another genesis hash")


def main() -> int:
    """Runs all checks in order on one cluster and returns the exit code."""
    checks = (
        pip_builds_and_installs_the_sdk_from_a_fresh_clone,
        examples_are_short_and_pass_strict_type_checks,
        each_run_sends_an_event_with_the_next_number,
        follower_prints_old_and_new_events_and_resumes,
        a_false_positive_ends_its_rule_and_becomes_a_label,
        receipt_verifies_only_under_its_genesis_hash,
    )
    with tempfile.TemporaryDirectory() as directory, dev(f"{sys.argv[1]}/cybermesh") as cluster:
        return run_checks(checks, ReadmeReader(cluster, Path(directory).resolve()))


if __name__ == "__main__":
    sys.exit(main())
