"""Every field of a request survives a requeue and a migration, or is listed with the reason why it does not.

A request's fields are copied by hand, so one with a default is easy to lose. Follow `labels` through these
files, under `raftalloc/`. It is part of the request's `terms`, which the queue and a requeue copy as a whole.
Put placement fields there too.

    API: Add it to the request and to `Allocation`, and run `./scripts/protos`. See `allocator.proto`,
        `types.proto`.
    Input: Accept it. Send it only when used, because the previous release refuses unknown fields. See
        `client/model/requests.py` or `placement.py`, `manager/acquire_options.py`, `cli/request_options.py`.
    Validation: Check it, and state its limits. See `server/convert/requests.py` or `placement.py`.
    Records: Append it to `Allocate`, `Queued` and `Granted`, with a default, under the next rules version. See
        `core/model/commands.py`, `core/model/events/`, `core/model/required_rules.py`.
    Grant: Copy it from the command to both events. See `core/decide/allocations.py`, `build_grant` in
        `core/scheduler/grants.py`.
    State: Give it a column, and read snapshots that lack one. See `core/state/allocations/table.py`,
        `core/evolve/allocations.py`, `core/codec/`.
    Requeue: Copy it to a victim's new request. See `build_requeued_request` in `core/scheduler/requeue.py`.
    Migration: Copy it to the replacement. See `build_replacement_request` in
        `core/scheduler/capacity_waits/replacements.py`.
    Reads: Show it for pending, live and ended work. `ended_member_to_proto` rebuilds an ended member from the
        command. See `core/model/records.py`, `core/query/views.py` and `allocation_columns.py`,
        `server/convert/responses.py`.
    Batches: A batched reply omits the request's own fields, so the client fills them in. See
        `_serialize_request_fields` in `client/batching/columns.py`.
    Output: Add a property to both handles, and show it. See `client/handles/allocation.py`,
        `manager/sync_handles.py`, `cli/commands/requests/tables.py`, `web/static/`.
    History: Older events lack the field. `BatchDecoder.strings` decodes those as empty. See
        `analytics/rollups/`.
"""

from annotationlib import Format, get_annotations
from dataclasses import fields, replace
from functools import cache

import pytest

from raftalloc import Allocation, SyncAllocation
from raftalloc.core.model.commands import (
    CRITICAL,
    HIGH,
    LOWER_PRIORITY,
    SPREAD,
    Migrate,
    SetQueue,
)
from raftalloc.core.model.events import Granted, Queued
from raftalloc.core.model.scheduling.constraints import EXISTS, Constraint
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec
from tests.core.support.commands import allocate, node
from tests.core.support.harness import DAY, HOUR, MINUTE, Harness

REQUEST = allocate(
    "trainer",
    gpu=1_000,
    priority=HIGH,
    gpu_models=("a100",),
    constraints=(Constraint("zone", EXISTS, ()),),
    duration_ms=DAY,
    lease_ttl_ms=HOUR,
    wait_ms=DAY,
    policy=SPREAD,
    requeue=True,
    renews_wait=True,
    terms=PlacementSpec(labels=(("app", "vision"),)),
)
"""A request in which every field that should survive has another value than its default."""

NOT_REQUEUED = {
    "request_id": "it is a new request",
    "deadline_ms": "the wait starts again",
    "started": "no member of the new request has started",
    "again_of": "it names the victim",
    "behind": "it names the preemptor",
    "blocker": "it is found again",
    "needs_fleet": "it is found again",
    "renews_wait": "the holder does not know the new request, and so cannot renew it",
    "protected": "protected work is not preempted",
    "reservation_id": "a request cannot both name a reservation and requeue",
    "gang": "it depends on the members that were preempted",
    "tenant": "it follows from the quota and the principal",
}
NOT_MIGRATED = {
    "allocation_id": "it is a new allocation",
    "request_id": "it is a new allocation",
    "token": "it is a new allocation",
    "node_id": "it is placed again",
    "suppliers": "it is placed again",
    "devices": "it is placed again",
    "reservation_id": "it depends on the new place",
    "shared_draw": "it depends on the new place",
    "end_imposed": "it depends on the new place",
    "alternative": "the granted option becomes the only one",
    "expires_ms": "its first lease outlasts the migration",
    "waited_ms": "it never queues",
    "replaces": "it names the original",
}
HANDLE_PROPERTIES = {
    "allocation_id": "id",
    "demand": "allocated_resources",
    "token": "fencing_token",
    "expires_ms": "expires_at",
    "ends_ms": "ends_at",
}
"""The properties of a handle that have another name than their field."""
NOT_ON_HANDLES = {
    **dict.fromkeys(("principal", "lease_ttl_ms", "protected", "labels"), "the caller chose it"),
    **dict.fromkeys(("again", "wish", "shared_draw"), "only the scheduler reads it"),
    "reservation_id": "listings show it",
    "alternative": "`allocated_resources` shows it",
    "waited_ms": "the attribute `waited` covers all attempts",
    "replaces": "`wait_moved` returns it",
}


def gpu_node(name):
    return node(name, devices=("a100",), attributes=(("zone", "a"),))


@cache
def before_and_after_a_requeue():
    preemption = SetQueue(preemption=LOWER_PRIORITY, min_run_ms=0, grace_ms=MINUTE)
    harness = Harness(gpu_node("n1"), preemption)
    urgent = allocate("urgent", gpu=1_000, priority=CRITICAL, wait_ms=DAY)
    first = harness.submit(urgent).subject
    harness.submit(REQUEST)
    (before,) = harness.last_events(Queued)
    harness.release(first)
    harness.submit(urgent)
    harness.advance(MINUTE)
    (after,) = (each.queued for each in harness.state.queue.requests.values())
    return before, after


@cache
def before_and_after_a_migration():
    harness = Harness(gpu_node("n1"), gpu_node("n2"))
    harness.submit(replace(REQUEST, protected=True))
    (before,) = harness.last_events(Granted)
    harness.submit(Migrate(before.allocation_id, grace_ms=MINUTE))
    (after,) = harness.last_events(Granted)
    return before, after


def surviving_fields(event_type, exceptions):
    return [
        pytest.param(each, id=each.name)
        for each in fields(event_type)
        if each.name not in exceptions
    ]


def check_survives(field, before, after, function):
    value = getattr(before, field.name)
    remedy = f"copy it in {function}, or list it in this file with the reason"
    assert value != field.default, f"set {field.name} in REQUEST and {remedy}"
    assert getattr(after, field.name) == value, f"{field.name} is lost; {remedy}"


@pytest.mark.parametrize("field", surviving_fields(Queued, NOT_REQUEUED))
def test_field_survives_a_requeue(field):
    function = "build_requeued_request (core/scheduler/requeue.py)"
    check_survives(field, *before_and_after_a_requeue(), function)


@pytest.mark.parametrize("field", surviving_fields(Granted, NOT_MIGRATED))
def test_field_survives_a_migration(field):
    function = "build_replacement_request (core/scheduler/capacity_waits/replacements.py)"
    check_survives(field, *before_and_after_a_migration(), function)


@pytest.mark.parametrize("field", surviving_fields(Granted, NOT_ON_HANDLES))
def test_handle_shows_the_field(field):
    name = HANDLE_PROPERTIES.get(field.name, field.name)
    assert hasattr(Allocation, name), f"add Allocation.{name} (client/handles/allocation.py)"
    remedy = f"declare SyncAllocation.{name} (manager/sync_handles.py)"
    declared = get_annotations(SyncAllocation, format=Format.STRING)
    assert name in declared or hasattr(SyncAllocation, name), remedy
