"""Measure text in terminal columns, and break it between words."""

import re
from typing import Final

_WORD: Final = re.compile(
    r"""
    \ *                                 # Indentation, or the gap after the previous word
    (?:[+@]\ )?                         # `+ llm`, `@ agent_01`
    (?: \([^()]{0,28}\)                 # A short remark: `(set: 8)`
      | `[^`]{0,28}`                    # A short command
      | (?<=\d)\ (?=%|\d\d:\d\d)        # `25 %`, `2027-01-03 09:00:00Z`
      | (?<=\d[dhm])\ (?=\d+[hms]\b)    # `1h 5m`
      | [^ ]
    )+
    """,
    re.VERBOSE,
)
_CHART: Final = re.compile("[▁-█]")


def display_width(text: str) -> int:
    """Return the number of terminal columns that a line takes. A CJK character takes two."""
    if text.isascii():
        return len(text)
    from rich.cells import cell_len  # Deferred: Rich is slow to import.

    return cell_len(text)


def split_words(line: str) -> list[str]:
    """Split a line where it may be broken. Each word keeps the spaces before it."""
    return [line] if _CHART.search(line) else _WORD.findall(line)


def wrap(text: str, width: int, indent: str = "") -> list[str]:
    """Break text into lines, with `indent` before each continuation. A long word is never cut."""
    lines = []
    for paragraph in text.split("\n"):
        line = ""
        for word in _attach_remarks(split_words(paragraph), width - len(indent)):
            if line and display_width(line + word) > width:
                lines.append(line)
                line = indent + word.lstrip()
            else:
                line += word
        lines.append(line)
    return lines


def _attach_remarks(words: list[str], width: int) -> list[str]:
    """Join a remark in parentheses to the word that it is about, if one line can hold both."""
    joined = words[:1]
    for word in words[1:]:
        if word.startswith(" (") and display_width((joined[-1] + word).strip()) <= width:
            joined[-1] += word
        else:
            joined.append(word)
    return joined
