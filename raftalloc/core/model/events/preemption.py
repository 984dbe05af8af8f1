"""Events of preemption."""

from dataclasses import dataclass
from typing import Final

FOR_NODE: Final = -(1 << 30)
"""The preemptor of work that must leave its node or provider. No budget has so low a number."""
FOR_CLOSED_WINDOW: Final = FOR_NODE - 1
"""The preemptor of work whose reservation was cancelled or shortened."""
FOR_GANG: Final = FOR_NODE - 2
"""The preemptor of the rest of a gang that lost a node, and is requeued as a whole."""
FOR_IDLENESS: Final = FOR_NODE - 3
"""The preemptor of work whose GPUs have exceeded its quota's idle timeout."""
FOR_OPERATOR: Final = FOR_NODE - 4
"""The preemptor of work that an operator terminates with a grace period."""
FINAL_PREEMPTORS: Final = (FOR_IDLENESS, FOR_OPERATOR)
"""Their victims are neither spared nor requeued."""


def is_budget_preemptor(preemptor: int) -> bool:
    """Return whether a notice is for an exhausted budget."""
    return FOR_NODE < preemptor < 0


@dataclass(frozen=True, slots=True)
class Sought:
    """The scheduler searched for preemption victims on behalf of a pending request.

    Attributes:
        request_id: The pending request.
        next_ms: Time of the next search if nothing changes, or 0 if only a change can help.
    """

    request_id: int
    next_ms: int


@dataclass(frozen=True, slots=True)
class Preempting:
    """An allocation was selected for preemption and its grace period began.

    Attributes:
        allocation_id: The victim.
        preemptor: ID of the preempting request, reservation, pool eviction or migration claim; 0 for
            an exceeded quota, negative for an exhausted budget, a node that leaves service, a
            reservation that ends early, idle GPUs or a termination.
        deadline_ms: Time when the victim ends, unless it is released or spared first.
        agent_id: The victim's agent.
        workflow_id: The victim's workflow.
        node_id: The victim's node.
        quota: Quota from which resources are reclaimed; empty for priority preemption.
    """

    allocation_id: int
    preemptor: int
    deadline_ms: int
    agent_id: str
    workflow_id: str
    node_id: str
    quota: str = ""


@dataclass(frozen=True, slots=True)
class Spared:
    """An allocation's preemption was cancelled.

    Attributes:
        allocation_id: The former victim.
        agent_id: Owning agent.
        workflow_id: Owning workflow.
        node_id: The allocation's node.
    """

    allocation_id: int
    agent_id: str
    workflow_id: str
    node_id: str
