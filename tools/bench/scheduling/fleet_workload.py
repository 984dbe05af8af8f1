"""The nodes and requests of the `fleet` bench, independent of the scheduler that receives them."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from tools.support.choices import RandomSource

CORES: Final = 64
MEMORY_MIB: Final = CORES * 4096
GPUS: Final = 4
ZONES: Final = 10
TASK_CORES: Final = 4
TASKS_PER_NODE: Final = CORES // TASK_CORES
UTILIZATION: Final = 0.9
ROUNDS: Final = 10
TURNOVER: Final = 200
"""Each round releases this many random tasks, then requests as many."""
GPU_PERCENT: Final = 10


@dataclass(frozen=True, slots=True)
class Task:
    """A request that runs for an hour."""

    tenant: str
    cores: int
    memory_mib: int
    gpus: int = 0
    is_urgent: bool = False


SIMPLE: Final = tuple(Task(f"t{n}", TASK_CORES, 1024 * (n + 1)) for n in range(10))
WITH_GPU: Final = Task("t0", TASK_CORES, 1024, gpus=1)
WAITING: Final = tuple(Task(f"big{n % 5}", CORES, 8192 + n) for n in range(50))
"""Each needs an empty node. They differ in memory, so none is equivalent to another."""
URGENT: Final = Task("urgent", CORES, 1024, is_urgent=True)


@dataclass(frozen=True, slots=True)
class Stage:
    """`ROUNDS` rounds. `waiting` is submitted before the first, and `urgent` before each."""

    name: str
    gpu_percent: int = 0
    waiting: tuple[Task, ...] = ()
    urgent: Task | None = None


STAGES: Final = (
    Stage("simple"),
    Stage("gpus", GPU_PERCENT),
    Stage("queue", GPU_PERCENT, waiting=WAITING),
    Stage("realistic", GPU_PERCENT, urgent=URGENT),
)
"""They run in order on one fleet, so each adds to the one before."""


def draw_task(rng: RandomSource, stage: Stage) -> Task:
    return WITH_GPU if rng.choice(range(100)) < stage.gpu_percent else rng.choice(SIMPLE)
