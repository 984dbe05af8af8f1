"""The input and output of placement: free capacity and a member's assignment."""

import copy
from dataclasses import dataclass

import numpy as np

from raftalloc.base.frozen import fast_init
from raftalloc.core import work
from raftalloc.core.columnar.columns import Column
from raftalloc.core.model.fleet.node_assignments import UNPLACED
from raftalloc.core.model.scheduling.placement_spec import Label
from raftalloc.core.placement.demand import Demand
from raftalloc.core.state.fleet.matrix import weighted_score
from raftalloc.core.state.queue.planned_starts import NO_PLANNED_STARTS, ProtectedStarts
from raftalloc.core.state.root import State


@fast_init
@dataclass(frozen=True, slots=True)
class Placement:
    """The rows and devices assigned to one member.

    Attributes:
        node: Fleet row, or -1 if only providers are used.
        suppliers: Fleet row for each resource column.
        devices: `(device number, units)` pairs.
        alternative: The 1-based alternative used, or 0 for the primary demand.
        end_ms: The end that a reservation imposes on a request without a duration, or 0.
        role: The member's index in `Demand.roles`, or 0.
        models: The GPU models to which quotas have restricted the member, if any.
    """

    node: int
    suppliers: dict[int, int]
    devices: tuple[tuple[int, int], ...]
    alternative: int = 0
    end_ms: int = 0
    role: int = 0
    models: tuple[str, ...] = ()

    def supplier_id(self, state: State, column: int) -> str:
        """Return the ID of a kind's supplier, or the placeholder node if an external scheduler picks it."""
        return state.fleet.ids[self.suppliers[column]] if column in self.suppliers else UNPLACED


class FreeCapacity:
    """A view of the fleet's free capacity, or a mutable copy for tentative placements.

    Attributes:
        free: `(rows, kinds)` free amounts.
        device_free: `(rows, devices)` free thousandths of each GPU.
        score: `(rows,)` the sum of `free` by `weights`, by which `best_fit` ranks nodes.
        weights: `(kinds,)` 2^48 divided by the fleet's capacity, which makes kinds comparable.
        planned_starts: The starts that a placement must not delay. With `NO_PLANNED_STARTS`, only
            reservations are checked. None turns off both checks, usually because the arrays already
            account for them.
        is_end_imposed: Whether the member's end comes from a reservation and not from the request.
            The member must then also leave capacity for planned starts after that end.
        taken: The total that `take` has subtracted, by column.
        members_by_node: `(rows,)` the members tentatively placed, or None if there are none.
        label_counts: Allocations by row for some labels, which override the live counts in topology
            rules. Preemption and backfill set them to describe a future fleet.
        fragmentation_memo: Fragmentation results by demand. Set it only on a copy that changes
            through `take` alone, because results are reused until their row gets another member.
    """

    __slots__ = (
        "device_free",
        "fragmentation_memo",
        "free",
        "is_end_imposed",
        "label_counts",
        "members_by_node",
        "planned_starts",
        "score",
        "taken",
        "weights",
    )

    def __init__(self, state: State) -> None:
        """Reference the state's arrays without copying them."""
        self.planned_starts: ProtectedStarts | None = NO_PLANNED_STARTS
        self.free = state.fleet.matrix.free
        self.score = state.fleet.matrix.score
        self.weights = state.fleet.matrix.weights
        self.device_free = state.fleet.device_free
        self.is_end_imposed = False
        self.taken: dict[int, int] = {}
        self.label_counts: dict[Label, Column] = {}
        self.members_by_node: Column | None = None
        self.fragmentation_memo: dict[object, Column] | None = None

    def copy(self) -> FreeCapacity:
        """Return a copy that is safe to `take` from. It shares `label_counts`, and has no memo."""
        clone = object.__new__(FreeCapacity)
        clone.planned_starts = self.planned_starts
        clone.free = self.free.copy(order="F")  # Column-major, like the original.
        clone.score = self.score.copy()
        clone.is_end_imposed = self.is_end_imposed
        clone.weights = self.weights
        clone.device_free = self.device_free.copy()
        clone.label_counts = self.label_counts
        clone.taken = dict(self.taken)
        clone.members_by_node = None
        if self.members_by_node is not None:
            clone.members_by_node = self.members_by_node.copy()
        clone.fragmentation_memo = None
        return clone

    def without_devices(self, devices_by_row: dict[int, list[int]]) -> FreeCapacity:
        """Return a read-only view in which these GPUs have nothing free."""
        view = copy.copy(self)
        view.device_free = self.device_free.copy()
        view.fragmentation_memo = None
        for row, devices in work.counted(devices_by_row.items(), 2):
            view.device_free[row, devices] = np.minimum(view.device_free[row, devices], 0)
        return view

    def of_slot(self, row: int, slot: int) -> int:
        """Return a row's free amount of one `Booking.slot`: a kind column, or `~number` for a GPU."""
        return int(self.free[row, slot] if slot >= 0 else self.device_free[row, ~slot])

    def add_to_slot(self, row: int, slot: int, amount: int) -> None:
        """Change one free amount, without the scores. Call this only on a copy."""
        if slot >= 0:
            self.free[row, slot] += amount
        else:
            self.device_free[row, ~slot] += amount

    def take(self, demand: Demand, placement: Placement) -> None:
        """Subtract a placement. Call this only on a copy."""
        for column, amount in demand.supplied_parts:
            self.free[placement.suppliers[column], column] -= amount
            self.taken[column] = self.taken.get(column, 0) + amount
        if placement.node >= 0:
            row = placement.node
            if self.members_by_node is None:
                self.members_by_node = np.zeros(len(self.free), np.int64)
            self.members_by_node[row] += 1
            self.score[row] = weighted_score(self.free[row], self.weights)
            for device, amount in placement.devices:
                self.device_free[row, device] -= amount
