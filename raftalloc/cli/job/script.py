"""Find the script that a command runs, without revealing its other arguments."""

import os
import re
from pathlib import PurePath
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence


class _Syntax(NamedTuple):
    """Patterns for an interpreter's name, for its options that replace a script, and for those with a value."""

    name: str
    inline_code: str
    takes_value: str


_PYTHON: Final = _Syntax(r"(i?python|pypy)[\d.]*t?", r"-[bBdEiIOPqsSuv]*c.*", r"-[WX]")
_INTERPRETERS: Final = (
    _PYTHON,
    _Syntax(r"(ba|da|k|z)?sh", r"-[a-z]*[cs][a-z]*", r"-[a-z]*[oO]"),
    _Syntax(r"node|nodejs", r"-[ep]+|--(eval|print).*", r"-r|--(require|import|env-file)"),
    _Syntax(r"julia", r"-[eE].*|--eval.*", r"-[tpJL]|--(threads|procs)"),
    _Syntax(r"Rscript|ruby|perl|lua", r"-[a-z]*[eE].*", r"-[Ir]"),
)
_PYTHON_LAUNCHERS: Final = frozenset(("accelerate", "deepspeed", "torchrun", "uv"))
_WRAPPERS: Final = frozenset(
    ("conda", "env", "mpirun", "nice", "nohup", "pipenv", "pixi", "poetry", "time", "timeout")
)
_MODULE_OPTION: Final = re.compile(r"-[bBdEiIOPqsSuv]*m(.*)")


def find_script(command: Sequence[str]) -> str:
    """Return the name of the existing file or the `-m` module that an interpreter runs, or ""."""
    program, *arguments = command
    if syntax := _find_syntax(program):
        return _interpreted_script(syntax, arguments, _file_name)
    name = PurePath(program).name
    if name not in _PYTHON_LAUNCHERS | _WRAPPERS:
        return ""
    for position, word in enumerate(arguments):
        if _find_syntax(word) or word in _PYTHON_LAUNCHERS:
            return find_script(arguments[position:])
        if name in _PYTHON_LAUNCHERS and word.endswith(".py"):
            return _file_name(word)
        if name in _PYTHON_LAUNCHERS and word == "-m" and not _names_program(arguments[:position]):
            return _interpreted_script(_PYTHON, arguments[position:], _file_name)
    return ""


def find_python_script(command: Sequence[str]) -> str:
    """Return the name of the file or module that a running Python was started with, or ""."""
    program, *arguments = command
    is_python = _find_syntax(program) is _PYTHON
    return _interpreted_script(_PYTHON, arguments, os.path.basename) if is_python else ""


def _names_program(arguments: Sequence[str]) -> bool:
    """Return whether a launcher's arguments may include a program, to which a later `-m` would belong."""
    return not all(re.fullmatch(r"run|launch|-.*|\d+", word) for word in arguments)


def _find_syntax(program: str) -> _Syntax | None:
    name = PurePath(program).name
    return next((each for each in _INTERPRETERS if re.fullmatch(each.name, name)), None)


def _interpreted_script(
    syntax: _Syntax, arguments: Sequence[str], name_file: Callable[[str], str]
) -> str:
    words = iter(arguments)
    for word in words:
        if word == "-" or re.fullmatch(syntax.inline_code, word, re.DOTALL):
            break
        if syntax is _PYTHON and (option := _MODULE_OPTION.fullmatch(word)):
            module = option[1] or next(words, "")
            return module if all(map(str.isidentifier, module.split("."))) else ""
        if re.fullmatch(syntax.takes_value, word):
            next(words, "")
        elif not word.startswith("-"):
            return name_file(word)
    return ""


def _file_name(path: str) -> str:
    return PurePath(path).name if os.path.isfile(path) else ""
