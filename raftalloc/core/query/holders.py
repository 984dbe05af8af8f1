"""Find the agents that hold the most of a resource, in one vectorized scan."""

from collections.abc import Collection, Container, Iterator
from itertools import islice
from typing import Final, NamedTuple

import numpy as np

from raftalloc.core import work
from raftalloc.core.access.scope import Scope
from raftalloc.core.access.tenant_view import TenantView
from raftalloc.core.columnar.columns import Column
from raftalloc.core.decide.allocations import to_queued
from raftalloc.core.model import rejections
from raftalloc.core.model.commands import Allocate, Origin
from raftalloc.core.model.default_agents import is_default_agent
from raftalloc.core.model.events.queue import Queued
from raftalloc.core.model.quantities import GPU, PROVIDER
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.model.resources.gpu_models import requested_kind
from raftalloc.core.model.resources.sum_kinds import amount_against
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.filters import matching_nodes
from raftalloc.core.placement.pools import usable_providers
from raftalloc.core.quota.checks import check_agent_limits
from raftalloc.core.quota.model_usage import charged_columns
from raftalloc.core.scheduler.feasibility import (
    build_charge,
    compile_request,
    end_time_ms,
    required_members,
)
from raftalloc.core.state.fleet.inventory import Cards
from raftalloc.core.state.fleet.matrix import exact_sum
from raftalloc.core.state.root import State

HOLDERS_MAX: Final = 3
PENDING_CHECKED_MAX: Final = 10_000
"""Bounds the search for a deadlock to the oldest pending requests."""
_SAMPLE_ROWS: Final = 512
_LIMIT_CHECK_COST: Final = 40
"""In microseconds."""
_AMOUNT_MAX: Final = (1 << 63) - 1
_ANY_CARD: Final[Cards] = (), (), ()


class Shortage(NamedTuple):
    """A kind that is short in the fleet, in a quota's subtree, or for one agent of that quota.

    Attributes:
        kind: Empty for a number of allocations.
        suppliers: The bytes of `supplier_rows`, or empty for the whole fleet.
        cards: The GPUs that count.
        rule: The quota's rule, as in `quota.checks`.
        reservation_id: The reservation that is short instead, or 0.
    """

    kind: str
    quota: str = ""
    agent_id: str = ""
    suppliers: bytes = b""
    cards: Cards = _ANY_CARD
    rule: str = ""
    reservation_id: int = 0

    @property
    def supplier_rows(self) -> Column:
        return np.frombuffer(self.suppliers, np.int64)


class Holder(NamedTuple):
    """One agent's total. It is unbounded if an allocation has neither a lease nor an end."""

    agent_id: str
    amount: int
    allocations: int
    oldest_row: int
    is_unbounded: bool


class LargestAgentTypes(NamedTuple):
    """The agent types that hold the most of a resource.

    Attributes:
        names: Sorted. Hidden agent types count as one, which comes last and is named "".
        amount: The amount that each of them holds.
        hold_all: Whether no other agent type holds any.
    """

    names: tuple[str, ...] = ()
    amount: int = 0
    hold_all: bool = False


def find_shortage(
    state: State, command: Allocate, origin: Origin, rejection: Rejection
) -> Shortage | None:
    """Return the shortage behind a rejection, or None if a release would not help."""
    if rejection.code not in (rejections.NO_CAPACITY, rejections.QUOTA_EXCEEDED):
        return None
    kinds = (name.partition(".")[2] for name, _ in rejection.numbers if name.startswith("asked."))
    kind = requested_kind(next(kinds, command.demand[0][0]))
    if rejection.code == rejections.NO_CAPACITY:
        is_confined = command.constraints or command.terms.pool or command.gpu_models
        if state.kinds.scope(kind) != PROVIDER and not (is_confined or _has_closed_nodes(state)):
            return Shortage(kind)
        return fleet_shortage(state, to_queued(state, command, origin), kind)
    is_per_agent = rejection.field.startswith("agent_id")
    return Shortage(kind, rejection.subject, command.agent_id if is_per_agent else "")


def counted_cards(state: State, demand: Demand, rows: Column) -> Cards:
    """Return the cards that a demand accepts, without sizes if those exclude no card of these nodes."""
    fleet = state.fleet
    accepted = fleet.installed_mask(*demand.requested_cards)[rows]
    has_others = (accepted != fleet.installed_mask(demand.models)[rows]).any()
    return demand.requested_cards if has_others else (demand.models, (), ())


def fleet_shortage(state: State, queued: Queued, kind: str) -> Shortage:
    """Return the shortage of a kind on the nodes or providers that a request may use."""
    demand = compile_request(state, queued)
    column = state.kinds.column(kind)
    if isinstance(demand, str):
        return Shortage(kind)
    if column in dict(demand.provider_parts):
        return Shortage(kind, suppliers=offering_providers(state, demand, column).tobytes())
    if column not in dict(demand.node_parts) or demand.roles:
        return Shortage(kind)
    nodes = matching_nodes(state, demand)
    if demand.gpu:
        nodes &= state.fleet.installed_mask(*demand.cards).any(axis=1)
    cards = counted_cards(state, demand, np.flatnonzero(nodes)) if kind == GPU else _ANY_CARD
    if nodes.sum() == state.fleet.node_count:
        return Shortage(kind, cards=cards)
    # Without any row, the shortage would be of the whole fleet.
    rows = np.flatnonzero(nodes) if nodes.any() else np.array([len(nodes)], np.int64)
    return Shortage(kind, suppliers=rows.tobytes(), cards=cards)


