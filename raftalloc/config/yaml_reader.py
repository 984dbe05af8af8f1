"""Parse YAML into plain values and the line of each key.

PyYAML's own constructor follows YAML 1.1, which reads `off` as false, `010` as 8 and `1:30` as 90,
and lets a repeated key replace the first. Here such scalars stay text and repeats are errors.
"""

import re
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

import yaml

from raftalloc.config.syntax import (
    DEPTH_MAX,
    SMALL_VALUES_MAX,
    VALUES_MAX,
    KeyPath,
    error_at_line,
    too_deep,
    too_many_values,
)

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftalloc.errors import ConfigError

_CONSTANTS: Final = {"true": True, "false": False, "null": None, "~": None, "": None}
_NUMBER: Final = re.compile(r"-?[0-9]{1,20}(\.[0-9]{1,20})?")
_NO_BREAK_SEPARATOR: Final = re.compile(r"^ *+(?:[\w.-]++: *+)?\xa0", re.MULTILINE)
_MERGE_KEY: Final = "<<"
_ESCAPED_PAIR: Final = re.compile(
    r"\\\\|\\u([dD][89abAB][0-9a-fA-F]{2})\\u([dD][c-fC-F][0-9a-fA-F]{2})"
)
"""An escaped backslash, or the two halves as which JSON escapes an emoji."""
_CHARACTERS_PER_VALUE: Final = 256
"""Long text counts as several values, since each alias of it costs time and memory by its length."""
_LARGE_LENGTH: Final = 64 << 10
_PYTHON_LENGTH_MAX: Final = 1 << 20
"""PyYAML's own scanner would need minutes to explain an error in a longer text."""


def parse_yaml(file: str, text: str) -> tuple[dict[str, Any], dict[KeyPath, int]]:
    """Return the top-level mapping and the line of each key. Raises ConfigError."""
    if match := _NO_BREAK_SEPARATOR.search(text):  # PyYAML would blame a later line.
        line = text.count("\n", 0, match.start()) + 1
        raise error_at_line(file, text, line, "has a no-break space", "use a plain space")
    if text.lstrip().startswith("{"):
        text = text.replace("\t", " ")  # JSON may be indented with tabs; YAML may not.
        text = _ESCAPED_PAIR.sub(_join_escapes, text)
    builder = _Builder(file, text)
    loader = _check_size(file, text)
    try:
        root = yaml.compose(text, loader)
    except yaml.reader.ReaderError as error:
        line = text.count("\n", 0, text.find(chr(error.character))) + 1
        raise error_at_line(file, text, line, error.reason, "save it as UTF-8 text") from error
    except yaml.MarkedYAMLError as error:
        in_token = isinstance(error, yaml.scanner.ScannerError)
        mark = (error.context_mark if in_token else None) or error.problem_mark
        problem = ", ".join(filter(None, (error.context, error.problem)))
        remedy = "indent with spaces, not tabs" if "'\\t'" in problem else "fix the YAML syntax"
        raise error_at_line(file, text, mark.line + 1 if mark else 1, problem, remedy) from error
    if root is None:
        return {}, {}
    values = builder.build(root, (), 0)
    if not isinstance(values, dict | None):
        raise builder.error(root, "the file is not a mapping", "write `key: value` lines")
    return values or {}, builder.lines


def _join_escapes(match: re.Match[str]) -> str:
    """Write two escaped halves as one escape, since libyaml refuses halves."""
    if not match[1]:
        return match[0]
    character = bytes.fromhex(match[1] + match[2]).decode("utf-16-be")
    return f"\\U{ord(character):08X}"


def _check_size(file: str, text: str) -> Any:
    """Do as `check_yaml_size`, with a limit that grows with the text."""
    limit = min(VALUES_MAX, max(SMALL_VALUES_MAX, len(text)))
    if len(text) <= _PYTHON_LENGTH_MAX or not yaml.__with_libyaml__:
        return check_yaml_size(file, text, limit)
    with suppress(yaml.YAMLError):
        _count_values(file, yaml.parse(text, yaml.CBaseLoader), limit)
    return yaml.CBaseLoader


def check_yaml_size(file: str, text: str | bytes, limit: int = SMALL_VALUES_MAX) -> Any:
    """Raise ConfigError for too many values or levels, without building them. Ignores syntax errors.

    Returns the loader that has read the text. libyaml is over ten times faster, but PyYAML's own scanner
    explains errors better, and accepts a few more forms, such as `{a:}`.
    """
    if len(text) > _LARGE_LENGTH and yaml.__with_libyaml__:
        with suppress(yaml.YAMLError):
            _count_values(file, yaml.parse(text, yaml.CBaseLoader), limit)
            return yaml.CBaseLoader
    with suppress(yaml.YAMLError):
        _count_values(file, yaml.parse(text, yaml.BaseLoader), limit)
    return yaml.BaseLoader


@dataclass(slots=True)
class _Collection:
    """An open mapping or sequence. `values_before` is the file's count at its start."""

    anchor: str | None
    is_mapping: bool
    values_before: int
    children: int = 0


