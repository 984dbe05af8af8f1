"""Look up and list state as records that stay valid after the state changes."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Final, TypedDict, Unpack

import numpy as np

from raftalloc.core.columnar.columns import Column
from raftalloc.core.fairshare import drf, hierarchy
from raftalloc.core.model.periods import end_after
from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.quota_spec import NO_ALLOWANCE, SECOND_MS
from raftalloc.core.model.records import (
    Allocation,
    BudgetUse,
    DelegationUse,
    EndedRecord,
    KindUse,
    Node,
    QueueRow,
    Quota,
    Reservation,
    Utilization,
    Waiting,
)
from raftalloc.core.query.allocation_columns import Held, record_of
from raftalloc.core.quota import adjustment, burst
from raftalloc.core.scheduler import ordering
from raftalloc.core.state import queue as state_queue
from raftalloc.core.state.budgets import Account
from raftalloc.core.state.delegations import Delegation
from raftalloc.core.state.fleet import Mask
from raftalloc.core.state.node_load import FULL
from raftalloc.core.state.quotas import NO_LIMIT
from raftalloc.core.state.root import State
from raftalloc.core.state.shares import millionths

_RANGES: Final = 1_024


def allocation(state: State, allocation_id: int) -> Allocation | None:
    """Return a live allocation, or None."""
    row = state.leases.row(allocation_id)
    return record_of(state, row) if row >= 0 else None


class Wanted(TypedDict, total=False):
    """The keyword arguments of `live_rows`."""

    agent_id: str
    agent_type: str
    workflow_id: str
    node_id: str
    request_id: int
    after: int
    limit: int


def allocations(state: State, **wanted: Unpack[Wanted]) -> list[Allocation]:
    """Return a page of matching live allocations, ordered by ID."""
    held = Held(state, live_rows(state, **wanted))
    return [held.record(position) for position in range(len(held))]


def live_rows(
    state: State,
    *,
    agent_id: str = "",
    agent_type: str = "",
    workflow_id: str = "",
    node_id: str = "",
    request_id: int = 0,
    after: int = 0,
    limit: int = 100,
) -> Column:
    """Return the rows of allocations that match all filters, in ID order after `after`."""
    table, names = state.leases.table, state.names
    columns = {name: column[: table.high] for name, column in table.columns.items()}
    mask = columns["id"] > after  # Free rows have ID 0.
    for column, text in (
        ("agent", agent_id),
        ("agent_type", agent_type),
        ("workflow", workflow_id),
    ):
        if text:
            mask &= columns[column] == names.find(text)
    if node_id:
        mask &= columns["node"] == (
            state.fleet.row(node_id) if state.fleet.row(node_id) >= 0 else -2
        )
    if request_id:
        mask &= columns["request_id"] == request_id
    rows = np.flatnonzero(mask)
    ids = columns["id"][rows]
    if len(ids) > limit:  # Sort about one page instead of every match.
        first = _among_least(ids, limit)
        rows, ids = rows[first], ids[first]
    return rows[np.argsort(ids, kind="stable")[:limit]]


def _among_least(ids: Column, count: int) -> Mask:
    """Mask at least the `count` smallest IDs, with few extras if they are evenly spread."""
    ranges = (ids - ids.min()) * _RANGES // (ids.max() - ids.min() + 1)
    among: Mask = ranges <= np.searchsorted(np.bincount(ranges).cumsum(), count)
    return among


def moving(state: State, node_id: str) -> tuple[int, int]:
    """Return the counts of migrating and other allocations on a node or provider."""
    row = state.fleet.row(node_id)
    rows = state.leases.served.rows(row)
    migrating = sum(1 for each in rows if state.leases.get(each, "replacement"))
    return migrating, len(rows) - migrating


def waiting(state: State, request_id: int) -> Waiting | None:
    """Return a pending request, or None."""
    found = state.queue.requests.get(request_id)
    return _waiting(found, ordering.position(state, request_id)) if found else None


def _waiting(waiting_request: state_queue.Waiting, position: int) -> Waiting:
    queued = waiting_request.queued
    return Waiting(
        request_id=queued.request_id,
        count=queued.count,
        started=waiting_request.started,
        gang=queued.gang,
        agent_id=queued.agent_id,
        agent_type=queued.agent_type,
        workflow_id=queued.workflow_id,
        principal=queued.principal,
        priority=queued.priority,
        demand=queued.demand,
        gpu_models=queued.gpu_models,
        constraints=queued.constraints,
        duration_ms=queued.duration_ms,
        lease_ttl_ms=queued.lease_ttl_ms,
        policy=queued.policy,
        reservation_id=queued.reservation_id,
        queued_ms=waiting_request.queued_ms,
        deadline_ms=queued.deadline_ms,
        position=position,
        requeue=queued.requeue,
        again_of=queued.again_of,
        index=waiting_request.index,
    )


def waiting_requests(
    state: State,
    *,
    agent_id: str = "",
    agent_type: str = "",
    workflow_id: str = "",
    request_id: int = 0,
    after: int = 0,
    limit: int = 100,
) -> list[Waiting]:
    """Return pending requests matching all filters, in ID order after `after`. O(n log n)."""
    wanted = (
        ("agent_id", agent_id),
        ("agent_type", agent_type),
        ("workflow_id", workflow_id),
        ("request_id", request_id),
    )
    matching = [
        ident
        for ident, one in state.queue.requests.items()
        if ident > after
        and all(not value or getattr(one.queued, name) == value for name, value in wanted)
    ]
    return waiting_among(state, sorted(matching)[:limit])


def waiting_among(state: State, request_ids: Iterable[int]) -> list[Waiting]:
    """Return the given requests that are pending, in input order. Sorts the whole queue."""
    requests = state.queue.requests
    found = [ident for ident in request_ids if ident in requests]
    if not found:
        return []
    places = {ident: place for place, ident in enumerate(ordering.in_order(state), 1)}
    return [_waiting(requests[ident], places[ident]) for ident in found]


def queue(state: State, *, after: int = 0, limit: int = 100) -> list[QueueRow]:
    """Return a page of the queue in service order, after position `after`. O(n log n)."""
    standing = ordering.keys(state)
    order = sorted(standing, key=standing.__getitem__)[after : after + limit]
    rows = []
    for place, ident in enumerate(order, after + 1):
        one = state.queue.requests[ident]
        share = drf.shown_share(state, one.queued.agent_type)
        request = _waiting(one, place)
        promise = state.promises.by_id.get(ident)
        made = promise.made if promise else None
        rows.append(
            QueueRow(
                request=request,
                standing=-standing[ident][0],
                share_millionths=millionths(share),
                promised_ms=made.start_ms if made else 0,
                claim=made.held if made else False,
            )
        )
    return rows


def ended(state: State, allocation_id: int) -> EndedRecord | None:
    """Return the tombstone of a recently ended allocation, or None."""
    return state.leases.ended.get(allocation_id)


# Nodes, quotas and reservations


def node(state: State, node_id: str) -> Node | None:
    """Return a node or provider, or None."""
    row = state.fleet.row(node_id)
    return _node(state, row) if row >= 0 else None


def is_provider(state: State, node_id: str) -> bool:
    """Return whether the ID belongs to a provider."""
    row = state.fleet.row(node_id)
    return row >= 0 and not state.fleet.is_node[row]


def nodes(
    state: State, *, after: str = "", limit: int = 100, providers_only: bool = False
) -> list[Node]:
    """Return nodes and providers in registration order, after node `after` if it exists."""
    rows: Iterable[int] = state.fleet.rows_in_order()
    behind = state.fleet.row(after)
    if behind >= 0:
        serial = state.fleet.serials[behind]
        rows = [row for row in rows if state.fleet.serials[row] > serial]
    if providers_only:
        rows = [row for row in rows if not state.fleet.is_node[row]]
    return [_node(state, row) for row in list(rows)[:limit]]


def _node(state: State, row: int) -> Node:
    fleet, kinds = state.fleet, state.kinds
    event, measured = fleet.registered[row], fleet.measures.by_row.get(row)
    assert event is not None, "a fleet row in use has no registration"
    return Node(
        node_id=event.node_id,
        provider=event.provider,
        state=fleet.states[row],
        capacity=kinds.vector(fleet.matrix.capacity[row].tolist()[: len(kinds)]),
        used=kinds.vector(fleet.matrix.used[row].tolist()[: len(kinds)]),
        held=kinds.vector(fleet.matrix.held[row].tolist()[: len(kinds)]),
        devices=tuple(
            (model, int(fleet.device_used[row, device]))
            for device, model in enumerate(event.devices)
        ),
        attributes=event.attributes,
        static=event.static,
        deadline_ms=fleet.deadlines_ms[row],
        allocations=fleet.allocations[row],
        measured=measured.shares if measured else (),
        measured_until_ms=measured.until_ms if measured else 0,
        taints=event.taints,
        soft_taints=event.soft_taints,
    )


def quota(state: State, name: str) -> Quota | None:
    """Return a quota, or None."""
    row = state.quotas.row(name)
    return _quota(state, row) if row >= 0 else None


def quotas(state: State, *, with_implicit: bool = False, under: str = "") -> list[Quota]:
    """Return quotas in creation order, optionally only the subtree rooted at `under`."""
    tree, top = state.quotas, state.quotas.row(under)
    rows = [
        row
        for row in tree.rows_in_order()
        if (with_implicit or not tree.implicit[row] or row == top)
        and (not under or (top >= 0 and tree.is_below(row, top)))
    ]
    return [_quota(state, row) for row in rows]


def _quota(state: State, row: int) -> Quota:
    tree = state.quotas
    parent = tree.parents[row]
    as_set = tree.as_set(row)
    used = (tree.used[row] + tree.held[row]).tolist()
    chain, lends = list(tree.chain(row)), tree.lending.active
    own = tree.lending.quota[row].tolist()[: len(state.kinds)]
    return Quota(
        name=tree.names[row],
        parent=tree.names[parent] if parent >= 0 else "",
        implicit=tree.implicit[row],
        limits=_by_name(state, as_set.limits),
        limits_now=_by_name(state, tree.limits_of(row)),
        used=state.kinds.vector(used[: len(state.kinds)]),
        allocations=tree.allocations[row],
        weight=as_set.weight,
        weight_now=tree.weights[row],
        adjusted=adjustment.uses(state, row),
        share_millionths=millionths(drf.share_of(state, tree.names[row])),
        allowance=tree.allowances.get(row, NO_ALLOWANCE),
        version=tree.versions.get(row, 0),
        own=state.kinds.vector(own) if lends else (),
        borrowed=_of_each_kind(state, lambda kind: tree.lending.borrowed(row, kind))
        if lends
        else (),
        lent=_of_each_kind(state, lambda kind: tree.lending.lent(chain, kind)) if lends else (),
        available=_available(state, chain),
        past=state.kinds.vector(hierarchy.used_until_now(state, row)) if tree.past.on else (),
        budgets=tuple(_budget(state, account) for account in state.budgets.by_row.get(row, ())),
        overrun_ms=tree.overruns.get(row, 0),
        burst_until_ms=tree.bursts[row].until_ms if row in tree.bursts else 0,
        burst_left_ms=burst.left_ms(state, row) if row in tree.bursting else 0,
        delegations=tuple(
            _delegation(state.delegations.by_id[ident])
            for ident in state.delegations.by_quota.get(tree.names[row], ())
        ),
    )


def _delegation(one: Delegation) -> DelegationUse:
    made = one.made
    kinds = tuple((kind, all_s, one.left[kind] // SECOND_MS) for kind, all_s in made.amounts)
    whose = made.delegation_id, made.parent, made.agent_id
    return DelegationUse(*whose, kinds, one.holders, made.expires_ms, one.closed)


def _by_name(state: State, amounts: Mapping[int, int]) -> Vector:
    """Convert columns to kind names, keeping zero amounts."""
    return tuple(sorted((state.kinds.names[kind], amount) for kind, amount in amounts.items()))


def _budget(state: State, account: Account) -> BudgetUse:
    now_ms, budget = state.now_ms, account.budget
    ends_ms = account.ends_ms
    if ends_ms <= now_ms:  # The account has been idle since its period ended.
        ends_ms = end_after(budget.period, budget.length_ms, now_ms)
    spent, left = account.spent_at(now_ms) // SECOND_MS, account.left_at(now_ms) // SECOND_MS
    return BudgetUse(budget, spent, left, ends_ms, account.zero_ms(now_ms))


def _of_each_kind(state: State, amount: Callable[[int], int]) -> Vector:
    """Evaluate `amount` for every kind and keep the nonzero results."""
    found = ((name, amount(kind)) for kind, name in enumerate(state.kinds.names))
    return tuple(sorted(pair for pair in found if pair[1]))


def _available(state: State, chain: list[int]) -> Vector:
    """Return the leaf's headroom for each bounded kind, negative if it is over quota."""
    tree, found = state.quotas, {}
    strict = [row for row in chain if row not in tree.soft]
    for kind, name in enumerate(state.kinds.names):
        free = tree.lending.available(chain, kind).amount if tree.lending.active else NO_LIMIT
        limited = [tree.free(row, kind) for row in strict if tree.limit[row, kind] != NO_LIMIT]
        least = min([free, *limited])
        if least < NO_LIMIT:
            found[name] = least
    return tuple(sorted(found.items()))


