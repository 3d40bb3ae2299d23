"""Compares an executor trace with the rules of `docs/spec/effects.md`.

    python effects_reference.py TRACE.jsonl     (`-` reads from stdin)

The script prints one line. The exit code is 0 for a match, 1 for a difference and 2 for an unreadable trace.
"""

import sys

from effects.compare import compare
from effects.errors import Disagreement, TraceError


def main(arguments) -> int:
    """Runs one comparison and returns the exit code."""
    if len(arguments) != 1:
        print("usage: effects_reference.py TRACE.jsonl (or - for stdin)", file=sys.stderr)
        return 2
    try:
        if arguments[0] == "-":
            found = compare(sys.stdin)
        else:
            with open(arguments[0], encoding="utf-8") as file:
                found = compare(file)
    except Disagreement as disagreement:
        print(f"disagree: {disagreement}")
        return 1
    except (OSError, UnicodeDecodeError, TraceError) as error:
        print(f"unreadable: {error}")
        return 2
    print(f"agree: {found}")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
