"""Consistency checks for the state.

Totals are recomputed from active allocations and open reservations in Python ints, independently of
the incremental bookkeeping. This scans the whole state: tests run it after every step, and replicas
only on request.
"""

from collections import Counter
from collections.abc import Iterator
from dataclasses import replace

import numpy as np

from raftalloc.core import work
from raftalloc.core.access.invariants import check_access
from raftalloc.core.fairshare import agents
from raftalloc.core.model.events import DRAINING
from raftalloc.core.model.events.preemption import FOR_CLOSED_WINDOW, is_budget_preemptor
from raftalloc.core.model.quantities import DEVICE_UNITS, GPU_COLUMN, NODE
from raftalloc.core.model.quotas.periods import COST
from raftalloc.core.placement.invariants import check_reservation_caches
from raftalloc.core.placement.label_counts import rows_with_label
from raftalloc.core.placement.timeline import project_row
from raftalloc.core.preemption.over_budget import uses_exhausted
from raftalloc.core.quota import adjustment, commitments, price_rises, spending, window_costs
from raftalloc.core.quota.delegation import get_budget_token
from raftalloc.core.quota.model_usage import charged_parts, undrawn_derived
from raftalloc.core.scheduler.invariants import check_queue_caches
from raftalloc.core.scheduler.order.ranking_resources.invariants import check_ranking_resources
from raftalloc.core.state.allocations.table import unpack_devices
from raftalloc.core.state.deadlines import TimerType
from raftalloc.core.state.fleet.node_load import FULL_UTILIZATION
from raftalloc.core.state.queue.agent_turns import WaitingAgent
from raftalloc.core.state.quotas.commitments import Commitments
from raftalloc.core.state.quotas.lending import NO_LIMIT
from raftalloc.core.state.quotas.tenancy import in_tenant
from raftalloc.core.state.reservations.table import Reservation
from raftalloc.core.state.root import State
from raftalloc.core.throttle.invariants import check_rate_holders, check_throttle

Sums = dict[tuple[int, int], int]
_ROW_COST = 10


def check(state: State) -> list[str]:
    """Return one message per violated invariant, or an empty list."""
    return [
        *_check_matrix(state),
        *_check_devices(state),
        *_check_quotas(state),
        *_check_lending(state),
        *_check_agent_usage(state),
        *adjustment.find_violations(state),
        *_check_budgets(state),
        *_check_delegations(state),
        *_check_allocations(state),
        *_check_queue(state),
        *_check_agent_turns(state),
        *check_ranking_resources(state),
        *check_queue_caches(state),
        *_check_reservations(state),
        *_check_reservation_groups(state),
        *_check_watched_workflows(state),
        *_check_pools(state),
        *_check_planned_starts(state),
        *_check_migrations(state),
        *_check_drains_and_load(state),
        *_check_card_watches(state),
        *check_throttle(state.throttle),
        *check_rate_holders(state),
        *check_access(state),
        *_check_deadlines(state),
        *_check_caches(state),
        *check_reservation_caches(state),
    ]


def _used_by_row(state: State) -> Sums:
    sums: Sums = {}
    for row in work.counted(state.allocations.rows.values(), _ROW_COST):
        for kind, amount, supplier in state.supplied_parts(row):
            sums[supplier, kind] = sums.get((supplier, kind), 0) + amount
    return sums


def _held_by_row(state: State) -> Sums:
    sums: Sums = {}
    for reservation in state.reservations.by_id.values():
        if not reservation.open:
            continue
        for (kind, _), supplier in zip(
            reservation.event.demand, reservation.event.suppliers, strict=True
        ):
            key = state.fleet.row(supplier), state.kinds.column(kind)
            sums[key] = sums.get(key, 0) + reservation.held[kind]
    for row, watch in state.fleet.card_watches.items():
        for card in watch.withheld:
            sums[row, GPU_COLUMN] = sums.get((row, GPU_COLUMN), 0) + card.units
    return sums


