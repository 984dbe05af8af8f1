"""What preemption costs: the work of victims, which begin again from nothing.

A victim's agent asks anew in the moment in which it ends, for the whole duration, as the agents of the traces did; or
the group puts it back into the queue, behind its preemptor; or nobody does. What it had held from its grant until then
is WASTED, kind by kind.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final, Literal

from raftalloc.core.model.commands import Allocate
from raftalloc.core.model.events import PREEMPTED, Ended, Granted, Happened
from raftalloc.core.model.quantities import Vector
from raftalloc.replay.workload import WAIT_MS, Submission

OnPreempt = Literal["ask", "requeue", "end"]
ASK: Final = "ask"
REQUEUE: Final = "requeue"
END: Final = "end"


class Losses:
    """Fed with `add`, entry by entry. wasted_ms: kind -> amount x ms that victims had held."""

    def __init__(self, submissions: Iterable[Submission], on_preempt: OnPreempt = ASK) -> None:
        self.wasted_ms: Counter[str] = Counter()
        self.restarts = 0
        self._on_preempt = on_preempt
        self._asked: dict[tuple[str, int, Vector], Allocate] = {}
        self._live: dict[int, tuple[Allocate, int]] = {}
        for one in submissions:
            command = one.command
            key = (command.workflow_id, command.priority, command.demand)
            self._asked.setdefault(key, command)

    def add(self, at_ms: int, happened: Sequence[Happened]) -> list[Allocate]:
        """The events of one entry; answers what the victims among them ask for again."""
        again: list[Allocate] = []
        for one in happened:
            event = one.event
            if type(event) is Granted:
                key = (event.workflow_id, event.priority, event.demand)
                self._live[event.allocation_id] = (self._asked[key], at_ms)
            elif type(event) is Ended:
                command, since_ms = self._live.pop(event.allocation_id)
                if event.reason == PREEMPTED:
                    for kind, amount in command.demand:
                        self.wasted_ms[kind] += amount * (at_ms - since_ms)
                    again.append(_alone(command))
        self.restarts += len(again) if self._on_preempt != END else 0
        return again if self._on_preempt == ASK else []


def _alone(command: Allocate) -> Allocate:
    """One member of what was asked for, whatever became of the others."""
    return Allocate(
        agent_id=command.agent_id,
        agent_type=command.agent_type,
        workflow_id=command.workflow_id,
        priority=command.priority,
        demand=command.demand,
        gpu_models=command.gpu_models,
        duration_ms=command.duration_ms,
        wait_ms=WAIT_MS,
        policy=command.policy,
    )
