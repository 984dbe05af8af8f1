"""Client-side objects that manage allocations and reservations over their lifetime.

Start with `allocation`. `acquire` waits for a grant, `keepalive` renews its lease, and `tracking`
follows migration and preemption.

The life of a lease
-------------------

Each member of a handle is in one state. `states` has the table of transitions and does no I/O.
`tracking` turns replies, notices and timers into its events, and takes its actions.

    Held: `keepalive` renews the lease three times in each period, and `monitor` follows its notices. It ends
        with a migration, a loss or a release.
    Moving: The handle shows the replacement, and both leases are renewed. It ends with `finish_move`, or the
        end of either allocation.
    Lost: The cluster has ended the allocation, and there is no replacement. It ends with a release.
    Releasing: Renewal has stopped. A release that fails continues in `rollback`. It ends with the cluster's
        answer.
    Released: Nothing more is sent.

A renewal confirms the grant for one lease period from the time at which it was sent. After that, or if the
cluster is silent at a known end (`known_end`), the handle has a *doubt*. A doubt sets `lost` but changes no
state, because a later renewal may remove it.

`reactions` decides what a loss does to a block. It spares a block whose own task awaits `wait_lost`. If a task
that the block will collect awaits it, `wakeups` observes for five turns of the event loop whether that task's
return wakes the block. `lifespan` recognizes a block that waits in the `receive` of an ASGI lifespan.

Resumed and released handles
----------------------------

The age of a lease from `allocations_of` is estimated from the wall clock (`late_grants`). A caller that shows
that it is the holder renews at once, so its lease does not depend on that estimate. A manager's handles of one
lease share its renewal, which stops when the last of them is a dropped listing (`manager/dropped_handles`).

The cluster reports every release as `RELEASED`, whoever sent it. The clients of one manager therefore record
the releases that they send (`stubs/own_releases`), and a handle logs any other as a loss.
"""