def _check_matrix(state: State) -> Iterator[str]:
    """Check the capacity matrix against active allocations and open reservations."""
    matrix = state.fleet.matrix
    used = _used_by_row(state)
    held = _held_by_row(state)
    for row, node_id in work.counted(enumerate(state.fleet.ids), _ROW_COST):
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
            if capacity and (state.kinds.scope(name) == NODE) != bool(state.fleet.is_node[row]):
                yield f"{where}: capacity does not match the kind's node or provider scope"
        if int(matrix.score[row]) != score:
            yield f"{node_id or row}: score {matrix.score[row]}, should be {score}"
        supplied = len(state.allocations.supplier_index.rows(row))
        if state.fleet.allocations[row] != supplied:
            yield f"{node_id or row}: allocation count {state.fleet.allocations[row]}, should be {supplied}"
    for kind, name in enumerate(state.kinds.names):
        total = sum(matrix.capacity[:, kind].tolist())
        if total != state.fleet.totals[kind]:
            yield f"total of {name}: {state.fleet.totals[kind]}, should be {total}"


def _check_devices(state: State) -> Iterator[str]:
    """Check per-GPU accounting, and that no GPU is overcommitted."""
    used: Sums = {}
    held: Sums = {}
    for row in work.counted(state.allocations.rows.values(), _ROW_COST):
        node = state.allocations.get(row, "node")
        units = state.allocations.get(row, "device_amount")
        bits = state.allocations.get(row, "devices")
        for device in unpack_devices(bits):
            used[node, device] = used.get((node, device), 0) + units
        gpu = sum(
            amount
            for kind, amount, _ in state.allocations.parts(row)
            if state.kinds.names[kind] == "gpu"
        )
        is_unassigned = not bits and state.rules.external_bindings  # Unplaced or overcommitted.
        if not is_unassigned and gpu != units * len(unpack_devices(bits)):
            yield f"allocation {state.allocations.get(row, 'id')}: devices do not add up to {gpu}"
    for reservation in state.reservations.by_id.values():
        node = state.fleet.row(reservation.event.node_id)
        for device, units in reservation.devices.items():
            held[node, device] = held.get((node, device), 0) + units
    fleet = state.fleet
    for row, event in work.counted(enumerate(fleet.registered), _ROW_COST):
        count = len(event.devices) if event else 0
        for device in range(fleet.device_used.shape[1]):
            key = row, device
            if int(fleet.device_used[key]) != used.get(key, 0):
                yield f"device {device} of {fleet.ids[row]}: used {fleet.device_used[key]}"
            withheld = fleet.withheld_units(row, device)
            if int(fleet.device_held[key]) != held.get(key, 0) + withheld:
                yield f"device {device} of {fleet.ids[row]}: held {fleet.device_held[key]}"
            capacity = DEVICE_UNITS if device < count else 0
            free = capacity - used.get(key, 0) - held.get(key, 0)
            cordoned = DEVICE_UNITS if device in fleet.cordoned_devices(row) else 0
            if int(fleet.device_free[key]) != free - withheld - cordoned:
                yield f"device {device} of {fleet.ids[row]}: free {fleet.device_free[key]}"
            # An open reservation may hold a device that victims have yet to vacate.
            vacating = held.get(key, 0) if _is_vacating(state, row) else 0
            if device < count and free + vacating < 0:
                yield f"device {device} of {fleet.ids[row]} is allocated beyond its {capacity} units"


def _check_card_watches(state: State) -> Iterator[str]:
    """Check that only watched GPUs are withheld, and that no allocation has their withheld units."""
    fleet = state.fleet
    for row, watch in work.counted(fleet.card_watches.items(), _ROW_COST):
        node = fleet.registered[row]
        devices = unpack_devices(watch.devices)
        if not (state.rules.withheld_cards and devices and watch.until_ms):
            yield f"{watch.node_id} has a card report without its rule, devices or expiry"
        elif node is None or node.node_id != watch.node_id or max(devices) >= len(node.devices):
            yield f"{watch.node_id} has a report of cards that it lacks"
        for card in watch.withheld:
            vacant = DEVICE_UNITS - fleet.device_used.item(row, card.device)
            if card.device not in devices or not 0 < card.units <= vacant:
                yield f"device {card.device} of {watch.node_id} is withheld, but unwatched or allocated"


def _is_vacating(state: State, node: int) -> bool:
    if state.reservations.maintenance_on(state.fleet.ids[node]):
        return True
    rows = state.allocations.supplier_index.rows(node) if state.reservations.by_id else ()
    return any(state.allocations.get(row, "preempt_ms") for row in rows)


def _charged_rows(state: State) -> Iterator[int]:
    yield from work.counted(state.charged_rows(state.allocations.live_rows()).tolist())


