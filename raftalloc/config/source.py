"""Combine a configuration file, the files that it includes and the environment.

A later include overrides an earlier one, the including file overrides both, its `overrides` come
next, and environment variables override all. A relative path starts at the file that contains it.
"""

import os
from contextlib import contextmanager
from dataclasses import dataclass, field, fields, replace
from fnmatch import fnmatchcase
from functools import reduce
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from raftalloc.config.document import Document, flatten, suggest
from raftalloc.config.syntax import KeyPath
from raftalloc.errors import ConfigError, InvalidRequest

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

FILES_MAX: Final = 16
"""Maximum number of files in one configuration. This also ends a cycle through links or `..`."""
_INCLUDE: Final = "include"
_OVERRIDES: Final = "overrides"
_CONVENTIONAL_FILES: Final = ("resource_limits.yaml", "allocation_policies.yaml")
"""Files that a user expects to apply when they lie beside `resource_manager.yaml`."""


def env_var_name(*path: str) -> str:
    """Return the name of the environment variable that overrides the option at `path`."""
    return "_".join(("RAFTALLOC", *path)).upper()


@dataclass(frozen=True, slots=True)
class Source:
    """Unvalidated settings. The environment overrides a file, which overrides its includes."""

    document: Document
    environment: Mapping[str, str] = field(repr=False)

    @classmethod
    def read(cls, path: str | Path, environment: Mapping[str, str]) -> Source:
        """Read a file and its includes. Raises ConfigError."""
        documents: list[Document] = []
        main = _read_with_includes(Path(path), documents)
        values: dict[str, Any] = {}
        for document in reversed(documents):
            values = _merge(values, document.values)
        values.pop(_INCLUDE, None)
        values.pop(_OVERRIDES, None)
        return cls(replace(main, values=values, included=tuple(documents)), environment)

    def warnings(self) -> Iterator[str]:
        """Name the conventional files beside this one that have no effect, wholly or in part."""
        main = Path(self.document.file)
        loaded = {Path(each.file).resolve(): each for each in self.document.included}
        remedy = f"list it under `{_OVERRIDES}` in {main}"
        for name in _CONVENTIONAL_FILES if main.stem == "resource_manager" else ():
            path = main.with_name(name)
            if document := loaded.get(path.resolve()):
                merged = flatten(self.document.values)
                own = flatten(document.values)
                if keys := [key for key in own if merged.get(key, own[key]) != own[key]]:
                    yield f"{path}: another file overrides {', '.join(keys)}; {remedy}"
            elif path.exists():
                yield f"{path} is not read; {remedy}"

    def values(self, sections: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return the merged values. `sections` has the dataclass of each section's options.

        Raises ConfigError for a misspelled variable.
        """
        known = {
            env_var_name(section, option.name): (section, option.name)
            for section, options in sections.items()
            for option in fields(options)
        }
        prefixes = tuple(env_var_name(section, "") for section in sections)
        values = self.document.values
        for variable in sorted(self.environment):
            if variable in known:
                section, option = known[variable]
                values = _merge(values, {section: {option: self.environment[variable]}})
            elif variable.startswith(prefixes) and not self._holds_keys(variable):
                remedy = suggest(variable, known)
                raise ConfigError(f"environment: {variable}: unknown variable; {remedy}")
        return values

    def _holds_keys(self, variable: str) -> bool:
        """Return whether `encryption.key_env` names the variable, for any replica."""
        section = self.document.values.get("encryption")
        name = section.get("key_env", "") if isinstance(section, dict) else ""
        name = self.environment.get(env_var_name("encryption", "key_env"), name)
        return fnmatchcase(variable, str(name).replace("{name}", "*"))

    def directory(self, section: str, option: str) -> Path:
        """Return the base of a relative path: the directory of the file that sets the option."""
        origin = self.document.origin((section, option))
        file = origin.file if option in (origin.values.get(section) or ()) else self.document.file
        return Path(file).resolve().parent if file else Path.cwd()

    def error(self, path: KeyPath, problem: str, remedy: str) -> ConfigError:
        """Build an error that points to the file and line, or to the overriding variable."""
        variable = env_var_name(*path)
        if variable in self.environment or not self.document.file:
            return ConfigError(f"environment: {variable}: {problem}; {remedy}")
        return self.document.error(path, problem, remedy)


@dataclass(frozen=True, slots=True)
class Section:
    """A table of the set-up, such as one quota or node, whose values the API's parsers check later.

    Attributes:
        aliases: Maps a setting, such as `limits.cpu`, to the key that the file used for it.
    """

    name: str
    settings: Mapping[str, Any]
    path: KeyPath
    source: Source = field(repr=False)
    aliases: Mapping[str, str] = field(default_factory=dict)

    def child(self, name: str) -> Section:
        """Return the section below a key. It is empty unless the key has a table."""
        table = self.settings.get(name)
        return Section(
            name, table if isinstance(table, dict) else {}, (*self.path, name), self.source
        )

    def children(self) -> list[Section]:
        return list(map(self.child, self.settings))

    def error(self, setting: str, problem: str, remedy: str) -> ConfigError:
        """Build an error located at `setting`, or at the section if it is empty."""
        keys = (self.aliases.get(setting, setting),) if setting else ()
        return self.source.error((*self.path, *keys), problem, remedy)

    @contextmanager
    def locate_errors(self, *prefixes: str) -> Iterator[None]:
        """Turn InvalidRequest into ConfigError. Its field, without `prefixes`, is the setting."""
        try:
            yield
        except InvalidRequest as error:
            setting = reduce(str.removeprefix, prefixes, error.field)
            raise self.error(setting, error.problem, error.remedy) from error


def _read_with_includes(
    path: Path, documents: list[Document], parents: tuple[Path, ...] = ()
) -> Document:
    """Append the documents in order of precedence: a later name in a list overrides an earlier one."""
    document = Document.read(path)
    chain = (*parents, path)

    def read_listed(key: str, *, is_optional: bool) -> None:
        names = document.values.get(key) or []
        for name in reversed(names if isinstance(names, list) else [names]):
            if not isinstance(name, str) or not name.isprintable():
                raise document.error((key,), f"{name!r:.60} is not a path", "list file names")
            if max(len(documents), len(chain)) >= FILES_MAX or path.parent / name in chain:
                problem = f"leads to more than {FILES_MAX} files"
                raise document.error((key,), problem, "check for a file that includes itself")
            if not is_optional or os.path.exists(path.parent / name):
                _read_with_includes(path.parent / name, documents, chain)

    read_listed(_OVERRIDES, is_optional=True)
    documents.append(document)
    read_listed(_INCLUDE, is_optional=False)
    return document


def _merge(base: Mapping[str, Any], overrides: Mapping[str, Any]) -> dict[str, Any]:
    merged = dict(base)
    for key, value in overrides.items():
        is_table = isinstance(merged.get(key), dict) and isinstance(value, dict | None)
        merged[key] = _merge(merged[key], value or {}) if is_table else value
    return merged
