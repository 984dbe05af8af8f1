"""Let work that drew from a shared reservation without naming it outlive that reservation.

When the reservation ends, each such draw is *detached*: it keeps its place as an ordinary allocation, and
is charged to its own quota. `preemption.imposed_ends` then checks it against later reservations.

A draw that its own quota cannot take is preempted instead. It gets its notice one grace period before the
window closes. If the quota fills up after that, there is no time for a grace period, because a limit is
never exceeded. `early_close` handles a cancellation.

Only draws that were granted with the rule `revocable_ends` are marked as shared.
"""

from collections import Counter
from collections.abc import Generator, Iterator, Sequence
from functools import partial

import numpy as np

from raftalloc.core import work
from raftalloc.core.decide.allocations import build_ended_event
from raftalloc.core.model.events import PREEMPTED, Detached, Event
from raftalloc.core.preemption.eligibility import Gang, Gangs, column, in_victim_order
from raftalloc.core.preemption.headroom import ALLOCATION_COUNT
from raftalloc.core.preemption.notices import build_preempting_event, build_spared_event
from raftalloc.core.quota import checks, window_costs
from raftalloc.core.quota.claims import claimed_quota
from raftalloc.core.quota.commitments import allocation_term
from raftalloc.core.quota.model_usage import charged_parts
from raftalloc.core.quota.request_costs import Candidates
from raftalloc.core.quota.spending import allocation_workflow, prepaid_columns, supplier_price_class
from raftalloc.core.quota.window_checks import find_shortfall
from raftalloc.core.scheduler.grants import check_agent_type, ensure_quota
from raftalloc.core.scheduler.requeue import build_requeued_request
from raftalloc.core.state.quotas.lending import Headroom
from raftalloc.core.state.quotas.rises import Rise
from raftalloc.core.state.quotas.tenancy import Agent, agent_of, allocation_tenant
from raftalloc.core.state.reservations.table import Reservation
from raftalloc.core.state.root import State


def shared_rows(state: State, reservations: Sequence[Reservation]) -> list[int]:
    """Return the allocation rows that draw from some reservations without having named them."""
    allocations = state.allocations
    return [
        row
        for reservation in reservations
        if reservation.event.shared_with
        for row in work.counted(
            allocations.by_reservation.get(reservation.event.reservation_id, ()), 2
        )
        if allocations.get(row, "shared_draw")
    ]


def give_notice(state: State, reservation: Reservation) -> Iterator[Event]:
    """Notify the draws that cannot continue, if the window closes within a grace period.

    The first reservation of a group does this for all.
    """
    get = state.allocations.get
    end_ms = reservation.until_ms
    group = state.reservations.groups[reservation.group_id]
    if not (state.grace_start_ms(end_ms) <= state.now_ms and reservation is group.first):
        return
    rows = shared_rows(state, list(group.by_id.values()))
    outliving = [row for row in rows if get(row, "end_imposed") and get(row, "ends_ms") == end_ms]
    for row in _select_refused(state, outliving, end_ms):
        if not get(row, "preempt_ms"):
            yield build_preempting_event(state, row, get(row, "reservation_id"), end_ms)


def detach_continuing(
    state: State, reservations: Sequence[Reservation]
) -> Generator[Event, None, list[int]]:
    """Detach the shared draws that their own quotas can take, and return the rows of the others."""
    get = state.allocations.get
    # One whose own duration is over ends with the reservation.
    rows = [
        row
        for row in shared_rows(state, reservations)
        if get(row, "end_imposed") or not 0 < get(row, "ends_ms") <= state.now_ms
    ]
    refused = _select_refused(state, rows, state.now_ms)
    for row in _by_id(state, [row for row in rows if row not in refused]):
        if get(row, "preemptor") == get(row, "reservation_id"):
            yield build_spared_event(state, get(row, "id"))
        yield from ensure_quota(state, state.strings.text(get(row, "agent_type")))
        yield build_detached_event(state, row)
    return list(refused)


def detach_all(state: State, reservations: Sequence[Reservation]) -> Iterator[Event]:
    """Detach or preempt the shared draws of reservations that are about to end."""
    get = state.allocations.get
    refused = yield from detach_continuing(state, reservations)
    # A gang is requeued as a whole only if all its members have a notice when the first ends.
    for row in refused:
        if not 0 < get(row, "preempt_ms") <= state.now_ms:
            yield build_preempting_event(state, row, get(row, "reservation_id"), state.now_ms)
    for row in refused:
        requeued = build_requeued_request(state, row)
        yield build_ended_event(state, row, PREEMPTED)
        if requeued is not None:
            yield requeued


def build_detached_event(state: State, row: int) -> Detached:
    ended = build_ended_event(state, row, reason="")
    reservation_id = state.allocations.get(row, "reservation_id")
    return Detached(
        ended.allocation_id, reservation_id, ended.agent_id, ended.workflow_id, ended.node_id
    )


def _by_id(state: State, rows: list[int]) -> list[int]:
    return sorted(rows, key=lambda row: state.allocations.get(row, "id"))


