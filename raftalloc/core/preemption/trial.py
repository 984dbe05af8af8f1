"""Hold a tentative set of victims, and tell whether a request could start once they have ended.

`add` and `remove` are exact inverses. They keep the views of capacity, quota, labels and borrowing
in step, so a search can try a victim and take it back. The replicated state never changes.

Victims are added greedily, so a later one can make an earlier one unnecessary. `finish` therefore
tries to spare each. For example, a node lacks 4 CPUs, and victims of 1 and then 4 CPUs are added.
The first is spared. The result is minimal, but not always the smallest possible set.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from functools import cache, partial

from raftalloc.core import work
from raftalloc.core.placement.free_capacity import Placement
from raftalloc.core.preemption.capacity import CapacityTrial, Target
from raftalloc.core.preemption.eligibility import Gang, Gangs, freed_parts, grade, with_other_half
from raftalloc.core.preemption.headroom import QuotaTrial
from raftalloc.core.preemption.kept_cards import keeps_cards, vacated_parts
from raftalloc.core.preemption.labels import LabelTrial
from raftalloc.core.preemption.policy import VictimPolicy
from raftalloc.core.quota.model_usage import unreserved_charges
from raftalloc.core.state.root import State

EXACT_PRUNING_MAX = 1_024
"""Maximum members * victims for which each victim is tested with a new topology placement.

