"""Scripted schedules: short message sequences that random runs rarely produce.

Every public function of the modules below is a schedule. It asserts one property, and fails if the
safeguard for that property is removed. Defect ids such as S1 are listed in `raftalloc.raft.protocol`.
"""

import inspect

from raftalloc.errors import DataDirectoryError
from tools.simulation.schedules import membership, raft, slow_replicas, snapshots
from tools.simulation.schedules.replica import stopped_clock

SCHEDULES = {
    name: function
    for module in (raft, membership, snapshots, slow_replicas)
    for name, function in vars(module).items()
    if inspect.isfunction(function)
    and function.__module__ == module.__name__
    and not name.startswith("_")
}


def run_schedule(name: str) -> None:
    """Run one schedule. Raises `AssertionError` if its property does not hold."""
    with stopped_clock():
        SCHEDULES[name]()


def first_failing_schedule() -> str:
    """Return the name of the first schedule that fails, or an empty string."""
    for name in SCHEDULES:
        try:
            run_schedule(name)
        except AssertionError, DataDirectoryError:
            return name
    return ""
