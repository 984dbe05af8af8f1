"""Rejections for reservations."""

from typing import Final

from raftalloc.core.model.rejections.codes import (
    PROTECTION_LIMIT,
    RESERVATION_AT_RISK,
    RESERVATION_EXHAUSTED,
    RESERVATION_IN_USE,
    RESERVATION_NOT_OPEN,
    UNKNOWN_RESERVATION,
    UNKNOWN_TRIGGER,
    WINDOW_PAST,
)
from raftalloc.core.model.rejections.spec import (
    RejectionSpec,
    Variant,
)

SPECS: Final = (
    RejectionSpec(
        code=UNKNOWN_RESERVATION,
        category="NOT_FOUND",
        meaning="The reservation does not exist or has ended.",
        message="reservation {subject} not found",
        remedy="check the ID; ended reservations appear only in the event history",
        variants=(
            Variant(
                "reservation",
                "no reservation named {subject} is available to this agent",
                "check its name and quota with `raftalloc reservation list`",
            ),
        ),
    ),
    RejectionSpec(
        code=RESERVATION_NOT_OPEN,
        category="FAILED_PRECONDITION",
        meaning="The allocation would run outside the reservation's time window.",
        message="reservation {subject} is not active",
        remedy="allocate once the reservation has opened, and before its end",
        variants=(
            Variant(
                "late",
                "reservation {subject} has not opened, because running work still uses its quota",
                "release that work or raise the quota",
            ),
            Variant(
                "extension_ms",
                "cannot extend the allocation past the end of reservation {subject}",
                "request a shorter extension",
            ),
            Variant(
                "preempt_ms",
                "cannot extend allocation {subject}: its reservation was cancelled or shortened",
                "submit a new request",
            ),
        ),
    ),
    RejectionSpec(
        code=RESERVATION_EXHAUSTED,
        category="RESOURCE_EXHAUSTED",
        meaning="The request exceeds the reservation's remaining capacity.",
        message="not enough {kind} in reservation {subject}: {asked} requested, {left} left",
        remedy="request less or release allocations that use the reservation",
        variants=(
            Variant(
                "resources",
                "reservation {subject} is too small: {asked} of {kind} requested on one node, {limit} reserved",
                "request less, or reserve more",
            ),
            Variant(
                "count",
                "the nodes of reservation {subject} can take {members_possible} members of the {members} requested",
                "request fewer or smaller members, or release allocations that use the reservation",
            ),
        ),
    ),
    RejectionSpec(
        code=RESERVATION_AT_RISK,
        category="FAILED_PRECONDITION",
        meaning="The reservation is open, but its capacity is not available at present.",
        message="reservation {id} is at risk: {subject} can no longer serve it, and it fits nowhere else",
        remedy="restore, free or add capacity; the reservation then recovers automatically",
        variants=(
            Variant(
                "resources",
                "the capacity of reservation {id} on {subject} is still used by preempted or migrating allocations",
                "try again after their grace period",
            ),
            Variant(
                "tentative",
                "tentative reservation {id} is still waiting for running work to end",
                "wait, end that work or add capacity",
            ),
            Variant(
                "pool",
                "reservation {id} is waiting for a node in elastic pool {subject}",
                "check that `raftalloc autoscale` is running",
            ),
        ),
    ),
    RejectionSpec(
        code=RESERVATION_IN_USE,
        category="FAILED_PRECONDITION",
        meaning="The change would end allocations that draw from the reservation's open window.",
        message="cannot change reservation {subject}: it is used by {allocations} allocations",
        remedy=(
            "change only its size and end, keeping what is drawn, or try again once they have ended"
        ),
    ),
    RejectionSpec(
        code=PROTECTION_LIMIT,
        category="FAILED_PRECONDITION",
        meaning="Together, a principal's reservations would amount to a standing one.",
        message="reservations by {subject} would cover more than {limit} of {period} consecutive days",
        remedy="shorten, postpone or cancel one, or bind a role with the permission non-preemptible",
    ),
    RejectionSpec(
        code=WINDOW_PAST,
        category="INVALID_ARGUMENT",
        meaning="The reservation's start time has already passed.",
        message="the reservation's start time is {late_ms} in the past",
        remedy="choose a start time in the future",
    ),
    RejectionSpec(
        code=UNKNOWN_TRIGGER,
        category="NOT_FOUND",
        meaning="No conditional reservation is waiting for this trigger.",
        message="no reservation is waiting for trigger {subject}",
        remedy="check the name with `raftalloc reservation list`; a reservation fires only once",
    ),
)
