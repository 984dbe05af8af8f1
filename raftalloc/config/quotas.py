"""Read quotas from `limits` in a configuration file and `quotas` in a quota file.

Each section defines one node of the quota tree, using the quota settings or these aliases:

    cpu, max_cpu                  limits.cpu
    max_cpu_per_agent             agent_limits.cpu
    max_allocations               allocations_max
    max_concurrent_allocations    agent_allocations_max
    unknown_agent_types           refuse_unknown of the `default` quota (only in limits.global)
"""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from raftalloc.config.document import flat_items, suggest
from raftalloc.config.policies import quota_defaults
from raftalloc.config.setup import QUOTA_FAMILIES, setup_sections
from raftalloc.config.source import Section, Source
from raftalloc.config.syntax import KeyPath
from raftalloc.values.kinds import find_kind

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from pathlib import Path

ROOT: Final = "root"
DEFAULT: Final = "default"
DEPTH_MAX: Final = 32
"""Repeated from `core.state.quotas.tree`, which imports numpy."""
_COUNT_ALIASES: Final = {
    "max_allocations": "allocations_max",
    "max_concurrent_allocations": "agent_allocations_max",
}
_MAX_PREFIX: Final = "max_"
_PER_AGENT: Final = "_per_agent"


@dataclass(frozen=True, slots=True)
class QuotaFile:
    """The quotas that a file defines and deletes, and the names of its other set-up sections."""

    sections: tuple[Section, ...]
    defaults: Section
    deleted: Sequence[str]
    skipped: Sequence[str] = ()
    is_empty: bool = False


def load_quota_file(path: Path) -> QuotaFile:
    """Read a quota file, or the quotas of a configuration file. Raises ConfigError."""
    from raftalloc.config.schema import file as schema

    source = Source.read(path, {})
    others = source.document.values.keys() & schema.ConfigFile.model_fields.keys() - {"quotas"}
    values = schema.validate(schema.ConfigFile if others else schema.QuotaFile, source)
    skipped = [name for name in setup_sections(source, values) if name != "quotas"]
    skipped += [f"policies.{name}" for name in values.get("policies", ()) if name != "quotas"]
    return QuotaFile(
        parse_quotas(source, values),
        quota_defaults(source, values),
        values.get("deleted", ()),
        skipped,
        is_empty=not source.document.values,
    )


def parse_quotas(source: Source, values: Mapping[str, Any]) -> tuple[Section, ...]:
    """Return the quotas in the validated `limits` and `quotas`, root first. Raises ConfigError."""
    file = Section("", values, (), source)
    limits = file.child("limits")
    sections = {
        each.name: each for each in _split_global(source, dict(limits.child("global").settings))
    }
    for family in (*map(limits.child, QUOTA_FAMILIES), file.child("quotas")):
        for each in family.children():
            if each.name in sections:
                problem = f"is already defined in [{'.'.join(sections[each.name].path)}]"
                raise each.error("", problem, "define each quota once")
            sections[each.name] = _section(source, each.name, each.path, each.settings)
    return tuple(sections.values())


def check_parents(sections: Sequence[Section], existing: Mapping[str, str]) -> None:
    """Reject missing parents, cycles and excess depth. `existing` maps other quotas to parents."""
    parents = {ROOT: "", DEFAULT: ROOT, **existing}
    parents |= {section.name: section.settings.get("parent", "") for section in sections}
    for section in sections:
        name = section.name
        ancestor = parents[section.name]
        level = 0
        if ancestor and ancestor not in parents:
            remedy = f"define it, or {suggest(ancestor, parents.keys() - {name}):.200}"
            raise section.error("parent", f"parent quota {ancestor!r:.64} not found", remedy)
        while ancestor and ancestor != ROOT:
            ancestor = parents.get(ancestor, "")
            level = level + 1
            if ancestor == name or level + 2 > DEPTH_MAX:
                problem = f"the ancestors of {name} form a cycle or are nested too deeply"
                remedy = f"use a parent that is not a descendant, within {DEPTH_MAX} levels"
                raise section.error("parent", problem, remedy)


def _split_global(source: Source, table: dict[str, Any]) -> Iterator[Section]:
    """Split `limits.global` into settings for the `root` and `default` quotas."""
    path = ("limits", "global")
    unknown = table.pop("unknown_agent_types", None)
    if table:
        yield _section(source, ROOT, path, table)
    if unknown:
        yield Section(DEFAULT, {"refuse_unknown": unknown == "refuse"}, path, source)


def _section(source: Source, name: str, path: KeyPath, table: Mapping[str, Any]) -> Section:
    """Build a section, replacing aliases with quota settings."""
    settings: dict[str, Any] = {}
    aliases: dict[str, str] = {}
    for outer_key, outer_value in table.items():
        entry = {outer_key: outer_value}
        for key, value in flat_items(entry) if _resolve_alias(outer_key)[1] else entry.items():
            setting, kind = _resolve_alias(key)
            full_name = f"{setting}.{kind}" if kind else setting
            target = settings.setdefault(setting, {}) if kind else settings
            if not isinstance(target, dict) or (kind or setting) in target:
                problem = f"sets {full_name} a second time"
                raise source.error((*path, key), problem, "remove one of the settings")
            target[kind or setting] = dict(value) if isinstance(value, dict) else value
            aliases[full_name] = key
    return Section(name, settings, path, source, aliases)


def _resolve_alias(key: str) -> tuple[str, str]:
    """Return (setting, resource kind) for a key. The kind is empty if the key names none."""
    key = key.lower()
    if key in _COUNT_ALIASES:
        return _COUNT_ALIASES[key], ""
    if key in ("max_duration", "gpu_idle_timeout"):  # Settings. No kind can have these names.
        return key, ""
    word = key.removeprefix(_MAX_PREFIX).removesuffix(_PER_AGENT)
    if not (key.startswith(_MAX_PREFIX) or find_kind(word)):
        return key, ""
    return "agent_limits" if key.endswith(_PER_AGENT) else "limits", find_kind(word) or word