def _count_values(file: str, events: Iterable[yaml.Event], limit: int) -> None:
    count = 0
    anchor_sizes: dict[str | None, int] = {}
    stack = [_Collection(None, False, 0)]
    for event in events:
        if isinstance(event, yaml.CollectionEndEvent):
            ended = stack.pop()
            anchor_sizes[ended.anchor] = count - ended.values_before
        elif isinstance(event, yaml.NodeEvent):
            parent = stack[-1]
            parent.children += 1
            if isinstance(event, yaml.AliasEvent):
                if any(each.anchor == event.anchor for each in stack):
                    raise too_deep(file)
                count += anchor_sizes.get(event.anchor, 1)
            elif isinstance(event, yaml.CollectionStartEvent):
                is_mapping = isinstance(event, yaml.MappingStartEvent)
                stack.append(_Collection(event.anchor, is_mapping, count))
                count += 1
            elif isinstance(event, yaml.ScalarEvent):
                is_key = parent.is_mapping and parent.children % 2
                extra = len(event.value) // _CHARACTERS_PER_VALUE
                anchor_sizes[event.anchor] = 1 + extra
                count += extra if is_key else 1 + extra
            if count > limit:
                raise too_many_values(file, limit)
            if len(stack) > DEPTH_MAX + 2:
                raise too_deep(file)


class _Builder:
    """Expands a node graph within the depth limit."""

    def __init__(self, file: str, text: str) -> None:
        self.lines: dict[KeyPath, int] = {}
        self._file = file
        self._text = text

    def error(self, node: yaml.Node, problem: str, remedy: str) -> ConfigError:
        return error_at_line(self._file, self._text, node.start_mark.line + 1, problem, remedy)

    def build(self, node: yaml.Node, path: KeyPath, depth: int) -> Any:
        if depth > DEPTH_MAX:
            raise self.error(node, "is nested too deeply", f"use at most {DEPTH_MAX} levels")
        if not node.tag.endswith((":str", ":seq", ":map")):
            raise self.error(node, f"the tag {node.tag!r:.60} is not supported", "remove it")
        if isinstance(node, yaml.ScalarNode):
            return self._join_surrogates(node) if node.style else parse_scalar(node.value)
        if isinstance(node, yaml.SequenceNode):
            return [self.build(item, path, depth + 1) for item in node.value]
        return self._build_mapping(node, path, depth)

    def _build_mapping(self, node: yaml.Node, path: KeyPath, depth: int) -> dict[str, Any]:
        values: dict[str, Any] = {}
        merges: dict[str, Any] = {}  # Apart from `values`, where a quoted "<<" is an ordinary key.
        for key_node, value_node in node.value:
            if not isinstance(key_node.value, str):
                raise self.error(key_node, "the key is not a name", "write `key: value`")
            key = self._join_surrogates(key_node)
            if self._lacks_colon(key_node, value_node):
                remedy = 'put a space after each colon, and quote numbers with a comma, as in "0,5"'
                raise self.error(key_node, f"{key!r:.60} is read as a key without a value", remedy)
            is_merge = key == _MERGE_KEY and not key_node.style
            target = merges if is_merge else values
            if key in target:
                raise self.error(key_node, f"{key!r:.60} is set twice", "set each key once")
            self.lines[*path, key] = key_node.start_mark.line + 1
            inner_path = path if is_merge else (*path, key)
            target[key] = self.build(value_node, inner_path, depth + 1)
        merged = merges.get(_MERGE_KEY, [])
        inherited: dict[str, Any] = {}
        for defaults in reversed(merged) if isinstance(merged, list) else [merged]:
            if not isinstance(defaults, dict):
                raise self.error(node, "`<<` needs a mapping", "write `<<: *name`")
            inherited |= defaults
        return inherited | values

    def _join_surrogates(self, node: yaml.Node) -> str:
        """Return a scalar's text. JSON escapes an emoji as two halves, which PyYAML leaves apart."""
        text: str = node.value
        try:
            return text.encode("utf-16", "surrogatepass").decode("utf-16")
        except UnicodeDecodeError:
            problem = "has half of an escaped character"
            raise self.error(node, problem, "write the character itself, in UTF-8") from None

    def _lacks_colon(self, key: yaml.Node, value: yaml.Node) -> bool:
        """YAML reads `{a:1}` as the key "a:1", and `{a: 0,5}` as a: 0 and the key "5"."""
        between = self._text[key.end_mark.index : value.start_mark.index]
        return (
            value.value == "" and value.end_mark.index >= key.end_mark.index and ":" not in between
        )


def parse_scalar(text: str) -> object:
    """Convert an unquoted scalar. A number that would print differently, such as 12.10, stays text."""
    if match := _NUMBER.fullmatch(text):
        number = float(text) if match[1] else int(text)
        return number if str(number) == text else text
    return _CONSTANTS.get(text.lower(), text)