def reservation(state: State, reservation_id: int) -> Reservation | None:
    """Return a booked or open reservation, or None."""
    found = state.reservations.by_id.get(reservation_id)
    if found is None:
        return None
    made = found.made
    remaining: Vector = tuple(sorted((k, a) for k, a in found.remaining.items() if a))
    return Reservation(
        reservation_id=made.reservation_id,
        open=found.open,
        agent_id=made.agent_id,
        agent_type=made.agent_type,
        workflow_id=made.workflow_id,
        principal=made.principal,
        priority=made.priority,
        demand=made.demand,
        remaining=remaining if found.open else (),
        node_id=made.node_id,
        suppliers=made.suppliers,
        devices=made.devices,
        start_ms=made.start_ms,
        end_ms=made.end_ms,
        index=found.index,
    )


def reservations(state: State, *, workflow_id: str = "") -> list[Reservation]:
    """Return booked and open reservations, ordered by ID."""
    found = (reservation(state, ident) for ident in sorted(state.reservations.by_id))
    return [one for one in found if one and (not workflow_id or one.workflow_id == workflow_id)]


def utilization(state: State) -> Utilization:
    """Return fleet totals by kind, summed as Python integers to avoid overflow."""
    fleet, matrix = state.fleet, state.fleet.matrix
    rows = fleet.rows_in_order()
    ready = [row for row in rows if fleet.is_ready[row]]
    kinds = []
    measured = _measured(state)
    for column, kind in enumerate(state.kinds.names):
        capacity = sum(matrix.capacity[rows, column].tolist())
        used = sum(matrix.used[rows, column].tolist())
        held = sum(matrix.held[rows, column].tolist())
        free = sum(max(0, value) for value in matrix.free[ready, column].tolist())
        if capacity or used:
            kinds.append(KindUse(kind, capacity, used, held, free, *measured.get(kind, (0, 0))))
    return Utilization(
        kinds=tuple(kinds),
        allocations_live=state.live_count(),
        requests_waiting=state.waiting_count(),
        nodes_ready=sum(1 for row in ready if fleet.is_node[row]),
        nodes_total=fleet.node_count,
        providers_total=fleet.provider_count,
    )


def _measured(state: State) -> dict[str, tuple[int, int]]:
    """Return measured usage (rounded down) and the reporting nodes' capacity, by kind."""
    found: dict[str, tuple[int, int]] = {}
    for row, event in state.fleet.measures.by_row.items():
        for kind, share in event.shares:
            capacity = state.fleet.matrix.capacity.item(row, state.kinds.column(kind))
            used, total = found.get(kind, (0, 0))
            found[kind] = used + capacity * share // FULL, total + capacity
    return found
