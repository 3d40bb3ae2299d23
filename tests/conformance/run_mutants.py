"""Disables each check of the verifier in turn, and requires that a vector detects the change.

    python run_mutants.py

`harmless_mutants.txt` must list each surviving mutant below the reason why it is harmless. The exit code is 1 if a
survivor is not listed, or if a listed mutant does not survive.
"""

import json
import sys
from collections import defaultdict
from functools import cache

from mutants import MISTAKES, SWITCHES, Loader

# The loader has to be in place before the first module of the kit is imported.
sys.meta_path.insert(0, Loader)

from cybermesh import mldsa
from run_vectors import HERE, VECTORS, disagreement, resolve
from vector_suites import SUITES, concerns_the_kit


def cases():
    """Yields each case with the function that answers it."""
    for name, suite in SUITES.items():
        earlier = {}
        for raw in json.loads((VECTORS / f"{name}.json").read_text(encoding="utf-8"))["cases"]:
            earlier[raw["name"]] = {field: resolve(value, field, earlier) for field, value in raw.items()}
            if concerns_the_kit(name, earlier[raw["name"]]):
                yield suite, earlier[raw["name"]]


def failure(suite, case):
    """Returns the verifier's disagreement with a case, or None."""
    try:
        return disagreement(case, suite(case))
    except Exception as error:  # No input may crash a verifier.
        return f"crashed: {error!r}"


def main() -> int:
    """Runs all mutants and returns the exit code."""
    # This function has no switches, so all mutants can share its results.
    mldsa.is_valid = cache(mldsa.is_valid)
    problems = [f"no such function: {name}" for name in MISTAKES]
    reaching = defaultdict(list)
    for suite, case in cases():
        SWITCHES.reached.clear()
        if wrong := failure(suite, case):
            problems.append(f"fails without a mutation: {suite.__name__}: {case['name']}: {wrong}")
            continue
        for name in SWITCHES.reached:
            reaching[name].append((suite, case))
    survivors = []
    for name in SWITCHES.names:
        SWITCHES.off = name
        if not any(failure(suite, case) for suite, case in reaching[name]):
            survivors.append(name)
    lines = (HERE / "harmless_mutants.txt").read_text(encoding="utf-8").splitlines()
    harmless = [line for line in lines if line and not line.startswith("#")]
    problems += [f"needs a vector: {name}" for name in survivors if name not in harmless]
    problems += [f"listed, but no survivor: {name}" for name in harmless if name not in survivors]
    for problem in problems:
        print(problem)
    total, listed = len(SWITCHES.names), len(set(survivors) & set(harmless))
    print(f"{total} mutants: {total - len(survivors)} noticed, {listed} harmless, {len(problems)} problems")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
