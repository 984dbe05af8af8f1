"""The unit suffixes that each resource kind accepts.

Byte units are powers of 1024 however they are spelled, as in Slurm and Docker. raftalloc prints
1024 MiB as 1 GB, so "8GB" must equal 8.
"""

import re
from fractions import Fraction
from typing import Final

from raftalloc.core.model.quantities import base_kind

MULTIPLIERS: Final = {"": 1, "k": 10**3, "K": 10**3, "M": 10**6}
"""Suffixes of plain counts."""

_PREFIXES: Final = ("", "k", "m", "g", "t", "p")
_BYTES: Final = re.compile(r"(?:([kmgtp])i?)?(?:b|bytes?)?")
_BANDWIDTH: Final = re.compile(r"([kmgt]?)(?:(b|bits?)(ps|/s)?)?", re.IGNORECASE)
_BYTE_PREFIX: Final = {"memory": "g", "disk": "g", "cache": "m"}
_NAMES: Final = {
    "cpu": ("core", "cores", "cpu", "cpus", "vcpu", "vcpus"),
    "gpu": ("gpu", "gpus"),
    "db_connections": ("connection", "connections"),
    "query_capacity": ("qps",),
    "api_quota": ("rpm",),
}
_EXAMPLES: Final = {
    **dict.fromkeys(("cpu", "gpu"), "4, 0.5 or 500m"),
    **dict.fromkeys(_BYTE_PREFIX, "4, 0.5, 512Mi or 8GB"),
    **dict.fromkeys(("api_quota", "query_capacity"), "600, 10k or 1000/hour"),
    "network": "100 or 10Gbps",
    "db_connections": "20",
}


def unit_size(kind: str, unit: str) -> Fraction | int | None:
    """Return the size of `unit` in the kind's whole units, or None if it does not apply."""
    base = base_kind(kind)
    lowered = unit.lower()
    if not unit or lowered in _NAMES.get(base, ()):
        return 1
    if base in ("cpu", "gpu"):
        return Fraction(1, 1000) if unit == "m" or lowered in ("milli", "millicores") else None
    if base in _BYTE_PREFIX:
        match = _BYTES.fullmatch(lowered)
        return _ratio(1024, match[1] or "", _BYTE_PREFIX[base]) if match else None
    if base == "network":
        match = _BANDWIDTH.fullmatch(unit)
        if match is None or (match[2] == "B" and match[3] != "/s"):  # MBPS: bits or bytes?
            return None
        return _ratio(1000, match[1].lower(), "m") * (8 if match[2] == "B" else 1)
    return MULTIPLIERS.get(unit)


def unit_examples(kind: str) -> str:
    """Return sample amounts of a kind, for error messages."""
    return _EXAMPLES.get(base_kind(kind), "4")


def _ratio(step: int, prefix: str, whole_prefix: str) -> Fraction:
    return Fraction(step) ** (_PREFIXES.index(prefix) - _PREFIXES.index(whole_prefix))
