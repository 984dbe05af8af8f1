"""Consistency checks for the state.

Totals are recomputed from active allocations and open reservations in Python ints, independently of
the incremental bookkeeping. This scans the whole state: tests run it after every step, and replicas
only on request.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

import numpy as np

from raftalloc.core.model.events import DRAINING
from raftalloc.core.model.quantities import DEVICE_UNITS, NODE, scope_of
from raftalloc.core.placement.timeline import row_at
from raftalloc.core.quota import adjustment
from raftalloc.core.quota.delegation import token_of
from raftalloc.core.state import deadlines
from raftalloc.core.state.allocations import devices_of
from raftalloc.core.state.lending import NO_LIMIT
from raftalloc.core.state.node_load import FULL
from raftalloc.core.state.queue_buckets import shape_of
from raftalloc.core.state.root import State

Sums = dict[tuple[int, int], int]


def check(state: State) -> list[str]:
    """Return one message per violated invariant, or an empty list."""
    return [
        *_rows(state),
        *_devices(state),
        *_quotas(state),
        *_lending(state),
        *_holders(state),
        *adjustment.flaws(state),
        *_budgets(state),
        *_delegations(state),
        *_leases(state),
        *_queue(state),
        *_reservations(state),
        *_promises(state),
        *_migrations(state),
        *_measures(state),
        *_numbers(state),
        *_derived(state),
    ]


def _used_by_row(state: State) -> Sums:
    sums: Sums = {}
    for row in state.leases.rows.values():
        for kind, amount, supplier in state.leases.parts(row):
            sums[supplier, kind] = sums.get((supplier, kind), 0) + amount
    return sums


def _held_by_row(state: State) -> Sums:
    sums: Sums = {}
    for reservation in state.reservations.by_id.values():
        if not reservation.open:
            continue
        for (kind, _), supplier in zip(
            reservation.made.demand, reservation.made.suppliers, strict=True
        ):
            place = state.fleet.row(supplier), state.kinds.column(kind)
            sums[place] = sums.get(place, 0) + reservation.remaining[kind]
    return sums


def _rows(state: State) -> Iterator[str]:
    """Check the capacity matrix against active allocations and open reservations."""
    matrix, used, held = state.fleet.matrix, _used_by_row(state), _held_by_row(state)
    for row, node_id in enumerate(state.fleet.ids):
        score = 0
        for kind, name in enumerate(state.kinds.names):
            capacity = int(matrix.capacity[row, kind])
            where = f"{node_id or row} {name}"
            if int(matrix.used[row, kind]) != used.get((row, kind), 0):
                yield f"{where}: used {matrix.used[row, kind]}, should be {used.get((row, kind), 0)}"
            if int(matrix.held[row, kind]) != held.get((row, kind), 0):
                yield f"{where}: held {matrix.held[row, kind]}, should be {held.get((row, kind), 0)}"
            free = capacity - used.get((row, kind), 0) - held.get((row, kind), 0)
            if int(matrix.free[row, kind]) != free:
                yield f"{where}: free {matrix.free[row, kind]}, should be {free}"
            score += max(0, free) * int(matrix.weights[kind])
            if capacity and (scope_of(name) == NODE) != bool(state.fleet.is_node[row]):
                yield f"{where}: capacity does not match the kind's node or provider scope"
        if int(matrix.score[row]) != score:
            yield f"{node_id or row}: score {matrix.score[row]}, should be {score}"
        supplied = len(state.leases.served.rows(row))
        if state.fleet.allocations[row] != supplied:
            yield f"{node_id or row}: allocation count {state.fleet.allocations[row]}, should be {supplied}"
    for kind, name in enumerate(state.kinds.names):
        total = sum(matrix.capacity[:, kind].tolist())
        if total != state.fleet.totals[kind]:
            yield f"total of {name}: {state.fleet.totals[kind]}, should be {total}"


def _devices(state: State) -> Iterator[str]:
    """Check per-GPU accounting, and that no GPU is overcommitted."""
    used: Sums = {}
    held: Sums = {}
    for row in state.leases.rows.values():
        node, units = state.leases.get(row, "node"), state.leases.get(row, "device_amount")
        bits = state.leases.get(row, "devices")
        for device in devices_of(bits):
            used[node, device] = used.get((node, device), 0) + units
        gpu = sum(
            amount
            for kind, amount, _ in state.leases.parts(row)
            if state.kinds.names[kind] == "gpu"
        )
        if gpu != units * len(devices_of(bits)):
            yield f"allocation {state.leases.get(row, 'id')}: devices do not add up to {gpu}"
    for reservation in state.reservations.by_id.values():
        node = state.fleet.row(reservation.made.node_id)
        for device, units in reservation.devices.items():
            held[node, device] = held.get((node, device), 0) + units
    fleet = state.fleet
    for row, event in enumerate(fleet.registered):
        count = len(event.devices) if event else 0
        for device in range(fleet.device_used.shape[1]):
            place = row, device
            if int(fleet.device_used[place]) != used.get(place, 0):
                yield f"device {device} of {fleet.ids[row]}: used {fleet.device_used[place]}"
            if int(fleet.device_held[place]) != held.get(place, 0):
                yield f"device {device} of {fleet.ids[row]}: held {fleet.device_held[place]}"
            there = DEVICE_UNITS if device < count else 0
            free = there - used.get(place, 0) - held.get(place, 0)
            if int(fleet.device_free[place]) != free:
                yield f"device {device} of {fleet.ids[row]}: free {fleet.device_free[place]}"
            if device < count and free < 0:
                yield f"device {device} of {fleet.ids[row]} is allocated beyond its {there} units"


def _quotas(state: State) -> Iterator[str]:
    """Check that each quota's usage equals the total over its subtree."""
    quotas = state.quotas
    used: Sums = {}
    counts: dict[int, int] = {}
    for row in state.leases.rows.values():
        for above in quotas.chain(state.leases.get(row, "quota")):
            counts[above] = counts.get(above, 0) + 1
            for kind, amount, _ in state.leases.parts(row):
                used[above, kind] = used.get((above, kind), 0) + amount
    held: Sums = {}
    for reservation in state.reservations.by_id.values():
        for above in quotas.chain(quotas.row(reservation.made.agent_type)):
            for name, amount in reservation.remaining.items():
                place = above, state.kinds.column(name)
                held[place] = held.get(place, 0) + amount
    for row in quotas.rows_in_order():
        name = quotas.names[row]
        if quotas.allocations[row] != counts.get(row, 0):
            yield f"quota {name}: allocation count {quotas.allocations[row]}, should be {counts.get(row, 0)}"
        for kind, kind_name in enumerate(state.kinds.names):
            if int(quotas.used[row, kind]) != used.get((row, kind), 0):
                yield f"quota {name} {kind_name}: used {quotas.used[row, kind]}"
            if int(quotas.held[row, kind]) != held.get((row, kind), 0):
                yield f"quota {name} {kind_name}: held {quotas.held[row, kind]}"


