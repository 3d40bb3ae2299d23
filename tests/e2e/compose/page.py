"""Prints the `sh` blocks of a page as a script. The script repeats a block until it prints the `text` block that follows it."""

import re
import shlex
import sys
from pathlib import Path

for commands, shown in re.findall(
    r"```sh\n(.*?)```\s*(?:```text\n(.*?)```)?", Path(sys.argv[1]).read_text("utf-8"), re.DOTALL
):
    if not shown:
        print(commands)
        continue
    pattern = "*" + "*".join(map(shlex.quote, re.split("[…\n]", shown)))
    print(f"SECONDS=0\nuntil [[ $({commands}) == {pattern} ]]; do ((SECONDS < 60)); sleep 1; done")