def _undrawn(state: State, reservation: Reservation) -> dict[int, int]:
    remaining = state.kinds.columns(tuple(reservation.remaining.items()))
    return remaining | undrawn_derived(state, reservation)


def _check_quotas(state: State) -> Iterator[str]:
    """Check that each quota's usage equals the total over its subtree."""
    quotas = state.quotas
    used: Sums = {}
    counts: dict[int, int] = {}
    for row in _charged_rows(state):
        for ancestor in quotas.chain(state.allocations.get(row, "quota")):
            counts[ancestor] = counts.get(ancestor, 0) + 1
            for kind, amount in charged_parts(state, row):
                used[ancestor, kind] = used.get((ancestor, kind), 0) + amount
    held: Sums = {}
    for reservation in state.reservations.by_id.values():
        for ancestor in quotas.chain(quotas.row(reservation.event.agent_type)):
            for kind, amount in _undrawn(state, reservation).items():
                held[ancestor, kind] = held.get((ancestor, kind), 0) + amount
    if quotas.implicit_count != sum(quotas.implicit):
        yield f"{quotas.implicit_count} implicit quotas are counted, but {sum(quotas.implicit)} exist"
    for row in work.counted(quotas.rows_in_order(), _ROW_COST):
        name = quotas.names[row]
        if quotas.chain(row) != (row, *quotas.chain(quotas.parents[row])):
            yield f"quota {name}: the cached ancestors are stale"
        if quotas.bounded_chain(row) != tuple(filter(quotas.is_bounded, quotas.chain(row))):
            yield f"quota {name}: the cached bounded ancestors are stale"
        if quotas.implicit[row] != (quotas.last_used_ms[row] <= state.now_ms):
            yield f"quota {name}: last used at {quotas.last_used_ms[row]}"
        if quotas.allocations[row] != counts.get(row, 0):
            yield f"quota {name}: allocation count {quotas.allocations[row]}, should be {counts.get(row, 0)}"
        for kind, kind_name in enumerate(state.kinds.names):
            if int(quotas.used[row, kind]) != used.get((row, kind), 0):
                yield f"quota {name} {kind_name}: used {quotas.used[row, kind]}"
            if int(quotas.held[row, kind]) != held.get((row, kind), 0):
                yield f"quota {name} {kind_name}: held {quotas.held[row, kind]}"


def _check_lending(state: State) -> Iterator[str]:
    """Recompute the lending arrays from the leaves up and compare them."""
    quotas = state.quotas
    lending = state.quotas.lending
    if not lending.active:
        return
    children_of: dict[int, list[int]] = {}
    for row in quotas.rows_in_order():
        children_of.setdefault(quotas.parents[row], []).append(row)
    deep_first = sorted(quotas.rows_in_order(), key=lambda row: -len(list(quotas.chain(row))))
    for kind, name in enumerate(state.kinds.names):
        child_quota: dict[int, int] = {}
        load: dict[int, int] = {}
        for row in work.counted(deep_first, _ROW_COST):
            parent = quotas.parents[row]
            limit = int(lending.lending[row, kind])
            quota = child_quota.pop(row, 0) + max(0, int(lending.nominal[row, kind]))
            private = max(0, quota - limit) if limit != NO_LIMIT else 0
            children = children_of.get(row, ())
            direct = quotas.charged(row, kind) - sum(
                quotas.charged(child, kind) for child in children
            )
            charged = load.pop(row, 0) + direct
            child_quota[parent] = child_quota.get(parent, 0) + quota - private
            load[parent] = load.get(parent, 0) + max(0, charged - private)
            actual = lending.quota[row, kind], lending.private[row, kind], lending.load[row, kind]
            if tuple(map(int, actual)) != (quota, private, charged):
                yield (
                    f"quota {quotas.names[row]} {name}: (quota, private, load) is {actual}, "
                    f"should be {(quota, private, charged)}"
                )