def _lending(state: State) -> Iterator[str]:
    """Recompute the lending arrays from the leaves up and compare them."""
    quotas, lending = state.quotas, state.quotas.lending
    if not lending.active:
        return
    deep_first = sorted(quotas.rows_in_order(), key=lambda row: -len(list(quotas.chain(row))))
    for kind, name in enumerate(state.kinds.names):
        own: dict[int, int] = {}
        load: dict[int, int] = {}
        for row in deep_first:
            parent, limit = quotas.parents[row], int(lending.lending[row, kind])
            mine = own.pop(row, 0) + max(0, int(lending.nominal[row, kind]))
            private = max(0, mine - limit) if limit != NO_LIMIT else 0
            below = [other for other in deep_first if quotas.parents[other] == row]
            direct = quotas.taken(row, kind) - sum(quotas.taken(each, kind) for each in below)
            charged = load.pop(row, 0) + direct
            own[parent] = own.get(parent, 0) + mine - private
            load[parent] = load.get(parent, 0) + max(0, charged - private)
            kept = lending.quota[row, kind], lending.private[row, kind], lending.load[row, kind]
            if tuple(map(int, kept)) != (mine, private, charged):
                yield (
                    f"quota {quotas.names[row]} {name}: (quota, private, load) is {kept}, "
                    f"should be {(mine, private, charged)}"
                )