def _has_closed_nodes(state: State) -> bool:
    return bool(state.pools.by_tenant or state.fleet.count_untolerated_taints(()).any())


def offering_providers(state: State, demand: Demand, column: int) -> Column:
    """Return the rows of the `usable_providers` that have a kind."""
    work.spend(5 + len(state.fleet.providers()) // 4)
    rows = np.array(usable_providers(state, demand, column), np.int64)
    offering: Column = rows[state.fleet.matrix.capacity[rows, column] > 0]
    return offering


def scan_cost(state: State) -> int:
    """Estimate the work of `largest_holders`, in microseconds."""
    return 450 + state.allocations.table.high_water // 20 + len(state.quotas.names)


def largest_holders(
    state: State, shortage: Shortage, requester: str, view: TenantView | None
) -> list[Holder]:
    """Return the largest visible holders, and then the agent `requester` if it holds less."""
    work.spend(scan_cost(state))
    rows, amounts = _holdings(state, shortage, view)
    if not len(rows):
        return []
    agents = state.allocations.table.columns["agent"][rows]
    totals = _sum_by(agents, amounts)
    chosen: list[int] = []
    while len(chosen) < HOLDERS_MAX and totals[largest := int(totals.argmax())]:
        chosen.append(largest)
        totals[largest] = 0
    own = state.strings.find(requester)
    if 0 <= own < len(totals) and totals[own]:
        chosen.append(own)
    masks = (agents == agent for agent in chosen)
    return [_summarize(state, rows[mask], amounts[mask]) for mask in masks]


def largest_agent_types(
    state: State, shortage: Shortage, view: TenantView | None
) -> LargestAgentTypes:
    """Return the agent types that tie for holding the most."""
    work.spend(scan_cost(state))
    rows, amounts = _holdings(state, shortage, view=None)
    if not len(rows):
        return LargestAgentTypes()
    types = state.allocations.table.columns["agent_type"][rows].astype(np.int64)
    hidden = int(types.max()) + 1
    if view is not None:
        types[~view.allocation_mask(rows)] = hidden
    totals = _sum_by(types, amounts)
    tied = np.flatnonzero(totals == totals.max()).tolist()
    names = sorted(state.strings.text(each) for each in work.counted(tied, 1) if each != hidden)
    return LargestAgentTypes(
        names=(*names, "") if hidden in tied else tuple(names),
        amount=int(totals.max()),
        hold_all=len(tied) == np.count_nonzero(totals),
    )


def _sum_by(groups: Column, amounts: Column) -> Column:
    totals = np.zeros(int(groups.max()) + 1, np.int64)
    # The cap keeps the sums from overflowing.
    np.add.at(totals, groups, np.minimum(amounts, _AMOUNT_MAX // len(groups)))
    return totals


def all_holders_wait(state: State, shortage: Shortage) -> bool:
    """Return whether a kind or a count has holders, and each has a pending request for more of it."""
    # Usually some holder has no pending request at all, and a sample of the rows shows one.
    step = state.allocations.table.high_water // _SAMPLE_ROWS
    if step > 1 and not _all_have_requests(state, _holder_ids(state, shortage, step)):
        return False
    work.spend(scan_cost(state))
    holders = _holder_ids(state, shortage)
    if not (len(holders) and _all_have_requests(state, holders)):
        return False
    waiting = [state.strings.find(each.agent_id) for each in _requests_for(state, shortage)]
    return bool(np.isin(holders, waiting).all())


def _holder_ids(state: State, shortage: Shortage, step: int = 1) -> Column:
    rows, _ = _holdings(state, shortage, None, step)
    return np.flatnonzero(np.bincount(state.allocations.table.columns["agent"][rows]))


def _all_have_requests(state: State, holders: Column) -> bool:
    if len(holders) > len(state.queue.requests):
        return False
    groups = _waiting_agents(state) if len(holders) else ()
    for holder in work.counted(holders.tolist(), len(groups) // 10 + 1):
        agent_id = state.strings.text(holder)
        if not any(agent_id in agents for agents in groups):
            return False
    return True


def _waiting_agents(state: State) -> Collection[Container[str]]:
    """Return the IDs of the agents with pending requests, in one or more groups."""
    if by_type := state.queue.turns.by_type:  # It is kept only if agents take turns.
        return by_type.values()
    pending = islice(state.queue.requests.values(), PENDING_CHECKED_MAX)
    work.spend(min(len(state.queue.requests), PENDING_CHECKED_MAX) // 10)
    return [dict.fromkeys([each.queued.agent_id for each in pending])]


def is_ordinary_wait(state: State, shortage: Shortage) -> bool:
    """Return whether something other than a deadlock explains why `all_holders_wait`.

    A holder with an end time releases by itself. A default ID or a per-agent limit suggests that an
    agent's grant and its request belong to independent jobs.
    """
    work.spend(scan_cost(state))
    rows, _ = _holdings(state, shortage, view=None)
    columns = state.allocations.table.columns
    if columns["ends_ms"][rows].any():
        return True
    holders = dict.fromkeys(np.flatnonzero(np.bincount(columns["agent"][rows])).tolist())
    return any(
        is_default_agent(queued.agent_id) or _exceeds_agent_limit(state, queued)
        for queued in _requests_for(state, shortage)
        if state.strings.find(queued.agent_id) in holders
    )


def _requests_for(state: State, shortage: Shortage) -> Iterator[Queued]:
    """Yield the oldest pending requests that would add to a shortage."""
    counted_rows = {} if shortage.kind else dict.fromkeys(_subtree_rows(state, shortage.quota))
    oldest = islice(state.queue.requests.values(), PENDING_CHECKED_MAX)
    for pending in work.counted(oldest, 2):
        queued = pending.queued
        if shortage.kind:
            adds = amount_against(queued.demand, shortage.kind) > 0
        else:
            adds = state.quotas.charged_row(queued.agent_type) in counted_rows
        # The started members of an array do not wait for the others.
        if adds and not pending.started:
            yield queued


def _subtree_rows(state: State, quota: str) -> list[int]:
    return list(map(state.quotas.row, Scope((quota,)).quota_names(state)))


def _exceeds_agent_limit(state: State, queued: Queued) -> bool:
    quotas = state.quotas
    if not quotas.agent_usage.active:
        return False
    work.spend(_LIMIT_CHECK_COST)
    demand = compile_request(state, queued)
    if isinstance(demand, str):  # The name of an unknown kind.
        return False
    members = required_members(state, queued)
    charge = build_charge(state, queued, demand, members, end_time_ms(state, queued))
    chain = list(quotas.chain(quotas.charged_row(queued.agent_type)))
    return any(check_agent_limits(state, charge, chain))


def _holdings(
    state: State, shortage: Shortage, view: TenantView | None, step: int = 1
) -> tuple[Column, Column]:
    """Return the rows of the visible allocations that add to a shortage, and their amounts.

    A `step` above 1 scans only a sample of the table.
    """
    table = state.allocations.table
    columns = table.columns
    used = slice(0, table.high_water, step)
    amounts = _amounts(state, shortage, used)
    mask = amounts > 0
    if shortage.quota:
        mask &= np.isin(columns["quota"][used], _subtree_rows(state, shortage.quota))
    if shortage.reservation_id:
        parts = work.counted(state.reservations.by_id.items(), 1)
        ids = [part_id for part_id, part in parts if part.group_id == shortage.reservation_id]
        mask &= np.isin(columns["reservation_id"][used], ids)
    if shortage.agent_id:
        mask &= columns["agent"][used] == state.strings.find(shortage.agent_id)
    if view is not None:
        mask &= view.allocation_mask(used)
    rows = np.flatnonzero(mask)
    return rows * step, amounts[rows]


def _amounts(state: State, shortage: Shortage, used: slice) -> Column:
    """Return each allocation row's amount of a shortage's kind, on its suppliers and models."""
    columns = state.allocations.table.columns
    # Free rows and unused positions have the amount 0.
    if not shortage.kind:
        return np.minimum(columns["amounts"][used, 0], 1)
    kind = state.kinds.column(shortage.kind)
    amounts = np.zeros(len(range(0, used.stop, used.step)), np.int64)
    if kind >= 0 and kind not in state.kinds.supplied_columns():  # Only quotas count it.
        rows = np.flatnonzero(columns["amounts"][used, 0]) * used.step
        owners, kinds, parts = charged_columns(state, rows)
        np.add.at(amounts, owners[kinds == kind] // used.step, parts[kinds == kind])
        return amounts
    for position in range(int(columns["kind_count"][used].max(initial=0))):
        counts = columns["kinds"][used, position] == kind
        if shortage.suppliers and counts.any():
            counts &= np.isin(columns["suppliers"][used, position], shortage.supplier_rows)
        amounts += columns["amounts"][used, position] * counts
    if any(shortage.cards):
        rows = np.flatnonzero(amounts)
        is_model = state.fleet.installed_mask(*shortage.cards)[columns["node"][used][rows]]
        is_held = (columns["devices"][used][rows][:, None] >> np.arange(is_model.shape[1])) & 1
        amounts[rows] = (is_held * is_model).sum(axis=1) * columns["device_amount"][used][rows]
    return amounts


def _summarize(state: State, rows: Column, amounts: Column) -> Holder:
    columns = state.allocations.table.columns
    oldest = rows.item(columns["id"][rows].argmin())
    return Holder(
        agent_id=state.strings.text(state.allocations.get(oldest, "agent")),
        amount=min(exact_sum(amounts), _AMOUNT_MAX),
        allocations=len(rows),
        oldest_row=oldest,
        is_unbounded=not (columns["lease_ttl_ms"][rows] | columns["ends_ms"][rows]).all(),
    )
