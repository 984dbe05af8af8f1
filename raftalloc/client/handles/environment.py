"""The variables that tell a job what it holds, and a nested `run` whose job it is in.

Variables:
    `CUDA_VISIBLE_DEVICES`: The granted GPUs, as UUIDs where the driver reports them. Empty if none were
        requested. Tested without GPU hardware.
    `RAFTALLOC_GPU_INDICES`: The same GPUs as numbered by `nvidia-smi`, such as `2,3`. A MIG instance is
        `GPU:INSTANCE`, which CUDA does not accept.
    `RAFTALLOC_ALLOCATION_ID`, `RAFTALLOC_FENCING_TOKEN`: The allocation and its fencing token.
    `RAFTALLOC_AGENT_ID`, `RAFTALLOC_AGENT_TYPE`, `RAFTALLOC_WORKFLOW_ID`, `RAFTALLOC_NODE_ID`: Its holder,
        quota, workflow and node.
    `RAFTALLOC_GRANTED_CPU`, `RAFTALLOC_GRANTED_API_QUOTA_OPENAI` and so on: Each amount in its unit.
        `RAFTALLOC_GRANTED_MEMORY_MIB` is a whole number.
    `RAFTALLOC_SUPPLIER_EMULATOR` and so on: The node or provider that supplies each kind.
    `RAFTALLOC_ATTRIBUTE_EMULATOR_SERIAL` and so on: Each attribute of a kind's provider.
    `RAFTALLOC_GRANTED_THREADS`: The cores, rounded down to at least 1. Set only if `cpu` is requested.
    `OMP_NUM_THREADS`: The same number, unless already set. So are its equivalents for OpenBLAS, MKL, BLIS,
        Accelerate, NumExpr, Numba, Rayon, Polars and Go. If you set `OMP_NUM_THREADS`, the others default to it.
    `RAFTALLOC_GRANTED_GPU_MEMORY_MIB`: For a share of a card, its part of the node's `gpu.memory_gb`, if that
        is known.
    `XLA_PYTHON_CLIENT_PREALLOCATE=false`: For a share, unless you set it, `XLA_CLIENT_MEM_FRACTION`,
        `XLA_PYTHON_CLIENT_MEM_FRACTION` or `XLA_PYTHON_CLIENT_ALLOCATOR`.
    `TF_FORCE_GPU_ALLOW_GROWTH=true`: For a share, unless you set it or `TF_GPU_ALLOCATOR`. TensorFlow logs one
        line about it.
    `RAFTALLOC_ENCLOSING_ALLOCATIONS`: `ID:TOKEN` of this job and those around it.
"""

import os
from typing import TYPE_CHECKING, Final

from raftalloc.client.handles.nesting import JOBS_VARIABLE
from raftalloc.client.handles.variables import ATTRIBUTE, amount_variables, variable_name
from raftalloc.core.model.quantities import DEVICE_UNITS, GPU
from raftalloc.values.quantities import to_whole_units

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from raftalloc.api.gpu_cards import GpuCard
    from raftalloc.api.v1.types_pb2 import Allocation

AGENT_ID: Final = "RAFTALLOC_AGENT_ID"
AGENT_TYPE: Final = "RAFTALLOC_AGENT_TYPE"
WORKFLOW_ID: Final = "RAFTALLOC_WORKFLOW_ID"
_NODE_ID: Final = "RAFTALLOC_NODE_ID"
DEVICES: Final = "CUDA_VISIBLE_DEVICES"
GPU_INDICES: Final = "RAFTALLOC_GPU_INDICES"
_DEFAULT_THREADS: Final = "RAFTALLOC_GRANTED_THREADS"
_OPENMP_THREADS: Final = "OMP_NUM_THREADS"
_THREAD_COUNTS: Final = (
    _OPENMP_THREADS, "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS", "BLIS_NUM_THREADS",
    "VECLIB_MAXIMUM_THREADS", "NUMEXPR_NUM_THREADS", "NUMBA_NUM_THREADS", "RAYON_NUM_THREADS",
    "POLARS_MAX_THREADS", "GOMAXPROCS",
)  # fmt: skip
_SHARE_MIB: Final = "RAFTALLOC_GRANTED_GPU_MEMORY_MIB"
_ON_DEMAND: Final = {
    "XLA_PYTHON_CLIENT_PREALLOCATE": "false",
    "TF_FORCE_GPU_ALLOW_GROWTH": "true",
}
"""These stop JAX and TensorFlow from taking most of a card in advance."""
_RELATED: Final = {
    "XLA_PYTHON_CLIENT_PREALLOCATE": (
        "XLA_CLIENT_MEM_FRACTION", "XLA_PYTHON_CLIENT_MEM_FRACTION", "XLA_PYTHON_CLIENT_ALLOCATOR",
    ),
    "TF_FORCE_GPU_ALLOW_GROWTH": ("TF_GPU_ALLOCATOR",),
}  # fmt: skip
"""A caller who sets one of these has chosen how that framework takes memory."""


