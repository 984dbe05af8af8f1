"""Typed access to configuration values, with errors that give the file and line.

A key path identifies a value, as in `("limits", "message_bytes")`. Environment variables take
precedence over the file.
"""

from __future__ import annotations

import difflib
import ipaddress
import re
import tomllib
from bisect import bisect_left
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from raftalloc.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping
    from pathlib import Path

FILE_BYTES_MAX: Final = 1 << 20
NAME_PATTERN: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,63}")
WEIGHT_MAX: Final = 100
"""Maximum weight of one placement policy in a weighted list."""
_ADDRESS: Final = re.compile(
    r"(?:\[(?P<six>[0-9a-fA-F:]+)\]|(?P<four>[^:\[\]]+)):(?P<port>[0-9]{1,5})"
)

KeyPath = tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Source:
    """A parsed TOML file, its text and the environment that overrides it."""

    file: str
    content: str
    values: Mapping[str, Any]
    environment: Mapping[str, str]

    @classmethod
    def read(cls, path: Path, environment: Mapping[str, str]) -> Source:
        """Parse a file. Raises ConfigError, with a line number for syntax errors."""
        try:
            with path.open("rb") as file:
                content = file.read(FILE_BYTES_MAX + 1)
        except OSError as error:
            reason = error.strerror or str(error)
            raise ConfigError(
                f"{path}: cannot be read: {reason}; check the path to cluster.toml"
            ) from error
        if len(content) > FILE_BYTES_MAX:
            raise ConfigError(
                f"{path}: is larger than {FILE_BYTES_MAX} bytes; check the path to cluster.toml"
            )
        try:
            text = content.decode()
        except UnicodeDecodeError as error:
            line = content.count(b"\n", 0, error.start) + 1
            raise ConfigError(f"{path}:{line}: is not UTF-8; save it as UTF-8 text") from error
        try:
            return cls(str(path), text, tomllib.loads(text), environment)
        except tomllib.TOMLDecodeError as error:
            raise ConfigError(
                f"{_format_syntax_error(path, text, str(error))}; fix the TOML syntax"
            ) from error

    @classmethod
    def empty(cls, environment: Mapping[str, str]) -> Source:
        """Create a source that has an environment but no file."""
        return cls("", "", {}, environment)

    def has(self, path: KeyPath, variable: str = "") -> bool:
        """Return whether the environment or the file sets the value."""
        return variable in self.environment or path[-1] in self.table(path[:-1])

    def table(self, path: KeyPath) -> Mapping[str, Any]:
        """Return the table at `path`, or an empty one if it is absent."""
        current = self.values
        for depth, key in enumerate(path, 1):
            inner = current.get(key, {})
            if not isinstance(inner, dict):
                raise self.error(
                    path[:depth], "is not a table", f"write [{'.'.join(path[:depth])}]"
                )
            current = inner
        return current

    def raw(self, path: KeyPath, variable: str) -> object:
        """Return the unvalidated value. Environment values are strings."""
        if variable in self.environment:
            return self.environment[variable]
        return self.table(path[:-1])[path[-1]]

    def integer(self, path: KeyPath, variable: str, low: int, high: int) -> int:
        """Return an integer in [low, high]."""
        value = self.raw(path, variable)
        if isinstance(value, str) and variable in self.environment:
            value = int(value) if re.fullmatch(r"-?[0-9]{1,18}", value) else value
        if not isinstance(value, int) or isinstance(value, bool):
            raise self.error(
                path, f"{_quote(value)} is not an integer", f"use {low} to {high}", variable
            )
        if not low <= value <= high:
            raise self.error(path, f"{value} is out of range", f"use {low} to {high}", variable)
        return value

    def string(self, path: KeyPath, variable: str = "", choices: Collection[str] = ()) -> str:
        """Return a non-empty string, which must be in `choices` if any are given."""
        value = self.raw(path, variable)
        if not isinstance(value, str) or not value or "\0" in value:
            remedy = f"use one of: {', '.join(choices)}" if choices else "use a non-empty string"
            raise self.error(path, f"{_quote(value)} is not a valid string", remedy, variable)
        if choices and value not in choices:
            problem = f"{_quote(value)} is not a valid choice"
            raise self.error(path, problem, _suggest(value, choices), variable)
        return value

    def weighted(self, path: KeyPath, variable: str, choices: Collection[str]) -> str:
        """Return one of `choices`, or a weighted list such as `fgd=2,spread=1`."""
        value = self.string(path, variable)
        if "=" not in value:
            return self.string(path, variable, choices)
        parts = [part.partition("=") for part in value.split(",")]
        names = [name for name, _, _ in parts]
        for name, _, weight in parts:
            if name not in choices:
                problem = f"{_quote(name)} is not a valid choice"
                raise self.error(path, problem, _suggest(name, choices), variable)
            if not weight.isdecimal() or not 1 <= int(weight) <= WEIGHT_MAX:
                problem = f"{name} needs a weight from 1 to {WEIGHT_MAX}"
                raise self.error(path, problem, 'use the form "fgd=2,spread=1"', variable)
        if len({*names}) < len(names):
            raise self.error(
                path, f"{_quote(value)} repeats a policy", "list each policy once", variable
            )
        return value

    def name(self, path: KeyPath) -> str:
        """Return a validated identifier."""
        value = self.string(path)
        self.check_name(path, value)
        return value

    def check_name(self, path: KeyPath, value: str) -> None:
        """Check that `value` is safe to use as a directory name."""
        if not NAME_PATTERN.fullmatch(value):
            problem = f"{_quote(value)} is not a valid name"
            raise self.error(
                path,
                problem,
                "use up to 64 letters, digits, '-' and '_', starting with a letter or digit",
            )

    def address(self, path: KeyPath, *, loopback_reason: str) -> tuple[str, int]:
        """Return (host, port).

        A non-empty `loopback_reason`, formatted as "reason; remedy", requires a loopback host.
        """
        value = self.string(path)
        match = _ADDRESS.fullmatch(value)
        if match is None:
            raise self.error(
                path, f"{_quote(value)} is not a valid address", 'use the form "127.0.0.1:PORT"'
            )
        host, port = match["six"] or match["four"], int(match["port"])
        try:
            address = ipaddress.ip_address(host)
        except ValueError:
            problem = f"host {_quote(host)} is not an IP address"
            raise self.error(path, problem, f'use an address such as "127.0.0.1:{port}"') from None
        if loopback_reason and not address.is_loopback:
            reason, _, remedy = loopback_reason.partition("; ")
            problem = f"{host} is not a loopback address, and {reason}"
            raise self.error(path, problem, f'use "127.0.0.1:{port}", or {remedy}')
        if path[-1] != "http" and (address.is_unspecified or address.is_multicast):
            problem = f"{host} is a wildcard or multicast address"
            raise self.error(path, problem, "use an address that the other replicas can reach")
        if not 1 <= port <= 65_535:
            raise self.error(path, f"port {port} is out of range", "use 1 to 65535")
        return host, port

    def reject_unknown_keys(self, path: KeyPath, known: Collection[str]) -> None:
        """Raise ConfigError if the table has a key that is not in `known`."""
        for key in self.table(path):
            if key not in known:
                raise self.error((*path, key), "unknown key", _suggest(key, known))

    def reject_unknown_variables(self, known: Collection[str], prefixes: tuple[str, ...]) -> None:
        """Raise ConfigError if a variable has one of `prefixes` but is not in `known`."""
        for variable in sorted(self.environment):
            if variable.startswith(prefixes) and variable not in known:
                remedy = _suggest(variable, known)
                raise ConfigError(f"environment: {variable}: unknown variable; {remedy}")

    def error(self, path: KeyPath, problem: str, remedy: str, variable: str = "") -> ConfigError:
        """Build an error that points to the file and line, or to the overriding variable."""
        variable = variable or "_".join(("RAFTALLOC", *path)).upper()
        if variable in self.environment or not self.file:
            return ConfigError(f"environment: {variable}: {problem}; {remedy}")
        return ConfigError(
            f"{self.file}:{self.find_line(path)}: {'.'.join(path)}: {problem}; {remedy}"
        )

    def find_line(self, path: KeyPath) -> int:
        """Return the line that defines `path`, or else its nearest enclosing table, or else 1.

        tomllib reports no positions. To avoid a second parser, bisect for the shortest prefix of
        the file that contains the key.
        """
        lines = self.content.splitlines(keepends=True)
        while path and not _contains(self.values, path):
            path = path[:-1]
        if not path:
            return 1
        end = bisect_left(
            range(len(lines) + 1), True, key=lambda n: _contains(_parse_prefix(lines, n)[1], path)
        )
        # A multi-line value starts just after the last prefix that parses without it.
        return _parse_prefix(lines, end - 1)[0] + 1


