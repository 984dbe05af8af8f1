"""Count how many times each need fits in a supply, if nothing else took from it."""

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Iterator
from typing import Final, NamedTuple

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.fairshare.hierarchy import DEFAULT_ROW, ROOT_ROW
from raftalloc.core.fairshare.ranking_resources import ALLOCATION_COUNT
from raftalloc.core.model.quantities import DEVICE_UNITS, GPU_COLUMN
from raftalloc.core.model.resources.card_memory import CARD_MIB_MAX
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.filters import matching_nodes
from raftalloc.core.placement.pools import usable_providers
from raftalloc.core.state.quotas.lending import NO_LIMIT, UNSET
from raftalloc.core.state.root import State

_DIVISIONS_PER_STEP: Final = 50_000
_RECOUNTED_MAX: Final = 500
"""Up to this many divisions, counting afresh costs less than finding the suppliers that changed."""


class SupplyNeed(NamedTuple):
    """The amount of each of a supply's kinds for one member, and the members that start together."""

    amounts: tuple[int, ...]
    members: int


class Supply(ABC):
    """Some kinds on a set of suppliers, or under a limit.

    Attributes:
        teams: The number of queue buckets that draw on it, by agent type.
        needs: The position of each need in `DemandProfiles.times`. The next three arrays have the same order.
        amounts: Of shape (kinds, needs).
        free: The amounts that `counts` is based on, of shape (kinds, suppliers).
        counts: The members that fit, by need.
    """

    may_rank = True

    def __init__(self, kinds: list[int]) -> None:
        self.kinds = kinds
        self.teams: Counter[str] = Counter()
        self.needs: dict[SupplyNeed, int] = {}
        self.positions: Column = np.zeros(0, np.int64)
        self.members: Column = np.zeros(0, np.int64)
        self.amounts: Column = np.zeros((len(kinds), 0), np.int64)
        self.free: Column = np.zeros((len(kinds), 0), np.int64)
        self.counts: Column = np.zeros(0, np.int64)

    @abstractmethod
    def _read_free(self, state: State) -> Column:
        """Return the present value of `free`, which is never negative."""

    def add_need(self, need: SupplyNeed, position: int) -> None:
        amounts = np.array(need.amounts)[:, None]
        self.counts = np.append(self.counts, count_fitting(self.free, amounts))
        self.amounts = np.hstack([self.amounts, amounts])
        self.members = np.append(self.members, need.members)
        self.positions = np.append(self.positions, position)
        self.needs[need] = position

    def recount(self, state: State) -> Column:
        """Return how many times each need fits now."""
        free = self._read_free(state)
        if free.size * len(self.needs) <= _RECOUNTED_MAX or free.shape != self.free.shape:
            self.counts = count_fitting(free, self.amounts)
        else:
            (changed,) = np.logical_or.reduce(free != self.free).nonzero()
            before = count_fitting(self.free.take(changed, axis=1), self.amounts)
            self.counts += count_fitting(free.take(changed, axis=1), self.amounts) - before
        self.free = free
        return self.counts // self.members