def _check_agent_usage(state: State) -> Iterator[str]:
    """Check per-agent usage against active allocations and open reservations."""
    if not state.quotas.agent_usage.active:
        return
    sums: dict[tuple[str, tuple[int, str], int], int] = {}
    get = state.allocations.get
    text = state.strings.text
    for row in _charged_rows(state):
        agent = text(get(row, "agent"))
        quota = (get(row, "quota"), text(get(row, "agent_type")))
        counted = (-1, 1), *charged_parts(state, row)
        for kind, amount in counted:
            sums[agent, quota, kind] = sums.get((agent, quota, kind), 0) + amount
    for reservation in state.reservations.by_id.values():
        quota = state.quotas.row(reservation.event.agent_type), reservation.event.agent_type
        for kind, amount in _undrawn(state, reservation).items():
            key = reservation.event.agent_id, quota, kind
            sums[key] = sums.get(key, 0) + amount
    actual = {
        (agent, row, kind): amount
        for agent, rows in state.quotas.agent_usage.by_agent.items()
        for row, usage in rows.items()
        for kind, amount in ((-1, usage.allocations), *usage.amounts.items())
    }
    if {k: v for k, v in actual.items() if v} != {k: v for k, v in sums.items() if v}:
        yield "per-agent usage does not match the allocations and open reservations"


def _check_budgets(state: State) -> Iterator[str]:
    """Check budget accounts, and that each budget victim uses an exhausted kind."""
    quotas = state.quotas
    budgets = state.budgets
    configured = {
        row: rules.budgets
        for row, rules in quotas.specs.items()
        if rules.budgets or rules.workflow_budgets
    }
    if {
        row: tuple(account.budget for account in accounts)
        for row, accounts in budgets.by_row.items()
    } != configured:
        yield "budget accounts do not match the configured budgets"
    for payer, tariffs in work.counted(state.meters.tariffs.items(), 20):
        if tariffs != spending.find_tariffs(state, payer):
            yield f"the cached budgets of {payer} are out of date"
    if state.meters.held not in (None, spending.count_holds(state)) or state.meters.expired:
        yield "the holds on budgets do not match the meters"
    if any(
        holder not in state.throttle.provider(name).holders for name, holder in state.meters.active
    ):
        yield "an active meter has no holder"
    windows = window_costs.collect(state, budgets.by_row)
    for row, accounts in budgets.by_row.items():
        costs = windows.get(row, ())
        reserved = sum(cost.load for cost in costs)
        loads = (
            spending.count_loads(state, row, reserved) if spending.has_tallies(state, row) else {}
        )
        for workflow, expected in loads.items():
            stored = [each.load for each in budgets.stored(row, workflow)]
            if stored != expected and any((*stored, *expected)):
                yield f"budgets of {quotas.names[row]} {workflow}: loads {stored}, should be {expected}"
        for account in accounts:
            name = f"budget {account.budget.key} of {quotas.names[row]}"
            recounted = replace(account, windows=None)
            if account.pays_for_windows:
                recounted.add_windows([rise for cost in costs for rise in cost.rises], +1)
            if recounted.windows != account.windows:
                yield f"{name}: the committed windows do not match the reservations"
            now_ms = state.now_ms
            used = sum(quotas.used.item(row, column) for column in budgets.columns_of(account))
            if account.column >= 0 and account.rate != used:
                yield f"{name}: rate {account.rate}, should be {used}"
            if account.spent_at(now_ms) < 0 or (account.ends_ms <= now_ms and not account.idle):
                yield f"{name}: spending is negative or the period ended without a renewal"
            if account.threshold_at(now_ms) and not account.idle:
                yield f"{name}: threshold {account.threshold_at(now_ms)}/1000 was reached but not reported"
    for (row, workflow), totals in commitments.count(state, budgets.by_row).items():
        for account, total in zip(budgets.stored(row, workflow), totals, strict=True):
            unused = Commitments(account.budget, account.calendar)
            if (account.commitments or unused) != (total or unused):
                yield f"budgets of {quotas.names[row]} {workflow}: commitments do not match the allocations"
    yield from _check_rises(state)
    for row in work.counted(state.allocations.rows.values(), _ROW_COST):
        allocation_id = state.allocations.get(row, "id")
        preemptor = state.allocations.get(row, "preemptor")
        if state.recovery.paused_index:
            continue  # Victims are spared when scheduling resumes.
        if is_budget_preemptor(preemptor) and not uses_exhausted(state, row, -1 - preemptor):
            yield f"allocation {allocation_id} is being preempted for a budget that is not exhausted"


def _check_rises(state: State) -> Iterator[str]:
    budgets = state.budgets
    expected = price_rises.collect(state, budgets.by_row)
    for row in budgets.by_row:
        for workflow, account in budgets.owned_accounts(row):
            if account.budget.kind != COST:
                continue
            recounted = replace(account, rises=None)
            recounted.add_rises(expected.get((row, workflow), ()), +1)
            if recounted.rises != account.rises:
                yield f"budgets of {state.quotas.names[row]} {workflow}: price rises do not match"
    for row, workflow in expected:
        if not budgets.stored(row, workflow):
            yield f"workflow {workflow} has price rises but no accounts"


