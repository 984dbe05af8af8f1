"""Export a state's set-up, apply the file to an empty cluster, and compare what the two store.

The stored records are compared whole, so a field that the API or the file lacks is a difference.
"""

import asyncio
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from raftalloc.config import load_config
from raftalloc.config.writer import to_yaml
from raftalloc.core import machine
from raftalloc.core.codec.entries import decode_state, encode_state
from raftalloc.core.model.accounting.price_history import all_entries, key_of
from raftalloc.core.model.cluster.access import LOCAL, NO_ROLE
from raftalloc.core.model.commands import Command, CommandEnvelope, Entry, RegisterNode, SwitchRules
from raftalloc.core.model.quantities import PROVIDER
from raftalloc.core.model.quotas.quota_spec import NO_QUOTA_SPEC
from raftalloc.core.model.resources.custom_kinds import is_custom_kind
from raftalloc.core.state.quotas.tenancy import was_deleted
from raftalloc.core.state.root import RULES_VERSION, State
from raftalloc.server.edits.prices.merge import value_of
from raftalloc.server.setup.plan import Plan
from raftalloc.server.setup.sections import export_setup
from tools.statemachine.served_state import ServedState

_ADJUSTMENT_MS_MIN = 10_000


def check_round_trip(state: State) -> None:
    """Raise AssertionError if export and apply lose or change a setting without saying so."""
    source = decode_state(encode_state(state))
    _fit_quotas_to_api(source)
    target = _empty_cluster(source)
    document, notices = asyncio.run(_export(source))
    with TemporaryDirectory() as directory:
        path = Path(directory, "set-up.yaml")
        path.write_text(to_yaml(document))
        notices += asyncio.run(_apply(Plan(load_config(path, {}, embedded=True)), target))
    stored, applied = dict(_stored_settings(source)), dict(_stored_settings(target))
    differences = [
        f"{key}:\n  stored:  {stored.get(key)}\n  applied: {applied.get(key)}"
        for key in stored | applied
        if stored.get(key) != applied.get(key)
        and not (key not in applied and any(key in notice for notice in notices))
    ]
    assert not differences, "export and apply changed " + "\n".join(differences)


async def _export(state: State) -> tuple[dict[str, Any], list[str]]:
    warnings: list[str] = []
    async with ServedState(state).client() as client:
        return await export_setup(client, warnings.append), warnings


async def _apply(plan: Plan, state: State) -> list[str]:
    """Apply a file, and return the reasons for the reservations that could not be booked."""
    async with ServedState(state).client() as client:
        await plan.compare(client)
        rejections = await plan.apply(client, lambda _: None)
    skipped = [note for note in plan.notes if "is skipped" in note]
    return [*map(str, rejections), *skipped]


def _fit_quotas_to_api(state: State) -> None:
    """Correct the durations that the workload, which bypasses the API, has set outside its ranges."""
    for row, spec in state.quotas.specs.items():
        adjustments = tuple(
            replace(each, lasts_ms=each.lasts_ms and max(each.lasts_ms, _ADJUSTMENT_MS_MIN))
            for each in spec.adjustments
        )
        max_ms = spec.max_duration_ms and max(spec.max_duration_ms, spec.default_duration_ms)
        state.quotas.specs[row] = replace(spec, adjustments=adjustments, max_duration_ms=max_ms)


def _empty_cluster(source: State) -> State:
    """Return a cluster with only what a file does not declare: nodes that register themselves, and their kinds."""
    commands: list[Command] = [SwitchRules(RULES_VERSION)]
    for kind in filter(is_custom_kind, source.kinds.names):
        is_provider = source.kinds.scope(kind) == PROVIDER
        commands.append(RegisterNode(f"with-{kind}", is_provider, ((kind, 1_000),)))
    commands += (
        RegisterNode(node.node_id, node.provider, node.capacity, node.devices, node.attributes)
        for node in filter(None, source.fleet.registered)
        if not node.static
    )
    state = State.genesis()
    machine.apply(state, Entry(source.now_ms, "r1", tuple(map(CommandEnvelope, commands))), 1)
    return state


def _stored_settings(state: State) -> Iterator[tuple[str, object]]:
    """Yield each object's name and record, without the fields that only tell when it was made."""
    yield "queue", state.queue.settings
    prices = state.prices
    history = [(key_of(each), each.effective_ms, value_of(each)) for each in all_entries(prices)]
    yield "prices", (history, prices.currency, prices.timezone)
    quotas = state.quotas
    for row in quotas.configured_rows():
        name = quotas.names[row]
        values = quotas.configured_values(row)
        limits = {state.kinds.names[column]: amount for column, amount in values.limits.items()}
        spec = quotas.specs.get(row, NO_QUOTA_SPEC)
        spec = replace(
            spec,
            budgets=tuple(sorted(spec.budgets, key=repr)),
            workflow_budgets=tuple(sorted(spec.workflow_budgets, key=repr)),
        )
        yield f"quota {name}", (quotas.parent_name(name), limits, values.weight, spec)
    for name, provider in state.throttle.providers.items():
        for scope in provider.configured:
            yield f"limit {name} {scope}", provider.spec(scope)
    for name, pool in state.pools.by_name.items():
        yield f"pool {name}", replace(pool, version=0)
    for template in state.templates.by_id.values():
        # The tenant follows from the owner's bindings at the time, and the expiry from `wait_ms`.
        owner = template.event.principal or LOCAL
        event = replace(template.event, reservation_id=0, principal=owner, tenant="", expires_ms=0)
        if not (event.duration_ms or event.shared_with):  # The API's default for a standing one.
            event = replace(event, shared_with=(event.agent_type,))
        if event.name:
            yield f"{event.agent_type}/{event.name}", event
    yield from _access_settings(state)


def _access_settings(state: State) -> Iterator[tuple[str, object]]:
    tables = state.access
    usable = [each for each in tables.all_bindings() if not was_deleted(state, each.quota)]
    # A binding from before rules 3 becomes strict, which only denies more.
    yield "bindings", {replace(binding, strict=True) for binding in usable}
    yield "roles", tables.roles
    yield "limits of principals", tables.limits
    yield "the role of unbound principals", tables.default_role or NO_ROLE
    former = tables.bindings.keys() - {binding.principal for binding in usable}
    yield "former principals", former
    yield "revoked certificates", tables.revoked
