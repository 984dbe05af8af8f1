"""Plant exceptions in a timer and in admission. As a program, run a replica that has both."""

import sys

from raftalloc.core.decide.reservations import lifecycle as reservations
from raftalloc.core.fastpath.kernel import KERNEL
from raftalloc.core.scheduler import starting
from raftalloc.server.main import main

POISON = "poison"


def plant_faults(patch):
    """Fail when any reservation opens, and when agent POISON is admitted from the queue."""
    build_grant = starting.build_grant

    def fail_for_poison(state, queued, *arguments, **options):
        if queued.agent_id == POISON and queued.request_id in state.queue.requests:
            state.token += 1  # Leave the state half updated.
            raise ZeroDivisionError("planted in admission")
        return build_grant(state, queued, *arguments, **options)

    def fail_to_open(*_, **__):
        raise ZeroDivisionError("planted in a timer")

    patch(starting, "build_grant", fail_for_poison)
    patch(reservations, "ReservationOpened", fail_to_open)


if __name__ == "__main__":
    plant_faults(setattr)
    type(KERNEL).load = lambda _: False  # No call needs the fast path, which is slow to load.
    sys.exit(main())
