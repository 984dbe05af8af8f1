"""Translate command lines written in the style of kubectl or Nomad into the canonical form.

An alias never shadows a real command, and arguments after `--` are left alone.
"""

from itertools import pairwise
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence

_SHORTCUTS: Final = {
    "version": ("--version",),
    "whatif": ("what-if",),
    **{verb: ("allocation", verb) for verb in ("release", "renew", "resize", "cancel")},
    **{verb: ("node", verb) for verb in ("register", "cordon", "uncordon", "drain")},
}
HINTS: Final = {
    "budget": "To set a team's budget, run `raftalloc quota set TEAM --budget cost=500/month`.",
    "provider": "To add a provider, run `raftalloc node register NAME --provider db_connections=10`.",
    "team": "To add a team, run `raftalloc quota set TEAM`.",
}
"""Advice for nouns that are natural guesses, but have no command."""
_NOUNS: Final = {"alloc": "allocation", "event": "events", "cert": "certs"}
_LISTED: Final = ("allocation", "limit", "node", "pool", "price", "queue", "quota", "reservation")
"""The commands whose plural alone means `list`."""
_LIST: Final = ("list", "read")
_VERBS: Final = {
    **dict.fromkeys(("list", "ls"), _LIST),
    **dict.fromkeys(("show", "describe", "inspect", "get", "status"), ("show", *_LIST)),
    **dict.fromkeys(("delete", "remove", "rm"), ("delete", "remove", "release", "cancel")),
    "stop": ("release",),
}
"""The subcommands that each verb can mean, in order of preference."""
_FLAGS: Final = ("--json", "--stale")
_OPTIONS: Final = ("--endpoint", "-e", "--config", "--timeout", "--output", "-o")


def expand(
    arguments: Sequence[str],
    commands: Collection[str],
    subcommands: Callable[[str], Collection[str]],
) -> list[str]:
    """Return the canonical arguments. `subcommands` lists the subcommands of one of `commands`."""
    end = arguments.index("--") if "--" in arguments else len(arguments)
    options, words = _split_leading_options(arguments[:end])
    if words[:1] == ["help"]:
        words = [*words[1:], "--help"]
    if not words:
        return ["--help"] if options else list(arguments)
    if words[0] not in commands:
        words = _expand_command(words, commands)
    name, *rest = words
    if name not in commands:
        return [*words, *arguments[end:]]
    if verbs := subcommands(name):
        return [name, *_expand_verb(rest, verbs), *options, *arguments[end:]]
    if name == "run" and end < len(arguments):
        rest.append(
            "--"
        )  # The parser drops the first, and `run` must see where its command starts.
    return [name, *options, *rest, *arguments[end:]]


def wants_json(arguments: Sequence[str]) -> bool:
    """Return whether a command line, which may be invalid, asks for JSON output."""
    words = arguments[: arguments.index("--")] if "--" in arguments else arguments
    joined = [f"{flag}={value}" for flag, value in pairwise(words)]
    return not {"--json", "-ojson", "-o=json", "--output=json"}.isdisjoint([*words, *joined])


def _split_leading_options(words: Sequence[str]) -> tuple[list[str], list[str]]:
    count = 0
    while count < len(words):
        word = words[count]
        if word in _OPTIONS:
            count += 2
        elif word in _FLAGS or word.partition("=")[0] in _OPTIONS or word[:2] in _OPTIONS:
            count += 1
        else:
            break
    return list(words[:count]), list(words[count:])


def _expand_command(words: list[str], commands: Collection[str]) -> list[str]:
    """Expand `release 7`, `nodes`, `allocs list`, `get nodes` and `describe node/n1`."""
    first, *rest = words
    if first in _SHORTCUTS:
        return [*_SHORTCUTS[first], *rest]
    if first in _VERBS and rest:
        noun, _, name = rest[0].partition("/")
        if command := _find_noun(noun, commands):
            return [command, first, *filter(None, [name]), *rest[1:]]
    command = _find_noun(first, commands)
    if not rest or (rest[0].startswith("-") and rest[0] not in ("--help", "-h")):
        if first in ("list", "ls", "ps", "jobs"):
            return ["allocation", "list", *rest]
        if first == "providers":
            return ["node", "list", "--providers", *rest]
        if first.endswith("s") and command in _LISTED:
            return [command, "list", *rest]
    return [command or first, *rest]


def _find_noun(word: str, commands: Collection[str]) -> str:
    names = (_NOUNS.get(each, each) for each in (word, word.removesuffix("s")))
    return next((name for name in names if name in commands), "")


def _expand_verb(words: list[str], verbs: Collection[str]) -> list[str]:
    if not words:
        return words
    verb, *rest = words
    if verb in ("apply", "diff"):  # Their file is positional.
        flags = ("-f", "--file", "--filename")
        rest = [word for word in rest if word not in flags]
        rest = [
            word.partition("=")[2] if word.partition("=")[0] in flags else word for word in rest
        ]
    if verb in verbs:
        return [verb, *rest]
    meanings = _VERBS.get(verb, ())
    if verb in ("get", "status") and (not rest or rest[0].startswith("-")):
        meanings = (*_LIST, *meanings)
    return [next((each for each in meanings if each in verbs), verb), *rest]
