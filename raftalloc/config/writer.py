"""Write plain values as a file that `Document.read` reads back unchanged."""

import re
from collections.abc import Mapping
from typing import Any, Final

import tomli_w
import yaml

from raftalloc.config.syntax import LOOK_ALIKES
from raftalloc.config.yaml_reader import parse_scalar

_NOT_ASCII: Final = re.compile(r"[^\x00-\x7f]")
_JOINERS: Final = "\u200c\u200d"
"""Invisible, but part of the spelling in Persian and in Indic scripts."""


class _Dumper(yaml.SafeDumper):
    """Writes one setting per line and no aliases, which keeps the diffs of an export small."""

    def ignore_aliases(self, _data: object) -> bool:
        return True

    def represent_text(self, text: str) -> yaml.Node:
        style = None if parse_scalar(text) == text else "'"
        if _escape_misleading(text) != text:
            style = '"'  # No other style has escapes.
        return self.represent_scalar("tag:yaml.org,2002:str", text, style)

    def represent_short_list(self, items: list[Any]) -> yaml.Node:
        has_tables = any(isinstance(each, dict) for each in items)
        return self.represent_sequence("tag:yaml.org,2002:seq", items, flow_style=not has_tables)


_Dumper.add_representer(str, _Dumper.represent_text)
_Dumper.add_representer(list, _Dumper.represent_short_list)


def to_yaml(values: Mapping[str, Any]) -> str:
    text = "\n".join(
        yaml.dump({key: table}, Dumper=_Dumper, sort_keys=False, allow_unicode=True, width=120)
        for key, table in values.items()
    )
    return _escape_misleading(text)


def to_toml(values: Mapping[str, Any]) -> str:
    return _escape_misleading(tomli_w.dumps(values))


def _escape_misleading(text: str) -> str:
    """Escape direction controls and other invisible characters, which must be in double quotes."""
    return _NOT_ASCII.sub(_escape_character, text)


def _escape_character(match: re.Match[str]) -> str:
    character = match[0]
    if character in _JOINERS or (character.isprintable() and character not in LOOK_ALIKES):
        return character
    code = ord(character)
    return f"\\u{code:04X}" if code <= 0xFFFF else f"\\U{code:08X}"
