"""Bugs that `scripts/chaos --bugs` plants in the replicas, to show that each check can fail."""

import pkgutil
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping


@dataclass(frozen=True, slots=True)
class Bug:
    """`check` must report the bug. `patches` maps "owner:attribute" to a function that wraps the original."""

    check: str
    patches: Mapping[str, Callable[[Any], Any]]


def plant(names: Iterable[str]) -> None:
    """Patch this process."""
    for name in names:
        for target, wrap in BUGS[name].patches.items():
            owner, attribute = locate(target)
            setattr(owner, attribute, wrap(getattr(owner, attribute)))


def locate(target: str) -> tuple[object, str]:
    """Return the module or class that a patch changes, and the attribute's name."""
    owner, _, attribute = target.partition(":")
    return pkgutil.resolve_name(owner), attribute


def _acknowledge_without_releasing(release):
    from raftalloc.core.model.records import DONE, Outcome

    def patched(state, command, origin):
        if command.agent_id.startswith("gap_assessment"):
            return Outcome(DONE, command.allocation_id, 1)
        return (yield from release(state, command, origin))

    return patched


def _serve_reads_anywhere(can_serve):
    from raftalloc.server.rpc import Route

    return lambda self, rpc, call: rpc.route is Route.READ or can_serve(self, rpc, call)


def _skip_barrier(_barrier):
    async def patched(_self):
        return None

    return patched


def _drop_events(watch):
    async def patched(self, request, call):
        async for response in watch(self, request, call):
            if response.index % 10 == 0:
                del response.events[-1:]
            yield response

    return patched


def _refill_too_fast(carry_over):
    def patched(bucket, limit, now_ms):
        return carry_over(bucket, limit, now_ms + 9 * (now_ms - limit.updated_ms))

    return patched


def _break_on_opening(open_reservation):
    from raftalloc.core.decide.reservations.ending import end_reservation
    from raftalloc.core.model.events import BROKEN

    def patched(state, reservation):
        yield from open_reservation(state, reservation)
        if reservation.event.idle_ms and reservation.event.end_ms:
            yield from end_reservation(state, reservation, BROKEN)

    return patched


def _open_every_pool(_access_mask):
    import numpy as np

    return lambda fleet, _admitted: np.ones(len(fleet.is_node), np.bool_)


def _fold_late(add):
    return lambda self, block: add(self, replace(block, at_ms=block.at_ms // 10 * 10 + 10))


def _stamp_with_wall_clock(stamp):
    return lambda self, applied_ms: max(stamp(self, applied_ms), self._clock.wall_ms())


def _ignore_tokens(_authenticate):
    return lambda *_arguments: False


BUGS: Final = {
    "no-sync": Bug("lost", {"os:fdatasync": lambda _sync: lambda _descriptor: None}),
    "release-forgotten": Bug(
        "lost", {"raftalloc.core.decide.allocations:release": _acknowledge_without_releasing}
    ),
    "local-reads": Bug(
        "stale_read",
        {
            "raftalloc.server.transport.dispatch.Dispatcher:_can_serve_locally": _serve_reads_anywhere,
            "raftalloc.server.leadership.Leadership:read_barrier": _skip_barrier,
        },
    ),
    "events-dropped": Bug(
        "watch",
        {
            "raftalloc.server.servicers.events.EventsServicer:Watch": _drop_events,
            "raftalloc.server.servicers.events.EventsServicer:WatchMany": _drop_events,
        },
    ),
    "fast-refill": Bug(
        "over_rate_limit", {"raftalloc.core.throttle.buckets:_carry_over": _refill_too_fast}
    ),
    "reservation-broken": Bug(
        "guarantee", {"raftalloc.core.settle:open_reservation": _break_on_opening}
    ),
    "pools-open": Bug(
        "isolation", {"raftalloc.core.state.fleet.inventory.Fleet:access_mask": _open_every_pool}
    ),
    "rollups-late": Bug("rollups", {"raftalloc.analytics.rollups.fold.Fold:add": _fold_late}),
    "wall-clock": Bug(
        "time", {"raftalloc.service.fsm.clock.ClusterClock:stamp": _stamp_with_wall_clock}
    ),
    "tokens-ignored": Bug(
        "access", {"raftalloc.server.auth.authorizer.Authorizer:_authenticate": _ignore_tokens}
    ),
}
