"""Keep the quotas' usage of derived kinds, such as `gpu:a100` and `disk.*`, equal to what is held."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column
from raftalloc.core.evolve import invalidation
from raftalloc.core.quota.model_usage import allocation_derived, undrawn_derived
from raftalloc.core.state.reservations.table import Reservation
from raftalloc.core.state.root import State


def charge_derived(state: State, row: int, sign: int) -> None:
    """Charge (+1) or refund (-1) an allocation's derived amounts to its quota and agent."""
    get = state.allocations.get
    text = state.strings.text
    amounts = {column: sign * amount for column, amount in allocation_derived(state, row).items()}
    for column, amount in amounts.items():
        state.quotas.change(get(row, "quota"), column, used=amount)
    if amounts and state.quotas.agent_usage.active:
        agent = text(get(row, "agent")), text(get(row, "agent_type"))
        state.quotas.agent_usage.change(*agent, get(row, "quota"), amounts)


def hold_derived(state: State, reservation: Reservation, sign: int) -> None:
    """Charge (+1) or refund (-1) a reservation's undrawn derived amounts to its quota and agent."""
    event = reservation.event
    quota = state.quotas.row(event.agent_type)
    amounts = {
        column: sign * amount for column, amount in undrawn_derived(state, reservation).items()
    }
    for column, amount in amounts.items():
        state.quotas.change(quota, column, held=amount)
    if amounts and state.quotas.agent_usage.active:
        state.quotas.agent_usage.change(event.agent_id, event.agent_type, quota, amounts)


@contextmanager
def recharging_derived(
    state: State, rows: Column, reservations: Sequence[Reservation]
) -> Iterator[None]:
    """Recount allocation rows and reservations, which the block puts under other derived kinds."""
    charged = state.charged_rows(rows).tolist()

    def charge(sign: int) -> None:
        for row in work.counted(charged, 30):
            charge_derived(state, row, sign)
        for reservation in work.counted(reservations, 30):
            hold_derived(state, reservation, sign)

    charge(-1)
    yield
    charge(+1)
    for reservation in work.counted(reservations, 30):
        state.reservations.update_bookings(reservation)
    state.quotas.needs_overrun_check = True
    invalidation.wake_all(state)