def _check_delegations(state: State) -> Iterator[str]:
    """Check that balance, prepayments and child delegations fit the delegated amount."""
    table = state.delegations
    now_ms = state.now_ms
    expected_prepaid: dict[tuple[str, str], int] = {}
    for row in _charged_rows(state):
        token = get_budget_token(state, row)
        ends_ms = state.allocations.get(row, "ends_ms")
        if token not in table.by_token or not ends_ms:
            continue
        for column, amount, _ in state.allocations.parts(row):
            for kind in table.by_token[token].paying_kinds(state.kinds.names[column]):
                key = token, kind
                expected_prepaid[key] = expected_prepaid.get(key, 0) + amount * (ends_ms - now_ms)
    for delegation_id, delegation in table.by_id.items():
        for kind, amount in delegation.event.amounts:
            children = [
                other for other in table.by_id.values() if other.event.parent == delegation_id
            ]
            in_children = sum(other.unspent(kind, now_ms) for other in children)
            if (
                delegation.remaining[kind] < 0
                or delegation.unspent(kind, now_ms) + in_children > amount * 1000
            ):
                yield (
                    f"delegation {delegation_id}: invalid {kind} balance: {delegation.remaining[kind]} unit-ms left "
                    f"and {in_children} in children, of {amount} unit-seconds"
                )
            prepaid = delegation.weighted_ends.get(kind, 0) - delegation.rate.get(kind, 0) * now_ms
            if prepaid != expected_prepaid.get((delegation.event.digest, kind), 0):
                yield f"delegation {delegation_id}: prepaid {kind} ({prepaid}) does not match its allocations"


def _check_allocations(state: State) -> Iterator[str]:
    """Check each allocation's ID, fencing token, lease and references."""
    tokens: dict[int, int] = {}
    for allocation_id, row in work.counted(state.allocations.rows.items(), _ROW_COST):
        get = state.allocations.get
        if state.allocations.row(allocation_id) != row:
            yield f"allocation {allocation_id}: the ID index does not point to its row"
        token = get(row, "token")
        if token in tokens or not 0 < token <= state.token:
            yield f"allocation {allocation_id}: token {token} is duplicated or out of range"
        tokens[token] = allocation_id
        if not 0 < allocation_id < state.next_id:
            yield f"allocation {allocation_id}: not below the next id {state.next_id}"
        expires = get(row, "expires_ms")
        ends = get(row, "ends_ms")
        if expires and ends and expires > ends:
            yield f"allocation {allocation_id}: lease expires after the end time"
        quota = get(row, "quota")
        reservation = state.reservations.by_id.get(get(row, "reservation_id"))
        if get(row, "reservation_id") and reservation is None:
            yield f"allocation {allocation_id}: its reservation does not exist"
        agent_type = state.strings.text(get(row, "agent_type"))
        has_other_payer = reservation is not None or get(row, "preemptor") == FOR_CLOSED_WINDOW
        if not has_other_payer and state.quotas.names[quota] != agent_type:
            yield f"allocation {allocation_id}: charged to {state.quotas.names[quota]}"
        for _, amount, supplier in state.allocations.parts(row):
            if amount <= 0 or not state.fleet.ids[supplier]:
                yield f"allocation {allocation_id}: invalid part ({amount} from row {supplier})"
    if state.allocations.id_index.count != state.allocations.table.count():
        yield "the allocation table and its ID index differ in size"


