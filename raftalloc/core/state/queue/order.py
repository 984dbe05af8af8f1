"""The queue order. Admission, backfill, listings and estimates all derive theirs from `KEYS`.

Requests are ordered by class, then by `KEYS`, and last by arrival. Each policy leaves some out:

    fifo                      arrival
    priority                  class, subpriority, arrival
    fair_share                nominal, hierarchical DRF share, the agent's turn, arrival
    priority_with_fairshare   all of them (the default)
    fair_tree and priority_with_fair_tree use historical usage as the share.

A request's class starts at its priority, or at `CRITICAL` under `fair_share` and `fair_tree`. Ageing
lifts a starved request to `OVERDUE`, one above `CRITICAL`, where arrival alone counts. `fifo` starts
every request there. A requeued victim never goes before its pending preemptor.

To break ties by a field of the request, add a `ByField` to `KEYS`. Before a release, keep it
off under older rules, here and in the buckets, and give it bounds in `fastpath.order_bounds`.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Protocol

from raftalloc.core.model.events import Queued
from raftalloc.core.state.queue.agent_turns import HOLDINGS, LAST_SERVICE


class Requests[Ranks](Protocol):
    """The requests to order. Each method ranks them, lowest first, and may return None for a tie.

    `scheduler.order.rows` returns a column for many requests, and `scheduler.order.pairs` the
    difference between two.
    """

    def uses_priorities(self) -> bool: ...
    def field(self, key: ByField, /) -> Ranks | None: ...
    def nominal_ranks(self) -> Ranks | None: ...
    def share_ranks(self) -> Ranks | None: ...
    def turn_part(self, index: int, /) -> Ranks | None: ...


class Key(Protocol):
    """One criterion of the order."""

    def __call__[Ranks](self, requests: Requests[Ranks], /) -> Ranks | None: ...


@dataclass(frozen=True, slots=True, eq=False)
class ByField:
    """Serve the lowest value of a request's field first. Each value has queue buckets of its own.

    Attributes:
        is_priority: Whether the policies that ignore priorities ignore this key too.
    """

    read: Callable[[Queued], int]
    is_priority: bool = False

    def __call__[Ranks](self, requests: Requests[Ranks]) -> Ranks | None:
        if self.is_priority and not requests.uses_priorities():
            return None
        return requests.field(self)


by_subpriority: Final = ByField(lambda queued: -queued.terms.subpriority, is_priority=True)


def by_nominal[Ranks](requests: Requests[Ranks]) -> Ranks | None:
    """Serve requests within a nominal quota before those that borrow (`fairshare.nominal`)."""
    return requests.nominal_ranks()


def by_share[Ranks](requests: Requests[Ranks]) -> Ranks | None:
    """Serve the quota with the lowest weighted share first (`fairshare.drf`), and equals by `team_turns`."""
    return requests.share_ranks()


def by_agent_holdings[Ranks](requests: Requests[Ranks]) -> Ranks | None:
    """Serve the agent that holds least first (`fairshare.agents`)."""
    return requests.turn_part(HOLDINGS)


def by_last_service[Ranks](requests: Requests[Ranks]) -> Ranks | None:
    """Serve the agent whose last grant is oldest first."""
    return requests.turn_part(LAST_SERVICE)


KEYS: Final[tuple[Key, ...]] = (
    by_subpriority,
    by_nominal,
    by_share,
    by_agent_holdings,
    by_last_service,
)
"""The order within a class, the most significant key first."""
FIELD_KEYS: Final = tuple(key for key in KEYS if isinstance(key, ByField))


def field_values(queued: Queued) -> list[int]:
    """Return a request's value for each of `FIELD_KEYS`."""
    return [key.read(queued) for key in FIELD_KEYS]
