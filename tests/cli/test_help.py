"""Every command has help text and takes --json."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

import pytest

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
    assert not re.search(r"\[\[|\.\.\.[]}]\.\.\.", usage), "Typer adds the brackets and dots"
    assert len(description.strip()) > 20, "the description is too short"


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
    listed = re.findall(r"(?m)^│ +(\S+)", raftalloc(group, "--help").stdout)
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
