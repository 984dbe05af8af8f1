"""Convert Kubernetes resource names and quantities to kinds and canonical units.

A canonical unit is raftalloc's integer unit of an amount: a MiB of memory or disk, and otherwise a
thousandth. For example, `cpu: 500m` becomes 500, and `memory: 1Gi` becomes 1024.
"""

import math
import re
from collections import Counter
from fractions import Fraction
from functools import lru_cache
from typing import TYPE_CHECKING, Final

from raftalloc.core.model.quantities import AMOUNT_MAX, GPU, base_kind, unit_scale
from raftalloc.core.model.resources import sum_kinds

if TYPE_CHECKING:
    from collections.abc import Mapping

MIB: Final = 1 << 20
GIB: Final = 1 << 30
POD_SLOTS: Final = sum_kinds.POD_SLOTS
"""The kind for a node's limit on the number of pods."""
GPU_RESOURCES: Final = ("nvidia.com/gpu", "amd.com/gpu")

_KINDS: Final = {
    "cpu": "cpu",
    "memory": "memory",
    "ephemeral-storage": "disk",
    "pods": POD_SLOTS,
    **dict.fromkeys(GPU_RESOURCES, GPU),
}
_SUFFIXES: Final = {
    "": Fraction(1),
    **{suffix: Fraction(1, 1000**power) for power, suffix in enumerate("mun", 1)},
    **{suffix: Fraction(1000**power) for power, suffix in enumerate("kMGTPE", 1)},
    **{f"{suffix}i": Fraction(1024**power) for power, suffix in enumerate("KMGTPE", 1)},
}
_QUANTITY: Final = re.compile(
    r"([+-]?(?:\d+\.?\d*|\.\d+))(?:[eE]([+-]?\d+)|([munkMGTPE]|[KMGTPE]i))?"
)
_EXPONENT_MAX: Final = 40
_CHARACTERS_MAX: Final = 100


def parse_quantity(text: str) -> Fraction:
    """Parse a quantity such as "500m" or "1Gi". Raises ValueError.

    Kubernetes accepts any number of digits and any exponent, so absurd magnitudes are capped.
    """
    match = _QUANTITY.fullmatch(text)
    if match is None:
        raise ValueError(f"{text!r:.40} is not a valid quantity")
    if len(text) > _CHARACTERS_MAX:
        return Fraction(10**_EXPONENT_MAX)
    number, written_exponent, suffix = match.groups()
    exponent = max(-_EXPONENT_MAX, min(int(written_exponent or 0), _EXPONENT_MAX))
    return Fraction(number) * Fraction(10) ** exponent * _SUFFIXES[suffix or ""]


@lru_cache(1024)
def _parse_thousandths(text: str) -> int:
    return math.ceil(parse_quantity(text) * 1000)


def parse_resource_list(resources: Mapping[str, str] | None) -> Counter[str]:
    """Return a ResourceList in thousandths, which is the precision that Kubernetes keeps."""
    return Counter({name: _parse_thousandths(text) for name, text in (resources or {}).items()})


def format_resource(name: str, thousandths: int) -> str:
    """Format an amount as a Kubernetes quantity. `name` may have a ResourceQuota's prefix."""
    whole, remainder = divmod(thousandths, 1000)
    if remainder:
        return f"{thousandths}m"
    is_bytes = name.endswith(("memory", "storage")) or "hugepages-" in name
    for suffix, size in (("Gi", GIB), ("Mi", MIB)):
        if is_bytes and whole and not whole % size:
            return f"{whole // size}{suffix}"
    return str(whole)


@lru_cache(256)
def resource_kind(name: str) -> str | None:
    """Return the kind of a Kubernetes resource, or None if containers cannot request it."""
    subtype = re.sub("[^a-z0-9_-]", "_", name.lower())[-64:]
    if name.startswith("hugepages-"):
        return f"memory.{subtype}"
    if name in _KINDS:
        return _KINDS[name]
    # An extended resource, such as example.com/fpga, is counted per node as a subtype of `cpu`.
    return f"cpu.{subtype}" if "/" in name else None


def is_gpu_slice(name: str) -> bool:
    """Return whether a resource is a MIG device or a renamed time slice. Each counts as one GPU."""
    return name.startswith(("nvidia.com/mig-", "nvidia.com/gpu.shared"))


def to_amounts(thousandths: Mapping[str, int], *, round_down: bool = False) -> dict[str, int]:
    """Return the positive amounts by kind, in canonical units.

    Amounts round up, unless `round_down` is set, as it is for capacity. A GPU slice counts both as
    its own kind and as `gpu`.
    """
    amounts: Counter[str] = Counter()
    for name, value in thousandths.items():
        if kind := resource_kind(name):
            # Kubernetes counts memory and disk in bytes, and raftalloc's whole unit for them is a GiB.
            whole_unit = GIB if base_kind(kind) in ("memory", "disk") else 1
            # `value` is in thousandths, and `unit_scale` is the canonical units per whole unit.
            units, remainder = divmod(value * unit_scale(kind), 1000 * whole_unit)
            rounded = units + 1 if remainder and not round_down else units
            amounts[kind] += min(rounded, AMOUNT_MAX)
            if is_gpu_slice(name):
                amounts[GPU] += min(units, AMOUNT_MAX)
    return dict(+amounts)


def rounding_bytes(thousandths: Mapping[str, int]) -> tuple[int, ...]:
    """Return the bytes that `to_amounts` adds to the memory and to the disk."""
    sizes = (thousandths.get(name, 0) for name in ("memory", "ephemeral-storage"))
    # Negating makes the division round up, and the remainder the distance to the next MiB.
    # A size of 1 MiB less 5 bytes gives 5.
    return tuple(-size // 1000 % MIB for size in sizes)
