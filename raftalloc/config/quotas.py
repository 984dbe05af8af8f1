"""Read quotas from `[limits.*]` in cluster.toml and `[quotas.*]` in a quota file.

Each section defines one node of the quota tree, using the quota file keys
(docs/concepts/quotas.md). cluster.toml also accepts these aliases:

    max_cpu                       limits.cpu
    max_cpu_per_agent             agent_limits.cpu
    max_allocations               allocations_max
    max_concurrent_allocations    agent_allocations_max
    unknown_agent_types           refuse_unknown of the `default` quota
                                  ("accept" or "refuse"; only in [limits.global])

Values are validated later, on conversion to a command. `QuotaSection.error` maps those errors back
to a file and line.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from raftalloc.config.source import KeyPath, Source
    from raftalloc.errors import ConfigError

ROOT: Final = "root"
DEFAULT: Final = "default"
"""Repeated from `core.state.quotas` so that `config` does not import the core."""
LIMITS: Final = "limits"
GLOBAL: Final = "global"
UNKNOWN_AGENT_TYPES: Final = "unknown_agent_types"
QUOTA_TABLES: Final = ("teams", "projects", "agent_types")
"""Subtables of `[limits]` that contain quotas. They are equivalent and only organize the file."""
NESTED: Final = (GLOBAL, *QUOTA_TABLES)
_COUNT_ALIASES: Final = {
    "max_allocations": "allocations_max",
    "max_concurrent_allocations": "agent_allocations_max",
}
_MAX_PREFIX: Final = "max_"
_PER_AGENT: Final = "_per_agent"


@dataclass(frozen=True, slots=True)
class QuotaSection:
    """One quota as written in a file.

    Attributes:
        rules: The settings, under their quota file keys.
        aliases: Maps a quota file key to the alias that the file used for it.
    """

    name: str
    rules: Mapping[str, Any]
    path: KeyPath
    source: Source
    aliases: Mapping[str, str] = field(default_factory=dict)

    def error(self, rule: str, problem: str, remedy: str) -> ConfigError:
        """Build an error located at `rule` (such as `limits.cpu`), or at the section if empty."""
        return self.source.error((*self.path, *self._keys(rule)), problem, remedy)

    def _keys(self, rule: str) -> KeyPath:
        if not rule:
            return ()
        if rule in self.aliases:
            return (self.aliases[rule],)
        table, _, kind = rule.partition(".")
        return (table, kind) if kind else (table,)


def parse_limits(source: Source) -> tuple[QuotaSection, ...]:
    """Return the quotas under `[limits]`, root first. Raises ConfigError."""
    sections: dict[str, QuotaSection] = {}
    limits = source.table((LIMITS,))
    if GLOBAL in limits:
        for section in _parse_global(source):
            sections[section.name] = section
    for family in QUOTA_TABLES:
        if family not in limits:
            continue
        for name in source.table((LIMITS, family)):
            path = (LIMITS, family, name)
            if name in sections:
                dotted_key = ".".join(sections[name].path)
                raise source.error(
                    path, f"is already defined in [{dotted_key}]", "define each quota once"
                )
            sections[name] = _parse_section(source, name, path, source.table(path))
    return tuple(sections.values())


def parse_quota_sections(source: Source) -> tuple[QuotaSection, ...]:
    """Return the quotas in a quota file. Raises ConfigError."""
    paths = {name: ("quotas", name) for name in source.table(("quotas",))}
    return tuple(
        QuotaSection(name, source.table(path), path, source) for name, path in paths.items()
    )


def _parse_global(source: Source) -> Iterator[QuotaSection]:
    """Split `[limits.global]` into settings for the `root` and `default` quotas."""
    path = (LIMITS, GLOBAL)
    rules = dict(source.table(path))
    unknown = rules.pop(UNKNOWN_AGENT_TYPES, None)
    if rules:
        yield _parse_section(source, ROOT, path, rules)
    if unknown is not None:
        refuses = (
            source.string((*path, UNKNOWN_AGENT_TYPES), choices=("accept", "refuse")) == "refuse"
        )
        yield QuotaSection(
            DEFAULT,
            {"refuse_unknown": refuses},
            path,
            source,
            {"refuse_unknown": UNKNOWN_AGENT_TYPES},
        )


def _parse_section(
    source: Source, name: str, path: KeyPath, values: Mapping[str, Any]
) -> QuotaSection:
    """Parse a section, replacing aliases with quota file keys."""
    rules: dict[str, Any] = {}
    aliases: dict[str, str] = {}
    for key, value in values.items():
        rule, kind = _resolve_alias(key)
        if kind and isinstance(value, dict):
            inner = next(iter(value), "...")
            raise source.error((*path, key), "is a table", f'quote the key: "{key}.{inner}" = 4')
        dotted_key = f"{rule}.{kind}" if kind else rule
        table = rules.setdefault(rule, {}) if kind else rules
        if not isinstance(table, dict) or (kind or rule) in table:
            raise source.error(
                (*path, key), f"sets {dotted_key} a second time", "remove one of the settings"
            )
        table[kind or rule] = dict(value) if isinstance(value, dict) else value
        if key != rule:
            aliases[dotted_key] = key
    return QuotaSection(name, rules, path, source, aliases)


def _resolve_alias(key: str) -> tuple[str, str]:
    """Return (rule, resource kind) for a key. The kind is empty if the key names none."""
    if key in _COUNT_ALIASES:
        return _COUNT_ALIASES[key], ""
    if not key.startswith(_MAX_PREFIX):
        return key, ""
    kind = key.removeprefix(_MAX_PREFIX)
    if kind.endswith(_PER_AGENT):
        return "agent_limits", kind.removesuffix(_PER_AGENT)
    return "limits", kind
