"""Every command has help that reads well at 80 columns, and takes --json."""

import re
from itertools import pairwise
from typing import TYPE_CHECKING, Any

import pytest
from typer.main import get_command

from raftalloc.cli.main import app
from raftalloc.cli.output import EXIT_MEANINGS
from raftalloc.cli.registry import LazyCommandGroup, load_all

if TYPE_CHECKING:
    from collections.abc import Iterator


def commands() -> list[tuple[str, ...]]:
    """Return the words that name each command."""
    return sorted(
        words for name, command in load_all().items() for words in leaf_commands(command, name)
    )


def leaf_commands(command: Any, *words: str) -> Iterator[tuple[str, ...]]:
    """Yield the command's name, or those of its subcommands."""
    subcommands = getattr(command, "commands", None)
    if not subcommands:
        yield words
    for name, each in (subcommands or {}).items():
        yield from leaf_commands(each, *words, name)


@pytest.mark.parametrize("words", commands(), ids=" ".join)
def test_every_command_has_help_and_json(words, raftalloc):
    result = raftalloc(*words, "--help")
    assert result.exit_code == 0
    assert "--json" in result.stdout
    assert "<bool>" not in result.stdout
    usage, _, description, *_ = result.stdout.partition("Usage:")[2].splitlines()
    assert not re.search(r"\[\[|\.\.\.[]}]\.\.\.", usage), "the layout adds brackets and dots"
    assert len(description.strip()) > 20, "the description is too short"


def pages(group: dict[str, Any], *words: str) -> Iterator[Any]:
    """Yield the name and the declaration of every group and command, as test parameters."""
    for name, command in group.items():
        yield pytest.param((*words, name), command, id=" ".join((*words, name)))
        yield from pages(getattr(command, "commands", {}), *words, name)


@pytest.mark.parametrize(("words", "command"), [((), get_command(app)), *pages(load_all())])
def test_help_reads_well_at_80_columns(words, command, raftalloc, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    page = raftalloc(*words, "--help").stdout
    assert max(map(len, page.splitlines())) <= 80
    assert not re.search(r"<\w[^>\n]*>|\b(str|int|float|bool|None|True|False)\b", page)
    parameters = [each for each in command.params if not each.hidden]
    for text in command.help, command.epilog or "", *(each.help for each in parameters):
        assert " ".join(text.split()) in " ".join(page.split()), "a word is split or missing"
        for example in re.findall(r"(?m)`[^`]+`|^  .+", text):
            assert example.replace("\n", " ") in page
    for parameter in parameters:
        assert set(re.findall(r"\w+", parameter.metavar or "")) <= set(re.findall(r"\w+", page))
    for paragraph in (each for each in page.split("\n\n") if "\n " not in each):
        for line, following in pairwise(paragraph.splitlines()):
            word = re.match(r"(`[^`]+`|\S)+", following)[0]
            assert len(f"{line} {word}") > 80, "the paragraph is ragged"


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("run --help", "Usage: raftalloc run [OPTIONS] KIND=AMOUNT... -- COMMAND Run"),
        ("run --help", "Choices: low, medium, high, critical. Default: medium."),
        ("run --help", "Range: 0 to 255."),
        ("run --help", "Default: 10s."),
        ("run --help", "Environment: RAFTALLOC_ENDPOINTS."),
        ("up --help", "--replicas, -n N "),
        ("agent --help", "Default: --measure."),
        ("quota", "Commands: list "),
    ],
)
def test_help_shows_values_as_they_are_typed(words, expected, raftalloc):
    assert expected in " ".join(raftalloc(*words.split()).stdout.split())


def test_registry_summaries_match_command_help():
    listed = LazyCommandGroup().commands
    for name, command in load_all().items():
        assert listed[name].help == command.help.splitlines()[0]


@pytest.mark.parametrize(
    ("group", "duplicate", "preferred"),
    [
        ("quota", "apply", "apply"),
        ("quota", "diff", "diff"),
        ("admin", "apply-config", "apply"),
        ("at", "utilization", "usage"),
        ("submit", "--dry-run", "explain"),
    ],
)
def test_duplicate_is_unlisted_and_its_help_names_the_preferred_command(
    group, duplicate, preferred, raftalloc
):
    listed = re.findall(r"(?m)^  ([\w-]+)", raftalloc(group, "--help").stdout)
    assert "--help" in listed
    assert duplicate not in listed
    result = raftalloc(group, duplicate, "--help")
    assert result.exit_code == 0
    assert f"`raftalloc {preferred}" in " ".join(result.stdout.split())


def test_help_begins_with_the_first_steps(raftalloc):
    printed = raftalloc("--help").stdout
    assert printed.index("raftalloc up --detach") < printed.index("Options")
    assert "<bool>" not in printed


def test_help_lists_every_exit_code(raftalloc):
    printed = raftalloc("--help").stdout
    for code in EXIT_MEANINGS:
        assert f" {int(code)}  " in printed
