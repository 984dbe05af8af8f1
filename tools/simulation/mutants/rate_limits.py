"""Patches for the rate limit mutants in registry.py."""

from dataclasses import replace

from raftalloc.core.evolve.allocations import apply_leader_change
from raftalloc.core.evolve.throttle import apply_throttle_event
from raftalloc.core.model.throttling.throttle_events import HoldExpired
from raftalloc.core.throttle.timers import fire


def refund_expired_hold(state, timer_type, subject):
    event = fire(state, timer_type, subject)
    return replace(event, charged=()) if isinstance(event, HoldExpired) else event


def forget_holds(state, event):
    apply_leader_change(state, event)
    for name, provider in list(state.throttle.providers.items()):
        for holder in list(provider.holders):
            apply_throttle_event(state, HoldExpired(name, holder))
