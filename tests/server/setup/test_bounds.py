"""Every setting that the API accepts loads again from an export, also at its bounds.

The bounds are not listed here. Each field of a valid example is varied, and the API's own converter
says which values it takes, so a new setting or a wider bound is covered without an edit.
"""

from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass

import pytest
from google.protobuf.message import Message

from raftalloc import ConfigError, InvalidRequest, Rejected, SyncResourceManager
from raftalloc.api.v1 import (
    access_pb2,
    analytics_pb2,
    fleet_pb2,
    pools_pb2,
    queue_pb2,
    quotas_pb2,
    reservations_pb2,
    throttle_pb2,
)
from raftalloc.client.model.queue import choice_number
from raftalloc.core.model import commands
from raftalloc.core.model.quotas.quota_spec import ANY_VERSION
from raftalloc.core.state.queue.planned_starts import PLANNED_STARTS_MAX
from raftalloc.server.convert import requests, reservations
from raftalloc.server.convert.costs import parse_price_list, to_set_prices
from raftalloc.server.convert.write_rpcs import WRITE_RPCS
from raftalloc.values import settings
from tests.marks import heavy_after_first
from tests.server.setup.support import apply_text, read_through_api

DAY_MS = 86_400_000
YEAR_2090_MS = 3_786_912_000_000
NOT_SETTINGS = {"idempotency", "version", "digest", "deleted", "merge", "built_in", "strict"}
NOT_SETTINGS |= {"implicit_quota"}  # It skips a check, and is not stored.
NOT_SETTINGS |= {"is_date_implied"}  # A file gives each price its date.
NOT_SETTINGS |= {"is_ended", "earlier_zones"}  # Edits add this history. test_price.py exports it.
NOT_SETTINGS |= {"id"}  # The cluster assigns it.
CONVERTERS = {
    analytics_pb2.SetPricesRequest: lambda request: to_set_prices(parse_price_list(request.prices)),
    fleet_pb2.RegisterNodeRequest: requests.parse_register_node,
    reservations_pb2.ReserveRequest: reservations.parse_reserve,
} | {request_type: rpc.to_command for request_type, rpc in WRITE_RPCS.items()}


@dataclass(frozen=True)
class Example:
    """A valid request, the stub method that sends it, and the fields that identify its object."""

    request: Message
    method: Callable
    fixed: tuple[str, ...] = ()


def queue(**fields):
    return Example(queue_pb2.SetQueueRequest(**fields), lambda client: client.queue.set_queue)


def quota(name="team", **fields):
    request = quotas_pb2.ApplyQuotasRequest(nodes=[{"name": name, **fields}])
    return Example(request, lambda client: client.quotas.apply_quotas, ("parent",))


def budget(**fields):
    return quota(allowance={"budgets": [{"amount_unit_s": 3_600_000, "period": 1, **fields}]})


def adjustment(measure, condition_kind="", **fields):
    condition = {"measure": measure, "amount": 500, "below": True, "kind": condition_kind}
    rule = {"name": "busy", "conditions": [condition], "by": 1000, **fields}
    allowance = {"nominal": {"cpu": 1}, "borrowing_limits": {"cpu": 1}, "adjustments": [rule]}
    return quota(limits={"cpu": 1000}, allowance=allowance)


def rate_limit(**fields):
    request = throttle_pb2.SetLimitRequest(limit={"name": "api", **fields})
    return Example(request, lambda client: client.throttle.set_limit, ("quota",))


def node(**fields):
    request = fleet_pb2.RegisterNodeRequest(node_id="box", static=True, **fields)
    return Example(request, lambda client: client.fleet.register_node, ("static", "provider"))


def reservation(**fields):
    defaults = {"name": "nightly", "workflow_id": "w", "agent_type": "default"}
    request = reservations_pb2.ReserveRequest(**defaults | {"resources": {"cpu": 1000}} | fields)
    return Example(request, lambda client: client.reservations.reserve, ("agent_type", "pool"))


