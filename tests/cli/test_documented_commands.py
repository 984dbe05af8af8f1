"""The shell examples on scheduling, quotas and money work in order against an embedded replica."""

import re
from pathlib import Path
from string import Template

import pytest

DOCS = Path(__file__).parents[2] / "docs"
PAGES = ["concepts/scheduling.md", "concepts/quotas.md", "concepts/money.md", "reference/rules.md"]


@pytest.mark.parametrize("page", PAGES)
def test_commands_run_in_order(cli, page):
    text, variables = (DOCS / page).read_text(encoding="utf-8"), {}
    for line in "".join(re.findall(r"```sh\n(.*?)```", text, re.DOTALL)).splitlines():
        command = Template(line.partition(" #")[0]).safe_substitute(variables)
        if assignment := re.fullmatch(r"(\w+)=\$\(raftalloc (.*)\)", command):
            variables[assignment[1]] = cli(assignment[2]).stdout.strip()
        else:
            cli(command.removeprefix("raftalloc "))
