"""Choose victims for a gang whose members differ: for one role after another, then for its quota.

The ordinary search handles identical members, so it runs once per role, with that role *in focus*.
A role is *served* once its members fit. Its capacity is then set aside while the next one searches,
so two roles never count on the same capacity.

As in `placement.roles`, the order is a heuristic. The scarcest role goes first: the one of which an
empty fleet holds the fewest members, relative to its size. If a role fails, all victims are spared
and the search starts again with that role in front.
"""

from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np

from raftalloc.core.columnar.columns import Column
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.filters import max_members_when_empty
from raftalloc.core.placement.free_capacity import Placement
from raftalloc.core.placement.roles import ORDERS_MAX, place_roles
from raftalloc.core.preemption.capacity import CapacityTrial, Target
from raftalloc.core.preemption.selection import Selection
from raftalloc.core.state.fleet.matrix import score_rows
from raftalloc.core.state.root import State


class RolesCapacity(CapacityTrial):
    """Counts slots for the role in focus. Only a placement shows whether the whole gang fits."""

    def __init__(self, state: State, target: Target, candidates: Column) -> None:
        super().__init__(state, target, candidates)
        self.roles = target.demand.roles
        # The bound for the gang is the sum of the bounds for its roles.
        possible = 0
        for role, count in self.roles:
            self.focus(role, candidates)
            possible += min(count, self.members_max)
        self.members_max = possible

    def _is_usable(self, row: int) -> bool:
        """Track future commitments on every ready fleet row, since a role not in focus may need it."""
        return bool(self._state.fleet.is_ready[row])

    def has_spare_slots(self, _members: int, /) -> bool:
        """Return True, so that `Trial` tests every victim. One role's slots cannot show that it is needed."""
        return True

    def fits(self, members: int) -> bool:
        return self.place(members) is not None

    def place(self, _members: int, /) -> list[Placement] | None:
        """Place every role of the gang, whichever is in focus."""
        # Placement ranks nodes by this score, which adding victims does not update.
        self.free.score = score_rows(self.free.free, self.free.weights)
        # The end time does not matter, because `free` already omits what is committed during the run.
        return place_roles(self._state, self.free, self._target.demand, end_ms=0)

    @contextmanager
    def occupied(self, members: int) -> Iterator[None]:
        """Set aside capacity for members of the role in focus, which must fit."""
        role = self.demand
        placements = super().place(members) or []  # The base class places only the role in focus.
        self._adjust(role, placements, -1)
        yield
        self._adjust(role, placements, +1)

    def _adjust(self, role: Demand, placements: list[Placement], sign: int) -> None:
        """Take the capacity of placements (`sign` -1) or return it (+1).

        Releasing a victim recomputes `free` from the row's timeline, so that must change too.
        """
        for placement in placements:
            for kind, amount in role.supplied_parts:
                row = placement.suppliers[kind]
                self.free.free[row, kind] += sign * amount
                for _, free, _ in self._timelines.get(row, ()):
                    free[kind] += sign * amount
            for device, units in placement.devices:
                self.free.device_free[placement.node, device] += sign * units
                for _, _, device_free in self._timelines.get(placement.node, ()):
                    device_free[device] += sign * units


class RolesSelection(Selection):
    """Adds victims to a trial on a `RolesCapacity`."""

    _capacity: RolesCapacity

    def run(self) -> bool:
        """Try a few orders of the roles, and return whether one yields enough victims."""
        trial = self._trial
        members = self._trial.members
        candidates = self._candidates
        roles = sorted(self._capacity.roles, key=self._abundance)
        for _ in range(min(len(roles), ORDERS_MAX)):
            # If the whole gang already fits, only quota can be missing.
            served = len(roles) if self._capacity.fits(members) else self._serve(roles)
            # Restore the whole gang's values, which `_serve` overwrites for each role.
            trial.members = members
            self._candidates = candidates
            if served == len(roles):
                return self._free_quota()
            trial.remove(trial.victims)
            failed_role = roles.pop(served)
            roles.insert(0, failed_role)
        return False

    def _abundance(self, role: tuple[Demand, int]) -> int:
        """Return the members of a role that an empty fleet could hold, in thousandths of its size."""
        demand, count = role
        return max_members_when_empty(self._state, demand) * 1000 // count

    def _serve(self, roles: list[tuple[Demand, int]]) -> int:
        """Free capacity for the roles in order. Return how many were served before one failed."""
        if not roles:
            return 0
        trial = self._trial
        capacity = self._capacity
        role, count = roles[0]
        trial.members = count
        is_victim = np.isin(self._candidates, list(trial.victims))
        self._candidates = self._candidates[~is_victim]
        capacity.focus(role, self._candidates)
        if not (self._free_nodes() and self._free_providers()):
            return 0
        with capacity.occupied(count):
            return 1 + self._serve(roles[1:])