CPU = {"cpu": 1000}
RATE = {"dimension": "requests", "amount": 60_000, "period_ms": 60_000}
EXAMPLES = {
    "queue": queue(
        order=1, backfill=1, preemption=1, reclaim=1, ageing_ms=1, backfill_depth=1, grace_ms=1,
        min_run_ms=1, preemptions_per_hour=1, past_weight=500, cpu_threshold=1, memory_threshold=1,
        lost_timeout_ms=1, half_life_ms=DAY_MS,
    ),
    "queue reset": queue(reset=2),
    "quota": quota(
        parent="default", weight=2000, limits={"cpu": 1, "memory": 1, "api_quota": 1},
        allowance={
            "nominal": CPU, "borrowing_limits": CPU, "lending_limits": CPU, "agent_limits": CPU,
            "allocations_max": 1, "agent_allocations_max": 1, "soft": True, "grace_ms": 1, "burst": 1500,
            "burst_ms": 1, "burst_priority": 3, "nested_agent_limits": True,
        },
    ),
    "durations": quota(allowance={"default_duration_ms": 1, "max_duration_ms": DAY_MS}),
    "GPU idle timeout": quota(allowance={"gpu_idle_timeout_ms": DAY_MS}),
    "models": quota(allowance={"models": ["*", "1.5", "true"]}),
    "nominal from parent": quota(allowance={"nominal_from_parent": True}),
    "default quota": quota("default", allowance={"refuse_unknown": True}),
    "rolling budget": budget(
        kind="gpu", period="PERIOD_ROLLING", length_ms=DAY_MS, at_zero=1, warnings=[500]
    ),
    **{
        f"{kind} budget": budget(kind=kind)
        for kind in ("memory", "api_quota", "query_capacity", "cost", "tokens")
    },
    "workflow budget": quota(
        allowance={
            "workflow_budgets": [{"kind": "cost", "amount_unit_s": 10**9, "period": "PERIOD_LIFETIME"}]
        }
    ),
    "absolute adjustment": adjustment(
        "MEASURE_WAITS", target="TARGET_LIMIT", kind="cpu", bounds=CPU, lasts_ms=DAY_MS, cooldown_ms=DAY_MS,
        expires_ms=YEAR_2090_MS,
    ),
    "relative adjustment": adjustment("MEASURE_FLEET", "cpu", target="TARGET_LIMIT", share=True),
    "weight adjustment": adjustment("MEASURE_WAITING", target="TARGET_WEIGHT", bounds={"weight": 1}),
    "pool": Example(
        pools_pb2.SetPoolRequest(
            version=ANY_VERSION,
            spec={
                "name": "burst", "policy": 1, "dedicated_to": ["default"],
                "elastic": {
                    "capacity": CPU, "devices": ["T4"], "attributes": {"zone": "a"}, "min_nodes": 1,
                    "max_nodes": 10_000, "cooldown_ms": 1, "startup_timeout_ms": 1, "preference": 1,
                    "consolidate": True,
                },
            },
        ),
        lambda client: client.pools.set_pool,
    ),
    "rate limit": rate_limit(
        rates=[RATE | {"burst": 1}], concurrency=1,
        breaker={"failure_percent": 1, "minimum_calls": 1, "window_ms": 100, "open_ms": 100, "probes": 1},
        adaptive={"min_percent": 1, "decrease_percent": 1, "increase_percent": 1, "interval_ms": 100},
    ),
    "disabled policies": rate_limit(concurrency=1, breaker={"disabled": True}, adaptive={"disabled": True}),
    "quota rate limit": rate_limit(quota="default", own_account=True, concurrency=1),
    "rate limit for each agent": rate_limit(quota="default", each_agent=True, nested=True, concurrency=1),
    "agent rate limit": rate_limit(agent_id="a", rates=[RATE], fallback_percent=50, fallback_clients=1),
    "prices": Example(
        analytics_pb2.SetPricesRequest(
            prices={
                "currency": "USD", "timezone": "Asia/Kolkata",
                "rates": [{
                    "kind": "gpu", "node_class": "T4", "micros_per_hour": 1, "picos_per_hour": 1,
                    "effective_ms": 1,
                }],
                "token_rates": [{
                    "provider": "api", "model": "m", "dimension": "tokens", "micros_per_million": 1,
                    "effective_ms": 1, "source": "openai:gpt-4o",
                }],
            }
        ),
        lambda client: client.analytics.set_prices,
    ),
    "node": node(
        capacity={"cpu": 1, "memory": 1}, devices=["T4"], attributes={"zone": "a"}, taints={"a": "b"},
        soft_taints={"c": "d"},
    ),
    "provider": node(provider=True, capacity={"api_quota": 1}),
    "reservation": reservation(
        start_ms=YEAR_2090_MS, duration_ms=DAY_MS, tentative=True, agent_id="a", priority=1, nodes=1,
        shared_with=["default"], idle_timeout_ms=DAY_MS,
    ),
    "recurring reservation": reservation(
        cron="0 2 1 1 *", timezone="Europe/Berlin", start_ms=YEAR_2090_MS, duration_ms=DAY_MS,
        owner="tina", limited_protection=True,
    ),
    "earliest reservation": reservation(earliest=True, start_ms=YEAR_2090_MS, duration_ms=DAY_MS),
    "standing reservation": reservation(standing=True, all_nodes=True, pool="main"),
    "conditional reservation": reservation(
        on_trigger="go", duration_ms=DAY_MS, expires_after_ms=DAY_MS, resources={"gpu": 1000},
        gpu_models=["T4"], constraints=[{"key": "rack", "operator": 1, "values": ["1"]}],
    ),
    "reservation at workflow start": reservation(on_workflow_start="w", duration_ms=DAY_MS),
    "reservation at workflow end": reservation(on_workflow_end="w", duration_ms=DAY_MS),
    "role": Example(
        access_pb2.SetRoleRequest(role={"name": "drainer", "permissions": ["view"]}),
        lambda client: client.access.set_role,
    ),
    "binding": Example(
        access_pb2.BindRequest(
            binding={"principal": "ci", "role": "agent", "quota": "default", "pool": "main", "max_priority": 1}
        ),
        lambda client: client.access.bind,
    ),
    "default role": Example(
        access_pb2.SetDefaultRoleRequest(role="viewer"), lambda client: client.access.set_default_role
    ),
    "principal limits": Example(
        access_pb2.SetPrincipalLimitsRequest(
            limits={"principal": "ci", "sessions": 1, "keys": 1, "pending": 1, "watchers": 1, "calls_per_second": 1}
        ),
        lambda client: client.access.set_principal_limits,
    ),
}  # fmt: skip

