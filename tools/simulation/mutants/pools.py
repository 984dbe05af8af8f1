"""Patches for the pool and reservation mutants in registry.py."""

from dataclasses import replace

import numpy as np

from raftalloc.core.decide.idempotency import lookup_outcome
from raftalloc.core.decide.pools.scaling import plan_scaling, scale_pool
from raftalloc.core.model.fleet.pools import ORDERED
from raftalloc.core.model.records import DONE, Outcome
from raftalloc.core.model.scheduling.reservation_templates import FireTrigger
from raftalloc.service.series import extension


def forget_triggers(state, envelope):
    stored = lookup_outcome(state, envelope)
    has_fired = isinstance(envelope.command, FireTrigger) and stored and stored.status == DONE
    return None if has_fired else stored


def skip_an_occurrence(state, template, now_ms, later_max):
    command = extension(state, template, now_ms, later_max)
    if command is None or not template.through_ms:
        return command
    return replace(command, starts=command.starts[1:])


def open_every_pool(fleet, admitted):
    return np.ones(len(fleet.is_node), np.bool_)


def ignore_open_orders(state, pool, size):
    return plan_scaling(state, pool, replace(size, ordered=0))


def repeat_open_orders(state, command):
    outcome = yield from scale_pool(state, command)
    orders = [each.order_id for each in state.pools.managed.values() if each.stage == ORDERED]
    return Outcome(DONE, orders[-1], 1) if orders else outcome
