"""Section 9: the parameters match the table in `docs/effects.md`."""

import re
from pathlib import Path

from effects.parameters import PARAMETERS

from .fixture import assert_equal

PAGE = Path(__file__).resolve().parents[4] / "docs" / "effects.md"
# A table row is: | `name` (note) | default (note) | minimum | maximum |
ROW = re.compile(r"\| `(\w+)`[^|]*\| ([0-9,]+)[^|]*\| ([0-9,]+) \| ([0-9,]+) \|")


def parameters_match_the_specification():
    found = {
        name: tuple(int(one.replace(",", "")) for one in parameters)
        for name, *parameters in ROW.findall(PAGE.read_text(encoding="utf-8"))
    }
    assert_equal(found, PARAMETERS)
