"""Resource kinds, canonical units and numeric bounds.

A kind is one of nine base names, optionally with a subtype (`disk.nvme`), or a custom name
(see `custom_kinds`). Each kind has its own column in the capacity matrix, so a request for `disk`
never matches `disk.nvme`.

Quantities are int64 values in canonical units: 1024 per GB (MiB) for memory and disk, and 1000 per
unit otherwise. The core never rounds them; `raftalloc.values` rounds typed amounts.

A kind's scope says whether nodes or cluster-wide providers supply it. Subtypes inherit the scope of
their base kind.
"""

from functools import lru_cache
from typing import Final

from raftalloc.core.model.resources.gpu_models import requested_kind

Vector = tuple[tuple[str, int], ...]
"""A sparse demand, capacity or limit: (kind, canonical units) pairs, sorted and unique by kind."""

NODE: Final = 0
PROVIDER: Final = 1

BASE_KINDS: Final = (
    "cpu",
    "memory",
    "disk",
    "network",
    "gpu",
    "cache",
    "db_connections",
    "query_capacity",
    "api_quota",
)
_SCALE_OF_BASE: Final = {"memory": 1024, "disk": 1024}
_PROVIDER_BASES: Final = ("db_connections", "query_capacity", "api_quota")

UNIT_OF_BASE: Final = {
    "cpu": "cores",
    "memory": "GB",
    "disk": "GB",
    "network": "Mbps",
    "gpu": "GPUs",
    "cache": "MB",
    "db_connections": "connections",
    "query_capacity": "queries/s",
    "api_quota": "requests/min",
}

GPU: Final = "gpu"
GPU_COLUMN: Final = BASE_KINDS.index(GPU)
DEVICE_UNITS: Final = 1000
"""Canonical units of one GPU device."""

NO_LIMIT_DIGEST: Final = "absent"
"""The digest with which an edit expects that a rate limit does not exist yet."""
KINDS_MAX: Final = 64
"""Maximum columns in the capacity matrix."""
KINDS_PER_REQUEST_MAX: Final = 8
ATTRIBUTES_MAX: Final = 64
FORMER_GRANTS_MAX: Final = 64
"""The lost grants that one request can name."""
TAINTS_MAX: Final = 16
DEVICES_PER_NODE_MAX: Final = 64
AMOUNT_MAX: Final = 1 << 50
"""Largest amount of one kind on a node or provider or in a demand: about 10^15."""
FLEET_AMOUNT_MAX: Final = 1 << 60
"""Largest fleet total of one kind, including usage. Keeps every fleet-wide sum within int64."""
NAME_BYTES_MAX: Final = 256
DURATION_MS_MAX: Final = 10 * 366 * 86_400_000
"""Ten years, which cannot overflow when added to a timestamp."""


def base_kind(kind: str) -> str:
    """Strip the subtype: `disk.nvme` becomes `disk`."""
    return kind.partition(".")[0]


def is_valid_kind(kind: str) -> bool:
    """Check for a built-in name with an optional `.[a-z0-9_-]{1,64}`. GPUs have no subtypes."""
    base, dot, subtype = kind.partition(".")
    if base not in BASE_KINDS:
        return False
    if not dot:
        return True
    if base == GPU or not 1 <= len(subtype) <= 64:
        return False
    return all(c in "abcdefghijklmnopqrstuvwxyz0123456789_-" for c in subtype)


def unit_scale(kind: str) -> int:
    """Return canonical units per display unit: 1024 for memory and disk, otherwise 1000."""
    return _SCALE_OF_BASE.get(base_kind(kind), 1000)


def display_unit(kind: str) -> str:
    """Return the name of the display unit, such as `GB` or `cores`."""
    return UNIT_OF_BASE.get(base_kind(requested_kind(kind)), "units")


@lru_cache(1024)
def kind_scope(kind: str) -> int:
    """Return `NODE` or `PROVIDER`. Only `Kinds.scope` knows whether a custom kind is a provider's."""
    return PROVIDER if base_kind(kind) in _PROVIDER_BASES else NODE


def format_quantity(kind: str, amount: int) -> str:
    """Format canonical units exactly in display units: 1536 of memory is `1.5`."""
    scale = unit_scale(kind)
    sign, magnitude = ("-", -amount) if amount < 0 else ("", amount)
    whole, rest = divmod(magnitude, scale)
    if not rest:
        return f"{sign}{whole}"
    digits = ""
    while rest and len(digits) < 10:  # Multiples of 1/1024 need at most ten decimals.
        digit, rest = divmod(rest * 10, scale)
        digits += str(digit)
    return f"{sign}{whole}.{digits}"