def _check_queue(state: State) -> Iterator[str]:
    """Check that each pending request is in exactly one bucket, with correct sort keys."""
    bucket_counts: dict[int, int] = {}
    for key, bucket in work.counted(state.queue.buckets.by_key.items(), _ROW_COST):
        if not bucket.requests:
            yield "an empty queue bucket was not removed"
        for request_id in bucket.requests:
            bucket_counts[request_id] = bucket_counts.get(request_id, 0) + 1
            pending = state.queue.requests.get(request_id)
            if pending is None or state.queue.buckets.key_of(pending.queued) != key:
                yield f"request {request_id} is in the wrong bucket"
    for request_id, pending in work.counted(state.queue.requests.items(), _ROW_COST):
        if bucket_counts.get(request_id) != 1:
            yield f"request {request_id} is in {bucket_counts.get(request_id, 0)} buckets"
        if not 0 <= pending.started < pending.queued.count:
            yield f"request {request_id}: {pending.started} of {pending.queued.count} started"
        if pending.queued.gang and pending.started:
            yield f"gang {request_id} is partially started"
    for bucket in work.counted(state.queue.buckets.by_key.values(), _ROW_COST):
        first = state.queue.requests.get(bucket.head) if bucket.requests else None
        slot = bucket.slot
        if first is None:
            continue
        table = state.queue.buckets
        sort_keys = (table.candidate[slot], table.priority[slot], table.level[slot])
        if tuple(map(int, sort_keys)) != (bucket.head, first.queued.priority, first.level):
            yield f"the bucket of request {bucket.head} has stale sort keys {sort_keys}"
        if table.agent_type_name(int(table.agent_type[slot])) != first.queued.agent_type:
            yield f"the bucket of request {bucket.head} has the wrong agent type"


def _check_agent_turns(state: State) -> Iterator[str]:
    """Check the waiting agents' turns against their allocations, and the heads against the turns."""
    queue = state.queue
    if not (queue.turns.waiting or (queue.requests and agents.takes_turns(state))):
        return
    fresh = {
        name: WaitingAgent(name, 0, agent.served, kinds=agent.kinds, wants=agent.wants)
        for name, agent in work.counted(queue.turns.waiting.items(), 2)
    }
    agents.load_all_holdings(state, fresh)
    for name, agent in work.counted(queue.turns.waiting.items(), _ROW_COST):
        if (fresh[name].amounts, agents.compute_turn(state, fresh[name])) != (
            agent.amounts,
            agent.turn,
        ):
            yield f"agent {name} has a stale turn or stale holdings"
    for bucket in work.counted(queue.buckets.by_key.values(), _ROW_COST):
        requests = list(filter(None, map(queue.requests.get, work.counted(bucket.requests, 2))))
        ranks = [(agents.turn_of(state, each.queued), each.queued.request_id) for each in requests]
        if ranks and bucket.head != (bucket.oldest if requests[0].level else min(ranks)[1]):
            yield f"request {bucket.head} heads its bucket out of turn"


def _check_reservation_groups(state: State) -> Iterator[str]:
    """Check that a group's nodes are distinct, and that its idle timer runs only without draws."""
    reservations = state.reservations
    for group_id, group in reservations.groups.items():
        members = list(work.counted(group.by_id.values(), _ROW_COST))
        nodes = [each.event.node_id for each in members if each.event.node_id]
        if len(dict.fromkeys(nodes)) < len(nodes):
            yield f"reservation {group_id} uses a node twice"
        has_draws = any(each in state.allocations.by_reservation for each in group.by_id)
        is_timed = group.first.event.idle_ms and any(each.open for each in members)
        if is_timed and has_draws == (group_id in reservations.idle_since_ms):
            yield f"reservation {group_id}: must be idle exactly when it has no draws"


def _check_watched_workflows(state: State) -> Iterator[str]:
    requests = work.counted(state.queue.requests.values() if state.templates.watched else (), 1)
    pending = Counter((each.queued.workflow_id, each.queued.agent_type) for each in requests)
    for workflow_id, tenant, watched in work.counted(state.templates.all_watched()):
        waiting = sum(
            count
            for (name, agent_type), count in work.counted(pending.items(), 1)
            if name == workflow_id and in_tenant(state, tenant, agent_type)
        )
        counts = len(rows_with_label(state, ("workflow", workflow_id), tenant)), waiting
        if (watched.live, watched.pending) != counts:
            yield f"watched workflow {workflow_id} should have (live, pending) counts {counts}"


