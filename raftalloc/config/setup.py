"""Separate the set-up, which is replicated state, from the options of each replica."""

from collections.abc import Mapping
from dataclasses import fields
from typing import Any, Final

from raftalloc.config.options import SECTIONS
from raftalloc.config.source import Section, Source

QUOTA_FAMILIES: Final = ("teams", "projects", "agent_types")
"""Subtables of `limits` that contain quotas. They are equivalent and only organize the file."""
_TABLES: Final = (
    "nodes",
    "providers",
    "pools",
    "rate_limits",
    "reservations",
    "prices",
    "bindings",
    "principal_limits",
)


def setup_sections(source: Source, values: Mapping[str, Any]) -> dict[str, Section]:
    """Return the sections of a validated file. `limits.global` alone is no list of quotas."""
    file = Section("", values, (), source)
    found = {name: file.child(name) for name in _TABLES if name in values}
    if values.get("queue"):
        found["queue"] = file.child("queue")
    if "quotas" in values or any(each in values.get("limits", ()) for each in QUOTA_FAMILIES):
        found["quotas"] = file.child("limits")
    if "custom" in values.get("roles", ()):
        found["roles"] = file.child("roles").child("custom")
    if role := values.get("default_role"):
        found["default_role"] = Section("", {"role": role}, ("default_role",), source)
    for name in ("former_principals", "revoked_certificates"):
        if items := values.get(name):
            found[name] = Section("", {"items": items}, (name,), source)
    return found


def replica_sections(values: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the sections in which a validated file sets options of the replicas."""
    options = (
        name
        for name, section in SECTIONS.items()
        if name != "queue" and any(each.name in values.get(name, ()) for each in fields(section))
    )
    return (*filter(values.get, ("cluster", "replicas")), *options)
