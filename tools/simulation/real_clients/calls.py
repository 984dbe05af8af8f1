"""Records of a program's calls and their results, for the oracles to check."""

import math
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from raftalloc.client.handles.allocation import Allocation
    from tools.simulation.real_clients.process import ClientProcess


@dataclass(eq=False)
class Call:
    """One request of a program, or one resumption, from the call until the program has left its grant."""

    process: ClientProcess
    options: dict[str, Any]
    """The fields of the request."""
    called_at: float
    is_acquire: bool = False
    is_resumption: bool = False
    is_in_batch: bool = False
    handle: Allocation | None = None
    entered_at: float = math.inf
    gives_up_at: float = math.inf
    """When the program's own timeout cancels the call."""
    ended_at: float = math.inf
    """When the program left the block, cancelled the call, was rejected or closed its manager."""
    keeps_grant: bool = False
    """Whether the manual lets the request outlive the call."""
    cancels_on_loss: bool = True
    lost_at: float = math.inf
    """Since when the handle has reported a loss that the program must be told of."""
    notices: int | None = None
    """The number of preemption notices that the program has received, if it asked for them."""
    moves: list[int] | None = None
    """The replacements that `wait_moved` has returned, if the program calls it."""
    awaits_loss: bool = False
    finished_move_at: float = -math.inf

    @property
    def agent_id(self) -> str:
        return str(self.options["agent_id"])

    @property
    def key(self) -> str | None:
        return self.options.get("idempotency_key")

    @property
    def is_open(self) -> bool:
        return self.ended_at == math.inf and not self.process.is_dead

    @property
    def is_in_block(self) -> bool:
        return self.is_open and self.handle is not None

    @property
    def members(self) -> tuple[Allocation, ...]:
        return () if self.handle is None else self.handle.members

    def __str__(self) -> str:
        return f"{self.process.name} with {self.agent_id}"


@dataclass
class Calls:
    """All calls of a run, in order."""

    all: list[Call] = field(default_factory=list)

    @property
    def blocks(self) -> list[Call]:
        return [each for each in self.all if each.is_in_block]

    def find(self, process: ClientProcess | None, agent_id: str, workflow_id: str) -> Call | None:
        """Return the call that made a request. One without a key has a workflow ID of its own."""
        for call in self.all:
            if call.process is process and call.agent_id == agent_id:
                is_same = call.options.get("workflow_id") == workflow_id
                if call.is_open if call.key else is_same:
                    return call
        return None