def count_fitting(free: Column, amounts: Column) -> Column:
    """Count the members of each need that fit: (kinds, suppliers), (kinds, needs) -> (needs,)."""
    divisions = free.size * amounts.shape[1]
    if divisions > _DIVISIONS_PER_STEP and (half := free.shape[1] // 2):
        return count_fitting(free[:, :half], amounts) + count_fitting(free[:, half:], amounts)
    work.spend(15 + divisions // 100)
    counts: Column = np.add.reduce(np.minimum.reduce(free[:, :, None] // amounts[:, None]))
    return counts


def to_bits(mask: Mask) -> int:
    """Convert a mask to an integer, which is faster to intersect and can be a key."""
    return int.from_bytes(np.packbits(mask, bitorder="little").tobytes(), "little")


class Capacity(Supply):
    """A supply on the nodes, GPUs or providers that a demand may use.

    Attributes:
        places: Those suppliers or GPUs, ready or not, as in `Units`. `place_bits` is the same.
        rows: The ready suppliers. `row_bits` is the same.
    """

    def __init__(self, state: State, kinds: list[int], demand: Demand) -> None:
        super().__init__(kinds)
        self._demand = demand
        self.rows: Column = np.zeros(0, np.int64)
        self.select(state)

    @abstractmethod
    def _find_places(self, state: State) -> Mask: ...

    def select(self, state: State) -> None:
        """Find the suppliers, at first and after a change to the fleet."""
        is_ready = state.fleet.is_ready
        work.spend(100 + len(is_ready) // 20)
        self.places = self._find_places(state)
        self.place_bits = to_bits(self.places)
        is_selected = is_ready & self.places.reshape(len(is_ready), -1).any(axis=1)
        (rows,) = is_selected.nonzero()
        # Keep the counts of the suppliers that remain, since a large fleet is costly to recount.
        remains = is_selected[self.rows]
        self.counts -= count_fitting(self.free[:, ~remains], self.amounts)
        free = np.zeros((len(self.kinds), len(rows)), np.int64)
        free[:, rows.searchsorted(self.rows[remains])] = self.free[:, remains]
        self.free = free
        self.rows = rows
        self.row_bits = to_bits(is_selected)
        self._cells = np.array(self.kinds)[:, None] * len(is_ready) + rows

    def _read_free(self, state: State) -> Column:
        free: Column = np.maximum(state.fleet.matrix.free.T.take(self._cells), 0)
        return free


class Providers(Capacity):
    """One kind on providers."""

    def _find_places(self, state: State) -> Mask:
        (kind,) = self.kinds
        capacity = state.fleet.matrix.capacity[:, kind]
        places = np.zeros(len(capacity), np.bool_)
        places[list(usable_providers(state, self._demand, kind))] = True
        return places & (capacity > 0)


class Nodes(Capacity):
    """The kinds on nodes, other than the GPU.

    Attributes:
        roomy_bits: Nodes that fit a member of any need, and have not changed since the last count.
    """

    may_rank = False
    roomy_bits = 0
    _members_max = 1

    def is_ample(self, times: int) -> bool:
        """Return whether every need certainly fits this often, both now and by the last count."""
        return self.roomy_bits.bit_count() >= times * self._members_max

    def add_need(self, need: SupplyNeed, position: int) -> None:
        self.roomy_bits = 0
        self._members_max = max(self._members_max, need.members)
        super().add_need(need, position)
        self._largest = self.amounts.max(axis=1, keepdims=True)

    def select(self, state: State) -> None:
        self.roomy_bits = 0
        super().select(state)

    def recount(self, state: State) -> Column:
        times = super().recount(state)
        is_roomy = np.zeros(len(self.places), np.bool_)
        is_roomy[self.rows] = np.logical_and.reduce(self.free >= self._largest)
        self.roomy_bits = to_bits(is_roomy)
        return times

    def _find_places(self, state: State) -> Mask:
        if self._demand.gpu:
            return np.asarray(_usable_cards(state, self._demand).any(axis=1))
        return matching_nodes(state, self._demand)


class Cards(Capacity):
    """GPUs. Like the demand, it counts whole cards, shares of cards or their memory."""

    def _find_places(self, state: State) -> Mask:
        return _usable_cards(state, self._demand)

    def _read_free(self, state: State) -> Column:
        fleet = state.fleet
        free = fleet.device_free.take(self.rows, axis=0)
        least = DEVICE_UNITS if takes_whole_cards(self._demand) else 0
        free *= (free >= least) & self.places.take(self.rows, axis=0)
        if self._demand.spec.gpu_memory_mib:
            free = free * fleet.device_mib.take(self.rows, axis=0) // DEVICE_UNITS
        by_node: Column = np.add.reduce(free, axis=1)
        return by_node[None]


def takes_whole_cards(demand: Demand) -> bool:
    return demand.gpu >= DEVICE_UNITS and not demand.spec.gpu_memory_mib


def _usable_cards(state: State, demand: Demand) -> Mask:
    mib = demand.spec.gpu_memory_mib
    card_range = (mib, CARD_MIB_MAX) if mib else ()
    cards = state.fleet.installed_mask(demand.models, card_range, demand.size_constraints)
    return cards & matching_nodes(state, demand)[:, None]


class Limit(NamedTuple):
    """A bound on a quota's usage of one kind.

    Attributes:
        is_shared: Whether several agent types can be under it.
        bounds_borrowing: Whether it is a nominal quota plus what may be borrowed.
    """

    row: int
    kind: int
    total: int
    is_shared: bool
    bounds_borrowing: bool = False


def limits_of(state: State, row: int) -> Iterator[Limit]:
    """Yield the limits that a quota enforces."""
    quotas = state.quotas
    lending = quotas.lending
    if row in quotas.soft:
        return
    is_shared = row in quotas.child_rows or row == DEFAULT_ROW
    for kind, total in quotas.effective_limits(row).items():
        yield Limit(row, kind, total, is_shared)
    if row in quotas.allocations_max:
        yield Limit(row, ALLOCATION_COUNT, quotas.allocations_max[row], is_shared)
    if row in lending.configured_rows:
        borrowing = lending.borrowing[row]
        if row == ROOT_ROW:
            borrowing = np.where(lending.nominal[row] == UNSET, NO_LIMIT, 0)
        for kind in np.flatnonzero(borrowing != NO_LIMIT).tolist():
            total = lending.quota.item(row, kind) + borrowing.item(kind)
            yield Limit(row, kind, total, is_shared, bounds_borrowing=True)


class Headroom(Supply):
    """The unused part of a limit."""

    def __init__(self, limit: Limit) -> None:
        super().__init__([limit.kind])
        self.limit = limit
        self.may_rank = limit.is_shared

    def _read_free(self, state: State) -> Column:
        quotas = state.quotas
        limit = self.limit
        if limit.kind == ALLOCATION_COUNT:
            taken = quotas.allocations[limit.row]
        elif limit.bounds_borrowing:
            taken = quotas.lending.load.item(limit.row, limit.kind)
        else:
            taken = quotas.charged(limit.row, limit.kind)
        return np.array([[max(limit.total - taken, 0)]])


def limited_amounts(state: State, demand: Demand) -> dict[int, int]:
    """Return what one member is certain to count against limits, by kind."""
    amounts = dict(demand.parts) | {ALLOCATION_COUNT: 1}
    if GPU_COLUMN in amounts and state.kinds.models:
        fleet = state.fleet
        accepted = [each for each in fleet.models if fleet.is_model_among(each, demand.models)]
        for column in state.kinds.model_columns(*accepted):
            if all(column in state.kinds.model_columns(model) for model in accepted):
                amounts[column] = amounts[GPU_COLUMN]
    return amounts