def _holders(state: State) -> Iterator[str]:
    """Check per-agent usage against active allocations and open reservations."""
    if not state.quotas.holders.active:
        return
    sums: dict[tuple[str, int, int], int] = {}
    for row in state.leases.rows.values():
        agent, quota = (
            state.names.text(state.leases.get(row, "agent")),
            state.leases.get(row, "quota"),
        )
        counted = (-1, 1), *((kind, amount) for kind, amount, _ in state.leases.parts(row))
        for kind, amount in counted:
            sums[agent, quota, kind] = sums.get((agent, quota, kind), 0) + amount
    for one in state.reservations.by_id.values():
        quota = state.quotas.row(one.made.agent_type)
        for name, amount in one.remaining.items() if one.open else ():
            place = one.made.agent_id, quota, state.kinds.column(name)
            sums[place] = sums.get(place, 0) + amount
    kept = {
        (agent, row, kind): amount
        for agent, rows in state.quotas.holders.by_agent.items()
        for row, holding in rows.items()
        for kind, amount in ((-1, holding.allocations), *holding.amounts.items())
    }
    if {k: v for k, v in kept.items() if v} != {k: v for k, v in sums.items() if v}:
        yield "per-agent usage does not match the allocations and open reservations"


def _budgets(state: State) -> Iterator[str]:
    """Check budget accounts, and that each budget victim uses an exhausted kind."""
    quotas, budgets = state.quotas, state.budgets
    ruled = {row: rules.budgets for row, rules in quotas.allowances.items() if rules.budgets}
    if {row: tuple(one.budget for one in ones) for row, ones in budgets.by_row.items()} != ruled:
        yield "budget accounts do not match the configured budgets"
    for row, accounts in budgets.by_row.items():
        for one in accounts:
            name, now_ms = f"budget {one.budget.key} of {quotas.names[row]}", state.now_ms
            if one.rate != quotas.used.item(row, one.column):
                yield f"{name}: rate {one.rate}, should be {quotas.used[row, one.column]}"
            if one.spent_at(now_ms) < 0 or (one.ends_ms <= now_ms and not one.idle):
                yield f"{name}: spending is negative or the period ended without a renewal"
            if one.threshold_at(now_ms) and not one.idle:
                yield f"{name}: threshold {one.threshold_at(now_ms)}/1000 was reached but not reported"
    for row in state.leases.rows.values():
        ident, preemptor = state.leases.get(row, "id"), state.leases.get(row, "preemptor")
        spent = budgets.cuts(-1 - preemptor) if preemptor < 0 else []
        if preemptor < 0 and not any(kind in spent for kind, _, _ in state.leases.parts(row)):
            yield f"allocation {ident} is being preempted for a budget that is not exhausted"


def _delegations(state: State) -> Iterator[str]:
    """Check that balance, prepayments and child delegations fit the delegated amount."""
    table, now_ms = state.delegations, state.now_ms
    taken: dict[tuple[str, str], int] = {}
    for row in state.leases.rows.values():
        token, ends_ms = token_of(state, row), state.leases.get(row, "ends_ms")
        for column, amount, _ in state.leases.parts(row) if token and ends_ms else ():
            place = token, state.kinds.names[column]
            taken[place] = taken.get(place, 0) + amount * (ends_ms - now_ms)
    for ident, one in table.by_id.items():
        for kind, amount in one.made.amounts:
            below = [other for other in table.by_id.values() if other.made.parent == ident]
            parts = sum(other.unspent(kind, now_ms) for other in below)
            if one.left[kind] < 0 or one.unspent(kind, now_ms) + parts > amount * 1000:
                yield (
                    f"delegation {ident}: invalid {kind} balance: {one.left[kind]} unit-ms left "
                    f"and {parts} in children, of {amount} unit-seconds"
                )
            ahead = one.ends.get(kind, 0) - one.rate.get(kind, 0) * now_ms
            if ahead != taken.get((one.made.digest, kind), 0):
                yield f"delegation {ident}: prepaid {kind} ({ahead}) does not match its allocations"


def _leases(state: State) -> Iterator[str]:
    """Check each allocation's ID, fencing token, lease and references."""
    tokens: dict[int, int] = {}
    for allocation_id, row in state.leases.rows.items():
        get = state.leases.get
        if state.leases.row(allocation_id) != row:
            yield f"allocation {allocation_id}: the ID index does not point to its row"
        token = get(row, "token")
        if token in tokens or not 0 < token <= state.token:
            yield f"allocation {allocation_id}: token {token} is duplicated or out of range"
        tokens[token] = allocation_id
        if not 0 < allocation_id < state.next_id:
            yield f"allocation {allocation_id}: not below the next id {state.next_id}"
        expires, ends = get(row, "expires_ms"), get(row, "ends_ms")
        if expires and ends and expires > ends:
            yield f"allocation {allocation_id}: lease expires after the end time"
        quota = get(row, "quota")
        reservation = state.reservations.by_id.get(get(row, "reservation_id"))
        if get(row, "reservation_id") and reservation is None:
            yield f"allocation {allocation_id}: its reservation does not exist"
        agent_type = state.names.text(get(row, "agent_type"))
        if reservation is None and state.quotas.names[quota] != agent_type:
            yield f"allocation {allocation_id}: charged to {state.quotas.names[quota]}"
        for _, amount, supplier in state.leases.parts(row):
            if amount <= 0 or not state.fleet.ids[supplier]:
                yield f"allocation {allocation_id}: invalid part ({amount} from row {supplier})"
    if state.leases.lookup.count != state.leases.table.count():
        yield "the allocation table and its ID index differ in size"


