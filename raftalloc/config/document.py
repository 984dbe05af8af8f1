"""Read a TOML, YAML or JSON file into plain values, and locate its keys for error messages."""

import difflib
import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Self

from raftalloc.config.syntax import DEPTH_MAX, KEY_LENGTH_MAX, LOOK_ALIKES, KeyPath, error_at_line
from raftalloc.config.toml_reader import find_toml_line, parse_toml
from raftalloc.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping

FILE_BYTES_MAX: Final = 16 << 20
_INTEGER_BITS_MAX: Final = 128
_YAML_SUFFIXES: Final = (".yaml", ".yml", ".json")
_FIRST_STATEMENT: Final = re.compile(r"^[ \t]*+([^#\s].*)", re.MULTILINE)
_YAML_STATEMENT: Final = re.compile(r"---|\{|[\w\"'.-]+:(\s|$)")


@dataclass(frozen=True, slots=True)
class Document:
    """A parsed file.

    Attributes:
        lines: The line of each key in a YAML file. TOML keys are located on demand.
        included: Documents whose values were merged into `values`, highest precedence first.
    """

    file: str = ""
    text: str = ""
    values: Mapping[str, Any] = field(default_factory=dict)
    lines: Mapping[KeyPath, int] | None = None
    included: tuple[Document, ...] = ()

    @classmethod
    def read(cls, path: str | Path) -> Self:
        """Parse a UTF-8 file, which may have a byte order mark. Raises ConfigError."""
        file = str(path)
        text = _read_text(Path(path))
        if _is_yaml(Path(path), text):
            from raftalloc.config.yaml_reader import parse_yaml

            document = cls(file, text, *parse_yaml(file, text))
        else:
            document = cls(file, text, parse_toml(file, text))
        document._check((), document.values, [each for each in LOOK_ALIKES if each in text])
        return document

    def error(self, path: KeyPath, problem: str, remedy: str) -> ConfigError:
        """Build an error that names the file, line and key."""
        origin = self.origin(path)
        line = origin.find_line(path)
        key = "".join(c if c.isprintable() else ascii(c)[1:-1] for c in ".".join(path)[:200])
        return error_at_line(origin.file, origin.text, line, f"{key}: {problem}", remedy)

    def origin(self, path: KeyPath) -> Document:
        """Return the document, this or an included one, that defines `path`."""
        return max(self.included or (self,), key=lambda each: len(_resolve(each.values, path)))

    def find_line(self, path: KeyPath) -> int:
        """Return the line that defines `path`, or else its nearest enclosing table, or else 1."""
        path = _resolve(self.values, path)
        if self.lines is not None:
            return self.lines.get(path, 1)
        return find_toml_line(self.text, path) if path else 1

    def _check(self, path: KeyPath, value: object, pasted: list[str]) -> None:
        """Reject oversized keys and values, and keys that only look like the name that was meant."""
        if len(path) > DEPTH_MAX:
            raise self.error(path, "is nested too deeply", f"use at most {DEPTH_MAX} levels")
        if path and len(path[-1]) > KEY_LENGTH_MAX:
            raise self.error(path, "is too long", f"use at most {KEY_LENGTH_MAX} characters")
        if isinstance(value, int) and value.bit_length() > _INTEGER_BITS_MAX:
            raise self.error(path, "is out of range", "use a smaller number")
        if path and pasted and any(each in path[-1] for each in pasted):
            raise self.error(path, "is not a valid key", "use plain characters")
        if isinstance(value, dict | list):
            for key, inner in value.items() if isinstance(value, dict) else enumerate(value):
                self._check((*path, str(key)), inner, pasted)


def count_values(value: object) -> int:
    """Return the number of scalars, lists and tables, as `VALUES_MAX` counts them."""
    if isinstance(value, dict):
        return 1 + sum(map(count_values, value.values()))
    return 1 + sum(map(count_values, value)) if isinstance(value, list) else 1


def flatten(table: Mapping[str, Any]) -> dict[str, Any]:
    """Join nested keys with dots. TOML reads the unquoted key `disk.nvme` as a nested table."""
    return dict(flat_items(table))


def flat_items(table: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield the items of `flatten`, including both of a key that is written quoted and unquoted."""
    for key, value in table.items():
        if isinstance(value, dict) and value:
            yield from ((f"{key}.{inner}", leaf) for inner, leaf in flat_items(value))
        else:
            yield key, value


def suggest(word: str, known: Collection[str]) -> str:
    """Suggest the closest valid word, or list them all."""
    by_lower = {each.lower(): each for each in known}
    if matches := difflib.get_close_matches(word[:64].lower(), by_lower, n=1):
        return f"did you mean {by_lower[matches[0]]}?"
    return f"use one of: {', '.join(sorted(known))}"


def _read_text(path: Path) -> str:
    try:
        with path.open("rb") as file:
            data = file.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        reason = error.strerror or error
        raise ConfigError(f"{path}: cannot be read: {reason}; check the path") from error
    if len(data) > FILE_BYTES_MAX:
        remedy = "check the path, or split the file and use `include`"
        raise ConfigError(f"{path}: is larger than {FILE_BYTES_MAX} bytes; {remedy}")
    try:
        return data.decode("utf-8-sig").replace("\r\n", "\n").replace("\r", "\n")
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise ConfigError(
            f"{path}:{line}: is not UTF-8 text; save it as UTF-8, uncompressed"
        ) from error


def _is_yaml(path: Path, text: str) -> bool:
    """Decide by the suffix, as in `a.yaml.example`, or else by the first statement."""
    first = _FIRST_STATEMENT.search(text)
    statement = first[1] if first else ""
    if any(suffix.lower() in _YAML_SUFFIXES for suffix in path.suffixes):
        return not statement.startswith("[")
    return bool(_YAML_STATEMENT.match(statement))


def _resolve(values: object, path: KeyPath) -> KeyPath:
    """Return the longest prefix of `path` that exists, undoing `flatten` where needed."""
    if not path or not isinstance(values, dict):
        return ()
    key, *rest = path
    if key not in values:
        key, *rest = *key.split(".", 1), *rest
    return (key, *_resolve(values[key], tuple(rest))) if key in values else ()