LONGEST_KINDS = {
    kind.ljust(32, "x"): 1
    for kind in ("cpu", "gpu", "memory", "api_quota", "query_capacity", "cost", "tokens")
}
FLEET = f"""
nodes:
  large: {{cpu: 1125899906842.624, gpu: 1, gpu_model: T4, attributes: {{pool: main, rack: 1}}}}
providers:
  custom: {LONGEST_KINDS}
"""
"""Enough for the largest reservation. A kind's name at its longest is that of a custom kind."""


def is_map(field):
    return field.message_type is not None and field.message_type.GetOptions().map_entry


def set_fields(message, path=()):
    """Yield the descriptor and path of each scalar that is set. A path holds names, indexes and keys."""
    for field, value in message.ListFields():
        if field.name in NOT_SETTINGS:
            continue
        if is_map(field):
            items = [((*path, field.name, key), value[key]) for key in sorted(value)]
        elif field.is_repeated:
            items = [((*path, field.name, index), item) for index, item in enumerate(value)]
        else:
            items = [((*path, field.name), value)]
        for item_path, item in items:
            if isinstance(item, Message):
                yield from set_fields(item, item_path)
            else:
                yield field, item_path, item


def with_value(request, path, value):
    changed = parent = deepcopy(request)
    for step in path[:-1]:
        parent = getattr(parent, step) if isinstance(parent, Message) else parent[step]
    if isinstance(parent, Message):
        setattr(parent, path[-1], value)
    else:
        parent[path[-1]] = value
    return changed


def is_accepted(request, path, value):
    try:
        CONVERTERS[type(request)](with_value(request, path, value))
    except InvalidRequest, ValueError:  # ValueError: the protobuf type is too narrow.
        return False
    return True


def furthest(accepts, valid, invalid):
    """Bisect for the accepted integer that is closest to `invalid`."""
    while abs(valid - invalid) > 1:
        middle = (valid + invalid) // 2
        if accepts(middle):
            valid = middle
        else:
            invalid = middle
    return valid


