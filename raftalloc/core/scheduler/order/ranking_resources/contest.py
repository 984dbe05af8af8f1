"""Decide which tight supplies are ranking resources, and by which of them a request ranks.

Supplies of one kind that overlap are one ranking resource. Otherwise a team would lose by accepting fewer
suppliers than its rivals. But teams that accept exactly the same part of it count only their holdings in that
part. Otherwise one request for any GPU would make their T4s count in their contest for H100s.

A ranking resource counts only if several agent types need it. Otherwise a team would gain by also requesting
something that it alone uses.
"""

from collections.abc import Collection, Hashable, Iterable, Iterator
from itertools import islice

import numpy as np

from raftalloc.core import work
from raftalloc.core.fairshare.ranking_resources import RankingResource, RankingResources
from raftalloc.core.fairshare.units import Units
from raftalloc.core.model.quantities import DEVICE_UNITS, GPU_COLUMN
from raftalloc.core.scheduler.order.ranking_resources.profiles import DemandProfile
from raftalloc.core.scheduler.order.ranking_resources.supplies import Capacity, Headroom, Supply
from raftalloc.core.state.root import State

KnownResources = dict[Hashable, RankingResource]
"""Ranking resources are reused, so that they keep their tallies and cached shares."""


class Contest:
    """The ranking resources of one queue.

    Attributes:
        sole_teams: The ranking resources that do not count, with the one agent type that needs each.
        counted: The others.
    """

    def __init__(
        self,
        state: State,
        tight: Collection[Supply],
        needed: Collection[Supply],
        known: KnownResources,
    ) -> None:
        self._by_supply: dict[Supply, RankingResources] = {}
        self._by_kind: dict[
            int, dict[int, RankingResource]
        ] = {}  # Then by the bits of their places.
        for supply in tight:
            if isinstance(supply, Headroom):
                self._by_supply[supply] = (_of_limit(supply, known),)
        for kind, bits, supplies in _merge(each for each in tight if isinstance(each, Capacity)):
            if (kind, bits) not in known:
                known[kind, bits] = _of_capacity(state, supplies)
            self._by_kind.setdefault(kind, {})[bits] = known[kind, bits]
            self._by_supply.update(dict.fromkeys(supplies, (known[kind, bits],)))
        self._parts: dict[tuple[int, int], RankingResource] = {}  # By kind and place bits.
        self.sole_teams: dict[RankingResource, str] = {}
        self.counted: dict[RankingResource, None] = {}
        for supply in work.counted(needed, 3):
            for resource in self.overlapping([supply]):
                self._count_teams(resource, supply.teams)
        for supply in work.counted(_shared_exactly(tight, needed), 3):
            self._add_part(supply, known)

    def _add_part(self, supply: Capacity, known: KnownResources) -> None:
        (kind,) = supply.kinds
        if supply.place_bits and supply.place_bits not in self._by_kind[kind]:
            (whole,) = self._by_supply[supply]
            # The whole's total keeps its shares comparable with those of wider requests.
            part = RankingResource(Units(kind, supply.places), whole.total)
            part = known.setdefault((whole, supply.place_bits), part)
            self._parts[_units_of(supply)] = part
            self.counted[part] = None

    def _count_teams(self, resource: RankingResource, teams: Iterable[str]) -> None:
        for team in islice(teams, 2):
            if resource not in self.counted and self.sole_teams.setdefault(resource, team) != team:
                del self.sole_teams[resource]
                self.counted[resource] = None

    def overlapping(self, supplies: Iterable[Supply]) -> Iterator[RankingResource]:
        """Yield the ranking resources, counted or not, that have units in common with some supplies."""
        for supply in supplies:
            if isinstance(supply, Capacity) and (part := self._parts.get(_units_of(supply))):
                yield part
            elif supply in self._by_supply:
                yield from self._by_supply[supply]
            elif isinstance(supply, Capacity):
                of_kind = self._by_kind.get(supply.kinds[0], {})
                work.spend(len(of_kind) // 5)
                yield from (each for bits, each in of_kind.items() if bits & supply.place_bits)

    def resources_of(
        self,
        profile: DemandProfile,
        tight: tuple[Supply, ...],
        joined: Collection[RankingResource] = (),
    ) -> RankingResources:
        """Return the ranking resources by which a profile ranks. Those in `joined` count too."""
        if not tight:
            return ()
        # A request whose tight supplies are all its own still competes for the others.
        for supplies in (tight + profile.fallbacks, profile.supplies):
            needed = dict.fromkeys(self.overlapping(supplies))
            if found := [each for each in needed if each in self.counted or each in joined]:
                # Capacity also compares a quota with those outside its limit, so it goes first.
                return tuple([each for each in found if each.limit_row < 0] or found)
        return ()


def _units_of(supply: Capacity) -> tuple[int, int]:
    return supply.kinds[0], supply.place_bits


def _shared_exactly(tight: Iterable[Supply], needed: Iterable[Supply]) -> list[Capacity]:
    """Select the tight supplies whose very providers or GPUs several agent types need."""
    teams: dict[tuple[int, int], dict[str, None]] = {}
    for supply in work.counted(needed, 2):
        if isinstance(supply, Capacity):
            teams.setdefault(_units_of(supply), {}).update(dict.fromkeys(islice(supply.teams, 2)))
    capacities = (supply for supply in tight if isinstance(supply, Capacity))
    return [supply for supply in capacities if len(teams[_units_of(supply)]) > 1]


def _merge(supplies: Iterable[Capacity]) -> Iterator[tuple[int, int, list[Capacity]]]:
    """Yield the kind, the place bits and the members of each set of overlapping supplies."""
    by_kind: dict[int, dict[int, list[Capacity]]] = {}
    covered: dict[int, int] = {}
    for supply in work.counted(supplies, 3):
        (kind,) = supply.kinds
        if not (bits := supply.place_bits):
            continue
        unions = by_kind.setdefault(kind, {})
        members = [supply]
        if bits & covered.get(kind, 0):
            work.spend(len(unions) // 5)
            for other_bits in [each for each in unions if each & bits]:
                bits |= other_bits
                members += unions.pop(other_bits)
        unions[bits] = members
        covered[kind] = covered.get(kind, 0) | bits
    for kind, unions in by_kind.items():
        for bits, members in unions.items():
            yield kind, bits, members


def _of_limit(supply: Headroom, known: KnownResources) -> RankingResource:
    limit = supply.limit
    if limit not in known:
        known[limit] = RankingResource(Units(limit.kind, None), limit.total, limit.row)
    return known[limit]


def _of_capacity(state: State, supplies: list[Capacity]) -> RankingResource:
    (kind,) = supplies[0].kinds
    places = np.logical_or.reduce([supply.places for supply in work.counted(supplies, 10)])
    if kind == GPU_COLUMN:
        total = int(np.count_nonzero(places)) * DEVICE_UNITS
    else:
        total = int(state.fleet.matrix.capacity[places, kind].sum())
    is_whole = total == state.fleet.totals[kind]
    return RankingResource(Units(kind, None if is_whole else places), total)