Above it, a victim is spared only if the first placement clearly does not depend on it.
"""


class Trial:
    """Applies victims to every view of the state that a start depends on.

    Attributes:
        victims: The quota that each victim row is reclaimed from, or "" for priority preemption.
        capacity: The members that fit on each node and on providers.
        quota: The quota rules that still block the members.
        labels: The counts for their spread and affinity rules.
        counts: The number of victims by their agent type's string ID.
    """

    def __init__(
        self,
        state: State,
        target: Target,
        members: int,
        capacity: CapacityTrial,
        gangs: Gangs,
        policy: VictimPolicy | None = None,
    ) -> None:
        """`capacity` is changed in place. `policy` is None when notified victims are only reviewed."""
        self.state = state
        self.members = members
        self.capacity = capacity
        self.gangs = gangs
        self.quota = QuotaTrial(state, target, members)
        self.labels = LabelTrial(state, target, capacity.free)
        self.victims: dict[int, str] = {}
        self.counts: Counter[int] = Counter()
        self._policy = policy
        self._frees_kept_cards = target.frees_kept_cards
        # The `(kind, amount, supplier)` entries that an allocation row holds.
        self._parts = cache(
            partial(freed_parts if target.frees_kept_cards else vacated_parts, state)
        )
        self._charged_parts = cache(partial(unreserved_charges, state))
        # The number of victims in each gang. The count under None, for all others, is never read.
        self._losses: Counter[Gang | None] = Counter()

    def ending_with(self, row: int) -> list[int]:
        """Return an allocation, or its whole gang if that cannot lose another member.

        A migration's original and replacement end together, because either would inherit the
        other's charge.
        """
        gang = self.gangs.of(row)
        if gang is None or self._survivors(gang) > gang.minimum:
            return with_other_half(self.state, row)
        return [member for member in gang.rows if member not in self.victims]

    def add(self, victims: dict[int, str]) -> None:
        """Add victims, given as in the attribute `victims`."""
        self.victims.update(victims)
        for row in victims:
            self._release(row, +1)

    def remove(self, rows: Iterable[int]) -> dict[int, str]:
        """Spare those of `rows` that are victims, and return them for a later `add`."""
        removed = {row: self.victims.pop(row) for row in list(rows) if row in self.victims}
        for row in removed:
            self._release(row, -1)
        return removed

    def is_needed(self, victim: int, node: int, members: int) -> bool:
        """Return whether a victim on `node` is certainly needed for `members` there.

        This is much cheaper than sparing it on trial.
        """
        is_on_node = self.state.allocations.get(victim, "node") == node
        return is_on_node and self.capacity.is_needed(node, self._parts(victim), members)

    def prune(self, rows: list[int], can_spare: Callable[[int], bool]) -> None:
        """Spare each of `rows` that is not needed, highest priority and last chosen first.

        `can_spare` is called with the victim already removed from the trial. Sparing only part of a
        gang is undone if that part is below the gang's minimum.
        """
        lowest_first = sorted(rows, key=lambda row: grade(self.state, row))
        # A gang's members form one group, and every other victim is a group of its own.
        groups: dict[Gang | int, list[int]] = {}
        for row in reversed(lowest_first):
            groups.setdefault(self.gangs.of(row) or row, []).append(row)
        for group, members in groups.items():
            spared: dict[int, str] = {}
            for row in members:
                removed = self.remove(with_other_half(self.state, row))
                if all(map(can_spare, removed)):
                    spared.update(removed)
                else:
                    self.add(removed)
            if isinstance(group, Gang) and self._is_too_small(group):
                self.add(spared)  # The spared members could not run without the others.

    def finish(self) -> list[Placement] | None:
        """Make the victims minimal and place the members, or return None if they do not fit."""
        if not self._fits():
            return None
        if self.labels.has_rules:
            placements = self.capacity.place(self.members)
            if placements is None:
                return None
            self._prune_under_topology_rules(placements)
        else:
            self.prune(self._doubtful_victims(), lambda _: self._fits())
        return self.capacity.place(self.members)  # Spared victims have taken their capacity back.

    def _prune_under_topology_rules(self, placements: list[Placement]) -> None:
        """Prune when only a placement, and not a count, shows whether the members fit."""

        def can_place_again(_spared: int) -> bool:
            return self._fits() and self.capacity.place(self.members) is not None

        if self.members == 1 or self.members * len(self.victims) <= EXACT_PRUNING_MAX:
            self.prune(list(self.victims), can_place_again)
        else:
            members_by_node = Counter(placement.node for placement in placements)
            self.prune(list(self.victims), lambda row: self._keeps_placement(row, members_by_node))

    def _doubtful_victims(self) -> list[int]:
        """Return the victims, except those that are certainly needed for a member's node."""
        if self.capacity.has_spare_slots(self.members):
            return list(self.victims)
        # Every slot is needed, and so is every victim without which a node would lose one.
        doubtful = []
        for row in work.counted(self.victims, 3):
            node = self.state.allocations.get(row, "node")
            # Without a node (-1), `slots` is meaningless, but `is_needed` is then false.
            slots = self.capacity.slots.item(node)
            if not (slots and self.is_needed(row, node, slots)):
                doubtful.append(row)
        return doubtful

    def _keeps_placement(self, spared: int, members_by_node: Counter[int]) -> bool:
        """Return whether a placement found earlier is certainly still valid with a victim spared."""
        node = self.state.allocations.get(spared, "node")
        has_room = self.capacity.slots.item(node) >= members_by_node[node]
        return has_room and not self.labels.is_counted(spared) and self._fits()

    def _fits(self) -> bool:
        """Return whether capacity and quota allow the members, topology rules aside."""
        quota = self.quota
        return self.capacity.fits(self.members) and not (quota.exceeds_budget or quota.deficits())

    def _survivors(self, gang: Gang) -> int:
        return len(gang.rows) - self._losses[gang]

    def _is_too_small(self, gang: Gang) -> bool:
        """Return whether the victims leave a gang below its minimum."""
        return bool(self._losses[gang]) and self._survivors(gang) < gang.minimum

    def keeps_cards(self, row: int) -> bool:
        """Return whether a victim's cards would stay full after its end."""
        return not self._frees_kept_cards and keeps_cards(self.state, row)

    def _release(self, row: int, sign: int) -> None:
        """Apply a victim's end to every view (`sign` +1), or undo that (-1)."""
        work.spend(30)
        parts = self._parts(row)
        self.capacity.release(row, parts, sign)
        self.labels.release(row, sign)
        self.counts[self.state.allocations.get(row, "agent_type")] += sign
        # A migration's replacement holds capacity, but only its original counts in quotas and gangs.
        if self.state.is_uncharged(row):
            return
        charged = self._charged_parts(row)
        self.quota.release(row, charged, sign)
        if self._policy is not None:
            self._policy.release(row, charged, sign)
        self._losses[self.gangs.of(row)] += sign
