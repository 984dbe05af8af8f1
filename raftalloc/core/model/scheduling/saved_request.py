"""Request parameters saved with an allocation so that it can be placed or queued again.

Storage format, nested in `Granted`: append fields with defaults; never rename or reorder them.
"""

from dataclasses import dataclass, replace
from typing import Final, cast

from raftalloc.core.model.commands import BEST_FIT, Constraint
from raftalloc.core.model.nested import decode_nested
from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.scheduling.placement_spec import NO_PLACEMENT_SPEC, PlacementSpec


@dataclass(frozen=True, slots=True)
class SavedRequest:
    """The placement requirements of a granted demand. Most allocations have none.

    `terms` omits labels, which the allocation stores itself, and alternatives, since one has been
    chosen. From rules version 2, a gang member also records its gang's request ID and size. From
    version 5, a draw records the end that its duration gives, which a change of its window cannot pass.
    A named draw that runs on other nodes records that too, and the group ID of the window that it follows.

    From version 14, `regained` has the lost grants whose withheld units this one takes. `keeps_cards` says
    that its process did not leave them to a rival, so that a preemption would not free them either.
    `process` is that process, if a report has named it.
    """

    gpu_models: tuple[str, ...] = ()
    constraints: tuple[Constraint, ...] = ()
    policy: int = BEST_FIT
    terms: PlacementSpec = NO_PLACEMENT_SPEC
    gang_id: int = 0
    gang_size: int = 0
    end_ms: int = 0
    window_id: int = 0
    regained: tuple[int, ...] = ()
    keeps_cards: bool = False
    process: str = ""

    @property
    def gang_min(self) -> int:
        """The fewest members with which the gang can run, or 0 if this is not a gang member."""
        return (self.terms.gang_min or self.gang_size) if self.gang_size else 0

    def without_regained(self) -> SavedRequest:
        """Return the request without the fields that describe the cards of one grant."""
        return replace(self, regained=(), keeps_cards=False, process="") if self.regained else self


NO_SAVED_REQUEST: Final = SavedRequest()


@dataclass(frozen=True, slots=True)
class RequeueSpec:
    """The request to resubmit after preemption. A `wait_ms` of 0 disables requeueing."""

    wait_ms: int = 0
    demand: Vector = ()
    gpu_models: tuple[str, ...] = ()
    constraints: tuple[Constraint, ...] = ()
    policy: int = 0
    duration_ms: int = 0
    terms: PlacementSpec = NO_PLACEMENT_SPEC


NO_REQUEUE: Final = RequeueSpec()


def build_saved_request(
    gpu_models: tuple[str, ...],
    constraints: tuple[Constraint, ...],
    policy: int,
    terms: PlacementSpec,
) -> SavedRequest:
    """Build the record to save with a grant, reusing `NO_SAVED_REQUEST` for the defaults."""
    if terms is not NO_PLACEMENT_SPEC and terms != NO_PLACEMENT_SPEC:
        terms = replace(
            terms, labels=(), alternatives=(), unplaced=False, former_grants=(), same_process=False
        )
    elif not gpu_models and not constraints and policy == BEST_FIT:
        return NO_SAVED_REQUEST
    return SavedRequest(gpu_models, constraints, policy, terms)


def decode_saved_request(text: str) -> SavedRequest:
    """Decode the interned string stored in the allocation table."""
    return cast("SavedRequest", decode_nested(SavedRequest, text))