def _select_refused(state: State, rows: list[int], at_ms: int) -> dict[int, None]:
    """Return the draws that their own quotas cannot take at `at_ms`, in order of ID.

    Quota goes to the highest priority first, then the oldest. A gang needs it for its minimum size.
    """
    if not rows:
        return {}
    get = state.allocations.get
    gangs = Gangs(state, column(state, "id") > 0)
    units: dict[Gang | int, list[int]] = {}
    for row in work.counted(in_victim_order(state, np.array(rows))[::-1].tolist(), 3):
        if not get(row, "replaces"):
            units.setdefault(gangs.of(row) or row, []).append(row)
    quota = _OwnQuotas(state, at_ms)
    refused: dict[int, None] = {}
    for unit, members in units.items():
        taken = [row for row in members if quota.try_take(row)]
        lost = len(members) - len(taken)
        if lost and isinstance(unit, Gang) and len(unit.rows) - lost < unit.minimum:
            for row in taken:
                quota.take(row, -1)
            taken = []
        kept = dict.fromkeys(taken)
        refused |= dict.fromkeys(row for row in members if row not in kept)
    replacements = [row for row in rows if state.allocations.row(get(row, "replaces")) in refused]
    return dict.fromkeys(_by_id(state, [*refused, *replacements]))


class _OwnQuotas:
    """The charges that detached draws would add to their own quotas from `at_ms` on.

    Only the quotas that are not above the reservation's count. The others bear the charge already, but
    their cost budgets have paid only until the end of the window.
    """

    def __init__(self, state: State, at_ms: int) -> None:
        self._state = state
        self._at_ms = at_ms
        self._taken: Counter[tuple[int, int, Agent | None]] = Counter()
        self._later_costs: dict[int, dict[int, list[Rise]]] = {}  # By quota row and allocation row.

    def try_take(self, row: int) -> bool:
        """Add a draw's charge if every rule allows it, and return whether it did."""
        state = self._state
        work.spend(50)
        charge = self._charge(row)
        chain = list(state.quotas.chain(state.quotas.charged_row(charge.agent_type)))
        added = self._added_quotas(row)

        def set_aside(quota: int, kind: int, agent: Agent | None) -> int:
            booked = checks.booked_during(state, charge, self._at_ms, quota, kind, agent)
            claimed = claimed_quota(state, quota, kind, 0, agent)
            return booked + claimed + self._taken[quota, kind, agent]

        def bounds(kind: int) -> Iterator[Headroom]:
            return state.quotas.lending.bounds(
                chain, kind, partial(set_aside, kind=kind, agent=None)
            )

        rules = checks.rule_headroom(state, charge, chain, set_aside, bounds)
        shortfalls = [rule for rule in rules if rule.free < rule.requested]
        shortfalls += checks.check_budgets(state, charge, chain)
        if any(rule.row in added for rule in shortfalls):
            return False
        if added and check_agent_type(state, charge.agent_type):
            return False
        if rises := self._later_cost(row):
            for quota in (each for each in chain if each not in added):
                taken = (
                    rise for each in self._later_costs.get(quota, {}).values() for rise in each
                )
                if find_shortfall(state, [quota], [*taken, *rises]):
                    return False
        self.take(row, +1)
        return True

    def take(self, row: int, sign: int) -> None:
        charge = self._charge(row)
        for quota in self._added_quotas(row):
            for kind, amount in (*charge.parts, (ALLOCATION_COUNT, 1)):
                self._taken[quota, kind, None] += sign * amount
                self._taken[quota, kind, agent_of(self._state, charge)] += sign * amount
        quotas = self._state.quotas
        if rises := self._later_cost(row):
            for quota in quotas.chain(quotas.charged_row(charge.agent_type)):
                self._later_costs.setdefault(quota, {})[row] = rises if sign > 0 else []

    def _later_cost(self, row: int) -> list[Rise]:
        """Return what the reserved kinds of a draw with a duration will cost after their window."""
        state = self._state
        booking = state.reservations.by_id[state.allocations.get(row, "reservation_id")].event
        if not window_costs.is_paying(state, booking.agent_type):
            return []
        prepaid = prepaid_columns(state, row)
        parts = [
            (state.kinds.names[kind], supplier_price_class(state, supplier), amount)
            for kind, amount, supplier in state.allocations.parts(row)
            if kind in prepaid
        ]
        until_ms = allocation_term(state, row).own_end_ms
        return window_costs.rises_of(state, [parts], max(booking.end_ms, state.now_ms), until_ms)

    def _added_quotas(self, row: int) -> list[int]:
        state = self._state
        quotas = state.quotas
        own = quotas.charged_row(state.strings.text(state.allocations.get(row, "agent_type")))
        payer = state.allocations.get(row, "quota")
        return [quota for quota in quotas.chain(own) if not quotas.in_subtree(payer, quota)]

    def _charge(self, row: int) -> checks.Charge:
        state = self._state
        get = state.allocations.get
        ends_ms = get(row, "ends_ms")
        return checks.Charge(
            state.strings.text(get(row, "agent_type")),
            state.strings.text(get(row, "agent")),
            tuple(charged_parts(state, row)),
            members=1,
            until_ms=max(ends_ms, self._at_ms + 1) if ends_ms else 0,
            priority=get(row, "priority"),
            is_end_imposed=bool(get(row, "end_imposed")),
            workflow_id=allocation_workflow(state, row),
            tenant=allocation_tenant(state, row),
            candidates=Candidates(node=get(row, "node")),
        )
