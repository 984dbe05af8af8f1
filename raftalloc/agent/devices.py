"""Discover GPUs from the NVIDIA driver's /proc files, without NVML or nvidia-smi."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftalloc.agent.cgroups import read_text
from raftalloc.core.model.quantities import DEVICES_PER_NODE_MAX, NAME_BYTES_MAX

if TYPE_CHECKING:
    from pathlib import Path

GPU_DIRECTORY: Final = "proc/driver/nvidia/gpus"
UNKNOWN_MODEL: Final = "nvidia"


def gpu_models(root: Path) -> tuple[str, ...]:
    """Return each GPU's model in bus address order, matching the driver's numbering.

    The result is empty if the driver is not loaded.
    """
    try:
        addresses = sorted(path for path in (root / GPU_DIRECTORY).iterdir() if path.is_dir())
    except OSError:
        return ()
    return tuple(_read_model(address) for address in addresses[:DEVICES_PER_NODE_MAX])


def _read_model(address: Path) -> str:
    """Read the `Model:` line of a GPU's information file."""
    for line in read_text(address / "information").splitlines():
        key, _, value = line.partition(":")
        if key.strip() == "Model" and value.strip():
            return "".join(c for c in value.strip() if c.isprintable())[: NAME_BYTES_MAX // 4]
    return UNKNOWN_MODEL
