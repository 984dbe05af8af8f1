"""The names of custom resource kinds, such as `browser` or `licence.matlab`.

A custom kind exists once a node, a provider or a pool's template has offered it. A
name that is more likely a mistake, such as `cpus` or `memroy`, cannot be one.
"""

import re
from functools import lru_cache
from typing import Final

from raftalloc.core.model.quantities import BASE_KINDS, is_valid_kind

OTHER_NAMES: Final = {
    "cpu": ("cores", "vcpus", "numcpus", "cpuspertask"),
    "memory": ("mem", "ram"),
    "disk": ("storage", "ephemeralstorage", "tmp"),
    "network": ("net", "bandwidth"),
    "gpu": ("nvidia.com/gpu", "amd.com/gpu", "gres", "gres/gpu", "numgpus"),
    "db_connections": ("db",),
    "query_capacity": ("qps",),
    "api_quota": ("api", "rpm"),
}
"""Suggested but not accepted, because their units differ: Slurm's mem=4000 is in MB."""

_KEYWORDS: Final = (
    "cost",
    "tokens",
    "weight",
    "parent",
    "count",
    "priority",
    "duration",
    "wait",
    "pool",
)
"""Budget kinds, and settings that are written beside amounts."""
_RESERVED: Final = (*_KEYWORDS, *(name for names in OTHER_NAMES.values() for name in names))
_NAME: Final = re.compile(r"([a-z][a-z0-9_-]{1,31})(\.[a-z0-9_-]{1,64})?")
_SUBSTITUTION_LENGTH_MIN: Final = 5
"""In a shorter name, one other letter makes another word: `tpu` is no misspelling of `cpu`."""


def is_kind(kind: str) -> bool:
    """Return whether a name is that of a built-in kind, a subtype or a possible custom kind."""
    return is_valid_kind(kind) or is_custom_kind(kind)


def is_custom_kind(kind: str) -> bool:
    """Return whether a name could be that of a custom kind, registered or not."""
    match = _NAME.fullmatch(kind)
    return match is not None and _is_available(match[1])


def is_cache_subtype(kind: str) -> bool:
    return kind.startswith("cache.")


def has_open_scope(kind: str) -> bool:
    """Return whether the first registration of a kind decides if nodes or providers offer it."""
    return is_cache_subtype(kind) or is_custom_kind(kind)


@lru_cache(1024)
def _is_available(base: str) -> bool:
    name = re.sub("[_-]", "", base)
    built_in = (kind.replace("_", "") for kind in BASE_KINDS)
    return name not in _RESERVED and not any(_resembles(name, kind) for kind in built_in)


def _resembles(name: str, kind: str) -> bool:
    """Return whether a name is a kind with its letters reordered, or one added, dropped or changed."""
    if len(name) == len(kind):
        changed = sum(letter != other for letter, other in zip(name, kind, strict=True))
        is_substitution = changed == 1 and len(kind) >= _SUBSTITUTION_LENGTH_MIN
        return is_substitution or sorted(name) == sorted(kind)
    shorter, longer = sorted((name, kind), key=len)
    return any(longer[:index] + longer[index + 1 :] == shorter for index in range(len(longer)))