def _check_reservations(state: State) -> Iterator[str]:
    """Check that remaining + allocated = reserved for each open reservation."""
    for reservation_id, reservation in state.reservations.by_id.items():
        if all(reservation.event.suppliers) == (reservation_id in state.reservations.at_risk):
            yield f"reservation {reservation_id}: must be at risk exactly when it lacks a supplier"
        if not reservation.open or reservation.event.maintenance:
            continue
        allocated: dict[str, int] = {}
        for allocation_id in state.allocations.ids_in_reservation(reservation_id):
            if state.is_uncharged(state.allocations.row(allocation_id)):
                continue
            for column, amount, _ in state.allocations.parts(state.allocations.row(allocation_id)):
                name = state.kinds.names[column]
                allocated[name] = allocated.get(name, 0) + amount
        for kind, amount in reservation.event.demand:
            if reservation.remaining[kind] + allocated.get(kind, 0) != amount:
                yield f"reservation {reservation_id}: {kind} does not add up to {amount}"
            if reservation.remaining[kind] < 0:
                yield f"reservation {reservation_id}: more {kind} is allocated than reserved"


def _check_pools(state: State) -> Iterator[str]:
    """Check the pool of each moved or managed node."""
    fleet = state.fleet
    pools = state.pools
    managed = {node_id: node.pool for node_id, node in pools.managed.items()}
    for node_id, pool in work.counted((*pools.assigned.items(), *managed.items()), _ROW_COST):
        row = fleet.row(node_id)
        if row >= 0 and fleet.pool(row) != pool:
            yield f"{node_id} is in pool {fleet.pool(row)!r}, should be in {pool!r}"
        if (
            row >= 0
            and pools.is_retired(node_id)
            and (fleet.is_ready[row] or fleet.allocations[row])
        ):
            yield f"{node_id} is being removed from its pool, but accepts or runs work"


def _check_planned_starts(state: State) -> Iterator[str]:
    """Check that plans belong to pending requests, and that victims match claims."""
    for request_id, plan in state.planned_starts.by_id.items():
        if request_id not in state.queue.requests:
            yield f"request {request_id} has a planned start but is not pending"
        if plan.event.request_id != request_id:
            yield f"the planned start of request {request_id} names request {plan.event.request_id}"
    victims: dict[int, int] = {}
    for row in work.counted(state.allocations.rows.values(), _ROW_COST):
        preemptor = state.allocations.get(row, "preemptor")
        if preemptor and not state.allocations.get(row, "preempt_ms"):
            yield f"allocation {state.allocations.get(row, 'id')} has a preemptor but no deadline"
        if preemptor:
            victims[preemptor] = victims.get(preemptor, 0) + 1
            if preemptor < 0 or state.preempts_without_request(preemptor):
                continue
            claim = state.planned_starts.by_id.get(preemptor)
            if (claim is None or not claim.kind.is_claim) and not state.recovery.paused_index:
                yield f"allocation {state.allocations.get(row, 'id')}: preemptor {preemptor} has no claim"
    if {request_id: len(rows) for request_id, rows in state.allocations.victims.items()} != victims:
        yield "the victim index does not match the allocation table"


def _check_migrations(state: State) -> Iterator[str]:
    """Check that migration pairs link to each other, share an agent and have rising tokens."""
    get = state.allocations.get
    for allocation_id, row in work.counted(state.allocations.rows.items(), _ROW_COST):
        other = state.allocations.row(get(row, "replacement") or get(row, "replaces"))
        if get(row, "replaces") and (other < 0 or get(other, "replacement") != allocation_id):
            yield f"allocation {allocation_id} replaces {get(row, 'replaces')}, which does not link back"
        if not get(row, "replacement"):
            continue
        if other < 0 or get(other, "replaces") != allocation_id:
            yield f"allocation {allocation_id} migrates to {get(row, 'replacement')}, which does not link back"
        elif get(other, "token") <= get(row, "token") or get(other, "agent") != get(row, "agent"):
            yield f"allocation {allocation_id}: replacement {get(row, 'replacement')} has the wrong agent or token"


def _check_drains_and_load(state: State) -> Iterator[str]:
    """Check drain retries, load reports and the derived excess load."""
    fleet = state.fleet
    expected = Counter[tuple[int, int]]()
    for row, attempt in fleet.drains.items():
        if (
            fleet.ids[row] != attempt.node_id
            or fleet.states[row] != DRAINING
            or not attempt.retry_ms
        ):
            yield f"{attempt.node_id} has a drain retry but is not draining"
    for row, event in fleet.load_reports.by_row.items():
        if fleet.ids[row] != event.node_id or not fleet.is_node[row] or not event.until_ms:
            yield f"{event.node_id} has a load report but is not a node, or the report has no expiry"
        if not all(0 <= share <= FULL_UTILIZATION for _, share in event.shares):
            yield f"{event.node_id} reports utilization out of range: {event.shares}"
        for kind, amount in event.beyond:
            expected[row, state.kinds.column(kind)] = amount
    if np.flatnonzero(fleet.is_throttled).tolist() != sorted(fleet.throttled):
        yield f"the mask of throttled nodes should have rows {sorted(fleet.throttled)}"
    beyond = fleet.load_reports.excess(fleet.matrix.free.shape)
    actual = {(int(row), int(kind)): int(beyond[row, kind]) for row, kind in np.argwhere(beyond)}
    if actual != dict(expected) or sorted(fleet.load_reports.columns) != sorted(
        dict.fromkeys(kind for _, kind in expected)
    ):
        yield f"excess load is {actual}, should be {dict(expected)}"


