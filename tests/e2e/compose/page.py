"""Prints the `sh` blocks of a page as a script. The script repeats a block until it prints the `text` block that follows it."""

import argparse
import re
import shlex
from pathlib import Path

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("page", type=Path)
parser.add_argument("--only", metavar="HEADING", default="", help="take only this section")
parser.add_argument("--without", metavar="HEADING", help="leave this section out")
options = parser.parse_args()

sections = {section.partition("\n")[0]: section for section in options.page.read_text("utf-8").split("\n## ")}
if options.without:
    del sections[options.without]
text = sections[options.only] if options.only else "\n".join(sections.values())

for commands, shown in re.findall(r"```sh\n(.*?)```\s*(?:```text\n(.*?)```)?", text, re.DOTALL):
    print(f"SECONDS=0; printf '$ %s' {shlex.quote(commands)}")
    if shown:
        pattern = "*" + "*".join(map(shlex.quote, re.split("[…\n]", shown)))
        print(f"until printed=$(exec 2>&1; {commands}) || true; [[ $printed == {pattern} ]]; do")
        print('((SECONDS < 120)) || { echo "$printed"; exit 1; }; sleep 1; done; echo "$printed"')
    else:
        print(commands)
    print('echo "($SECONDS s)"')