def _parse_prefix(lines: list[str], count: int) -> tuple[int, Mapping[str, Any]]:
    """Return (line count, values) for the longest valid prefix of at most `count` lines."""
    while count > 0:
        try:
            return count, tomllib.loads("".join(lines[:count]))
        except tomllib.TOMLDecodeError:
            count -= 1
    return 0, {}


def _contains(values: Any, path: KeyPath) -> bool:  # `values` is any TOML value.
    for key in path:
        if not isinstance(values, dict) or key not in values:
            return False
        values = values[key]
    return True


def _format_syntax_error(path: Path, text: str, message: str) -> str:
    """Move the position in a tomllib error message to the front, as `file:line`."""
    match = re.search(r" \(at line (\d+), column (\d+)\)$", message)
    if match:
        return f"{path}:{match[1]}: {message[: match.start()]} (column {match[2]})"
    line = text.rstrip().count("\n") + 1
    return f"{path}:{line}: {message}"


def _suggest(value: str, known: Collection[str]) -> str:
    """Suggest the closest valid value, or list them all."""
    matches = difflib.get_close_matches(value[:64], known, n=1)
    return f"did you mean {matches[0]}?" if matches else f"use one of: {', '.join(sorted(known))}"


def _quote(value: object) -> str:
    """Quote and truncate a value for an error message."""
    text = repr(value)
    return text if len(text) <= 60 else f"{text[:57]}..."
