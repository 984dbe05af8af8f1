"""Every command says what it does, and takes --json."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from raftalloc.cli.output import EXIT_MEANINGS
from raftalloc.cli.registry import LazyCommandGroup, load_all

if TYPE_CHECKING:
    from collections.abc import Iterator


def commands() -> list[tuple[str, ...]]:
    """Every command as it is typed, from the app itself."""
    return sorted(words for name, command in load_all().items() for words in verbs(command, name))


def verbs(command: Any, *words: str) -> Iterator[tuple[str, ...]]:
    """The command itself, or those below it."""
    below = getattr(command, "commands", None)
    if not below:
        yield words
    for name, each in (below or {}).items():
        yield from verbs(each, *words, name)


@pytest.mark.parametrize("words", commands(), ids=" ".join)
def test_every_command_has_help_and_json(words, raftalloc):
    shown = raftalloc(*words, "--help")
    assert shown.exit_code == 0
    assert "--json" in shown.stdout
    description = shown.stdout.partition("Usage:")[2].splitlines()[2].strip()
    assert len(description) > 20, "a command says what it does"


def test_the_list_says_of_each_command_what_it_says_of_itself():
    listed = LazyCommandGroup().commands
    for name, command in load_all().items():
        assert listed[name].help == command.help.splitlines()[0]


def test_help_lists_every_exit_code(raftalloc):
    shown = raftalloc("--help").stdout
    for code in EXIT_MEANINGS:
        assert f" {int(code)}  " in shown