def _queue(state: State) -> Iterator[str]:
    """Check that each pending request is in exactly one bucket, with correct sort keys."""
    in_lines: dict[int, int] = {}
    for shape, line in state.queue.lines.by_shape.items():
        if not line.requests:
            yield "an empty queue bucket was not removed"
        for request_id in line.requests:
            in_lines[request_id] = in_lines.get(request_id, 0) + 1
            waiting = state.queue.requests.get(request_id)
            if waiting is None or shape_of(waiting.queued, apart=state.queue.lines.apart) != shape:
                yield f"request {request_id} is in the wrong bucket"
    for request_id, waiting in state.queue.requests.items():
        if in_lines.get(request_id) != 1:
            yield f"request {request_id} is in {in_lines.get(request_id, 0)} buckets"
        if not 0 <= waiting.started < waiting.queued.count:
            yield f"request {request_id}: {waiting.started} of {waiting.queued.count} started"
        if waiting.queued.gang and waiting.started:
            yield f"gang {request_id} is partially started"
    for line in state.queue.lines.by_shape.values():
        first, slot = state.queue.requests.get(next(iter(line.requests), 0)), line.slot
        if first is None:
            continue
        table = state.queue.lines
        standing = (table.turn[slot], table.priority[slot], table.level[slot])
        if tuple(map(int, standing)) != (line.first, first.queued.priority, first.level):
            yield f"the bucket of request {line.first} has stale sort keys {standing}"
        if table.type_of(int(table.agent_type[slot])) != first.queued.agent_type:
            yield f"the bucket of request {line.first} has the wrong agent type"


def _reservations(state: State) -> Iterator[str]:
    """Check that remaining + allocated = reserved for each open reservation."""
    for ident, reservation in state.reservations.by_id.items():
        if not reservation.open:
            continue
        drawn: dict[str, int] = {}
        for allocation_id in state.leases.drawn_from(ident):
            for column, amount, _ in state.leases.parts(state.leases.row(allocation_id)):
                name = state.kinds.names[column]
                drawn[name] = drawn.get(name, 0) + amount
        for kind, amount in reservation.made.demand:
            if reservation.remaining[kind] + drawn.get(kind, 0) != amount:
                yield f"reservation {ident}: {kind} does not add up to {amount}"
            if reservation.remaining[kind] < 0:
                yield f"reservation {ident}: more {kind} is allocated than reserved"


def _promises(state: State) -> Iterator[str]:
    """Check that plans belong to pending requests, and that victims match claims."""
    for ident, promise in state.promises.by_id.items():
        if ident not in state.queue.requests:
            yield f"request {ident} has a planned start but is not pending"
        if promise.made.request_id != ident:
            yield f"the planned start of request {ident} names request {promise.made.request_id}"
    victims: dict[int, int] = {}
    for row in state.leases.rows.values():
        preemptor = state.leases.get(row, "preemptor")
        if preemptor and not state.leases.get(row, "preempt_ms"):
            yield f"allocation {state.leases.get(row, 'id')} has a preemptor but no deadline"
        if preemptor:
            victims[preemptor] = victims.get(preemptor, 0) + 1
            if preemptor < 0:
                continue  # `_check_budgets` covers budget victims.
            claim = state.promises.by_id.get(preemptor)
            if claim is None or not claim.made.held:
                yield f"allocation {state.leases.get(row, 'id')}: preemptor {preemptor} has no claim"
    if {ident: len(rows) for ident, rows in state.leases.victims.items()} != victims:
        yield "the victim index does not match the allocation table"