def _check_deadlines(state: State) -> Iterator[str]:
    """Check that the first timer is the earliest deadline in the state."""
    times = [
        state.allocations.deadline_ms(row)
        for row in work.counted(state.allocations.rows.values(), _ROW_COST)
    ]
    times += [item.withdraw_ms for item in state.queue.requests.values()]
    heads = [bucket.head for bucket in work.counted(state.queue.buckets.by_key.values(), _ROW_COST)]
    pending = state.queue.requests
    times += [state.current_deadline(TimerType.AGE, subject_id) for subject_id in heads]
    times += [
        state.queue.search_due_ms(pending[subject_id])
        for subject_id in (*heads, *filter(state.has_firm_claim, state.planned_starts.claims))
        if subject_id in pending
    ]
    times += [item.event.end_ms for item in state.reservations.by_id.values()]
    times += [
        state.current_deadline(TimerType.RESERVATION_START, subject_id)
        for subject_id in state.reservations.by_id
    ]
    times += [item.check_ms for item in state.reservations.by_id.values()]
    times += map(state.reservations.idle_deadline_ms, state.reservations.idle_since_ms)
    times += [item.check_ms for item in state.templates.by_id.values()]
    times += [item.retry_ms for item in state.pools.evictions.values()]
    times += [state.current_deadline(TimerType.LOST_NODE, each) for each in state.fleet.ids]
    times += list(state.fleet.deadlines_ms)
    times += [attempt.retry_ms for attempt in state.fleet.drains.values()]
    times += [burst.until_ms or burst.full_ms for burst in state.quotas.bursts.values()]
    times += map(state.overrun_check_ms, state.quotas.overruns)
    times += map(state.quotas.adjustments.deadline_ms, state.quotas.adjustments.activations)
    times += [event.until_ms for event in state.fleet.load_reports.by_row.values()]
    times += [watch.until_ms for watch in state.fleet.card_watches.values()]
    times += [
        state.current_deadline(TimerType.DELEGATION, item) for item in state.delegations.by_id
    ]
    times += [state.current_deadline(TimerType.NODE_THROTTLE, each) for each in state.fleet.ids]
    earliest = min((at_ms for at_ms in times if at_ms), default=0)
    first = state.deadlines.first()
    if (first[0] if first else 0) != earliest:
        yield f"the first deadline is {first}, should be at {earliest}"


def _check_caches(state: State) -> Iterator[str]:
    """Check caches and counters against freshly computed values."""
    for row, cached in state.caches.timelines.items():
        for (at_ms, victims), actual in cached.items():
            fresh = project_row(state, row, at_ms, victims=victims)
            if any((item != other).any() for item, other in zip(actual, fresh, strict=True)):
                yield f"row {row}: cached free capacity at {at_ms} is stale"
    for request_id, pending in work.counted(state.queue.requests.items(), _ROW_COST):
        if request_id not in state.queue.buckets.at(pending.slot).requests:
            yield f"request {request_id} is not in the bucket at its slot"
        if pending.queued.deadline_ms > state.queue.buckets.at(pending.slot).latest_deadline_ms:
            yield f"request {request_id} waits beyond its bucket's latest deadline"
    timed = sum(
        state.allocations.get(row, "ends_ms") > 0
        for row in work.counted(state.allocations.rows.values(), _ROW_COST)
    )
    if state.allocations.timed_count != timed:
        yield f"timed allocation count {state.allocations.timed_count}, should be {timed}"
    requeued = sum(item.queued.behind > 0 for item in state.queue.requests.values())
    if state.queue.buckets.requeued_count != requeued:
        yield f"requeued request count {state.queue.buckets.requeued_count}, should be {requeued}"