def inherited(name: str, caller: Mapping[str, str] = os.environ) -> str:
    """Return a variable of the enclosing job, or "" outside a job."""
    return caller.get(name, "") if caller.get(JOBS_VARIABLE) else ""


def build_environment(
    allocation: Allocation, cards: Sequence[GpuCard], suppliers: dict[str, str]
) -> dict[str, str]:
    """Return the command's environment. It keeps the kinds that only an enclosing job holds."""
    replaced = tuple(variable_name(ATTRIBUTE, f"{kind}_") for kind in allocation.resources)
    kept = {name: value for name, value in os.environ.items() if not name.startswith(replaced)}
    if cards:
        kept.pop(_SHARE_MIB, None)
    return kept | job_variables(allocation, cards, suppliers, os.environ)


def job_variables(
    allocation: Allocation,
    cards: Sequence[GpuCard],
    suppliers: dict[str, str],
    caller: Mapping[str, str],
) -> dict[str, str]:
    """Return the variables that a grant adds to its caller's environment."""
    own = f"{allocation.id}:{allocation.fencing_token}"
    environment = amount_variables(allocation) | suppliers
    environment |= {
        DEVICES: ",".join(card.cuda_name for card in cards) or inherited(DEVICES, caller),
        GPU_INDICES: ",".join(card.index for card in cards) or inherited(GPU_INDICES, caller),
        AGENT_ID: allocation.agent_id,
        AGENT_TYPE: allocation.agent_type,
        WORKFLOW_ID: allocation.workflow_id,
        _NODE_ID: allocation.node_id or inherited(_NODE_ID, caller),
        JOBS_VARIABLE: f"{inherited(JOBS_VARIABLE, caller)},{own}".lstrip(","),
    }
    if "cpu" in allocation.resources:
        cores = int(to_whole_units("cpu", allocation.resources["cpu"]))
        environment |= _thread_counts(str(max(1, cores)), caller)
    if cards and allocation.resources[GPU] < DEVICE_UNITS:
        environment |= _share_variables(allocation.resources[GPU], cards[0], caller)
    return environment


def _share_variables(units: int, card: GpuCard, caller: Mapping[str, str]) -> dict[str, str]:
    variables = {
        name: value
        for name, value in _ON_DEMAND.items()
        if not any(map(caller.get, (name, *_RELATED[name])))
    }
    if card.memory_mib:
        variables[_SHARE_MIB] = str(card.memory_mib * units // DEVICE_UNITS)
    return variables


def _thread_counts(count: str, caller: Mapping[str, str]) -> dict[str, str]:
    """Default the variables that are unset, or that only an enclosing job has set."""
    defaults = ("", inherited(_DEFAULT_THREADS, caller))
    unset = [name for name in _THREAD_COUNTS if caller.get(name, "") in defaults]
    # Most libraries prefer their own variable, which must not override the user's OpenMP setting.
    chosen = "" if _OPENMP_THREADS in unset else caller[_OPENMP_THREADS].partition(",")[0]
    default = chosen if chosen.isdecimal() and int(chosen) else count
    return {_DEFAULT_THREADS: count, **dict.fromkeys(unset, default)}