def _migrations(state: State) -> Iterator[str]:
    """Check that migration pairs link to each other, share an agent and have rising tokens."""
    get = state.leases.get
    for ident, row in state.leases.rows.items():
        other = state.leases.row(get(row, "replacement") or get(row, "replaces"))
        if get(row, "replaces") and (other < 0 or get(other, "replacement") != ident):
            yield f"allocation {ident} replaces {get(row, 'replaces')}, which does not link back"
        if not get(row, "replacement"):
            continue
        if other < 0 or get(other, "replaces") != ident:
            yield f"allocation {ident} migrates to {get(row, 'replacement')}, which does not link back"
        elif get(other, "token") <= get(row, "token") or get(other, "agent") != get(row, "agent"):
            yield f"allocation {ident}: replacement {get(row, 'replacement')} has the wrong agent or token"


def _measures(state: State) -> Iterator[str]:
    """Check drain retries, load reports and the derived excess load."""
    fleet, told = state.fleet, Counter[tuple[int, int]]()
    for row, tried in fleet.drains.items():
        if fleet.ids[row] != tried.node_id or fleet.states[row] != DRAINING or not tried.retry_ms:
            yield f"{tried.node_id} has a drain retry but is not draining"
    for row, event in fleet.measures.by_row.items():
        if fleet.ids[row] != event.node_id or not fleet.is_node[row] or not event.until_ms:
            yield f"{event.node_id} has a load report but is not a node, or the report has no expiry"
        if not all(0 <= share <= FULL for _, share in event.shares):
            yield f"{event.node_id} reports utilization out of range: {event.shares}"
        for kind, amount in event.beyond:
            told[row, state.kinds.column(kind)] = amount
    beyond = fleet.measures.beyond(fleet.matrix.free.shape)
    kept = {(int(row), int(kind)): int(beyond[row, kind]) for row, kind in np.argwhere(beyond)}
    if kept != dict(told) or sorted(fleet.measures.columns) != sorted(
        dict.fromkeys(kind for _, kind in told)
    ):
        yield f"excess load is {kept}, should be {dict(told)}"


def _numbers(state: State) -> Iterator[str]:
    """Check that the first timer is the earliest deadline in the state."""
    times = [state.leases.deadline_ms(row) for row in state.leases.rows.values()]
    times += [one.queued.deadline_ms for one in state.queue.requests.values()]
    firsts = [line.first for line in state.queue.lines.by_shape.values()]
    waiting = state.queue.requests
    times += [state.queue.ages_ms(waiting[ident]) for ident in firsts if ident in waiting]
    times += [state.queue.seeks_ms(waiting[ident]) for ident in firsts if ident in waiting]
    times += [one.made.end_ms for one in state.reservations.by_id.values()]
    times += [
        state.deadline_of(deadlines.RESERVATION_START, ident) for ident in state.reservations.by_id
    ]
    times += list(state.fleet.deadlines_ms)
    times += [tried.retry_ms for tried in state.fleet.drains.values()]
    times += [burst.until_ms or burst.full_ms for burst in state.quotas.bursts.values()]
    times += list(state.quotas.overruns.values())
    times += map(state.quotas.adjustments.deadline_ms, state.quotas.adjustments.forces)
    times += [event.until_ms for event in state.fleet.measures.by_row.values()]
    times += [state.deadline_of(deadlines.DELEGATION, one) for one in state.delegations.by_id]
    earliest = min((at_ms for at_ms in times if at_ms), default=0)
    first = state.deadlines.first()
    if (first[0] if first else 0) != earliest:
        yield f"the first deadline is {first}, should be at {earliest}"


def _derived(state: State) -> Iterator[str]:
    """Check caches and counters against freshly computed values."""
    for row, known in state.profiles.items():
        for (at_ms, victims), kept in known.items():
            fresh = row_at(state, row, at_ms, victims=victims)
            if any((one != other).any() for one, other in zip(kept, fresh, strict=True)):
                yield f"row {row}: cached free capacity at {at_ms} is stale"
    for ident, waiting in state.queue.requests.items():
        if ident not in state.queue.lines.at(waiting.slot).requests:
            yield f"request {ident} is not in the bucket at its slot"
    ending = sum(state.leases.get(row, "ends_ms") > 0 for row in state.leases.rows.values())
    if state.leases.ending != ending:
        yield f"timed allocation count {state.leases.ending}, should be {ending}"
    again = sum(one.queued.behind > 0 for one in state.queue.requests.values())
    if state.queue.lines.comers_again != again:
        yield f"requeued request count {state.queue.lines.comers_again}, should be {again}"
