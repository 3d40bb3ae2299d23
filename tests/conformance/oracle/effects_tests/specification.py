"""The parameters and the first roles match `docs/spec/effects.md` and `docs/spec/governance.md`."""

import re
from pathlib import Path

from effects.access import FIRST_ROLES
from effects.parameters import PARAMETERS

from .fixture import assert_equal

PAGE = Path(__file__).resolve().parents[4] / "docs" / "spec" / "effects.md"
# A table row is: | `name` (note) | default (note) | minimum | maximum |
ROW = re.compile(r"\| `(\w+)`[^|]*\| ([0-9,]+)[^|]*\| ([0-9,]+) \| ([0-9,]+) \|")


def parameters_match_the_specification():
    found = {
        name: tuple(int(one.replace(",", "")) for one in parameters)
        for name, *parameters in ROW.findall(PAGE.read_text(encoding="utf-8"))
    }
    assert_equal(found, PARAMETERS)


def first_roles_match_the_specification():
    text = PAGE.with_name("governance.md").read_text(encoding="utf-8")
    sentence = text.partition("*first roles*:")[2].partition(".")[0]
    assert_equal({name: int(number) for name, number in re.findall(r"`(\w+)`\s(\d+)", sentence)}, FIRST_ROLES)