def extreme_values(request, field, path, current):
    """Return the values at the bounds of a field that the API accepts."""

    def accepts(value):
        return is_accepted(request, path, value)

    if isinstance(current, bool):
        candidates = {False}
    elif isinstance(current, str):
        longest = furthest(lambda length: accepts(current.ljust(length, "x")), 0, 1000)
        candidates = {"", current.ljust(longest, "x")}
    elif field.enum_type is not None:
        candidates = {*field.enum_type.values_by_number, 99}
    else:
        lowest = furthest(accepts, current, -(1 << 63) - 1)
        lowest_positive = furthest(accepts, current, 0)
        highest = furthest(accepts, current, 1 << 63)
        # The highest value is round, so the one below it has the most digits.
        candidates = {lowest, 0, lowest_positive, highest - 1, highest}
    return sorted(filter(accepts, candidates - {current}))


def variants(example):
    yield "the example", example.request
    for field, path, current in set_fields(example.request):
        if field.name not in example.fixed:
            for value in extreme_values(example.request, field, path, current):
                if field.name == "expires_after_ms" and value == 1:
                    continue  # The reservation would be gone before it is exported.
                label = f"{'.'.join(map(str, path))} = {value!r:.24}"
                yield label, with_value(example.request, path, value)


def setting_fields(descriptor):
    for field in descriptor.fields:
        if field.name in NOT_SETTINGS:
            continue
        if field.message_type is None or is_map(field):
            yield field.full_name
        else:
            yield from setting_fields(field.message_type)


def test_examples_set_every_field():
    messages = [example.request for example in EXAMPLES.values()]
    covered = {field.full_name for message in messages for field, _, _ in set_fields(message)}
    assert covered == {name for message in messages for name in setting_fields(message.DESCRIPTOR)}


@pytest.mark.slow
@pytest.mark.parametrize("name", heavy_after_first(EXAMPLES))
def test_export_loads_again_at_each_bound(name, tmp_path):
    example = EXAMPLES[name]
    path = tmp_path / "fleet.yaml"
    failures = []
    with SyncResourceManager(data_dir=tmp_path / "data") as manager:
        apply_text(manager, path, FLEET)
        empty = manager.export_config()
        send = example.method(manager.asynchronous.client)
        for label, request in variants(example):
            try:
                manager.run(send(request))
            except Rejected:  # Valid, but not in this cluster, such as a window in the past.
                assert "reservation" in name or name in ("default role", "binding"), label
                assert request is not example.request
                continue
            stored = read_through_api(manager)
            export = manager.export_config()
            try:
                if apply_text(manager, path, export, prune=True):
                    failures.append(f"{label}: the export differs from its cluster")
                apply_text(manager, path, empty, prune=True)
                apply_text(manager, path, export, prune=True)
                if read_through_api(manager) != stored:
                    failures.append(f"{label}: the export sets another value")
            except (ConfigError, Rejected) as error:
                failures.append(f"{label}: {error}")
            apply_text(manager, path, empty, prune=True)
    assert not failures, "\n".join(failures)


@pytest.mark.parametrize(
    ("choices", "core_names"),
    [
        (settings.Order, commands.ORDER_NAMES),
        (settings.Backfill, commands.BACKFILL_NAMES),
        (settings.Preemption, commands.PREEMPTION_NAMES),
        (settings.Reclaim, commands.RECLAIM_NAMES),
    ],
)
def test_shared_choices_are_those_of_the_core(choices, core_names):
    assert {choice_number(choice): choice.value for choice in choices} == core_names


def test_backfill_depth_is_within_the_planned_starts():
    assert settings.QUEUE_BOUNDS["backfill_depth"].high <= PLANNED_STARTS_MAX


@pytest.mark.parametrize(("weight", "warns"), [(0, False), (1, True), (1000, False)])
def test_past_weight_stays_in_thousandths_and_a_tiny_one_warns(tmp_path, caplog, weight, warns):
    with SyncResourceManager(data_dir=tmp_path / "data") as manager:
        apply_text(manager, tmp_path / "queue.yaml", f"queue: {{past_weight: {weight}}}")
        assert manager.get_queue().past_weight == weight / 1000
    assert ("write 1000 for the effect of `--past-weight 1`" in caplog.text) == warns
