"""Check that no caller loses its quota or calls past the token budgets, from the stored settings alone."""

from collections.abc import Sequence

from raftalloc.core.model.cluster.access import RoleBound, RoleUnbound
from raftalloc.core.model.commands import CommandEnvelope, Entry
from raftalloc.core.model.events import Event, QuotaDeleted, QuotaSet
from raftalloc.core.model.records import Outcome
from raftalloc.core.model.throttling.throttle import AcquirePermit, DrawRate
from raftalloc.core.model.throttling.throttle_events import RateDrawn
from raftalloc.core.state.root import State

_UNCOUNTED = "agent_type.uncounted"


def check_payers(
    state: State, entry: Entry, outcomes: Sequence[Outcome], events: Sequence[Event]
) -> None:
    """Raise AssertionError if an entry deleted a bound quota, or misjudged a type without a quota."""
    if any(isinstance(event, RoleBound | RoleUnbound) for event in events):
        return  # The state no longer shows what the commands saw.
    bound = {binding.quota for binding in state.access.all_bindings()}
    for event in events:
        if isinstance(event, QuotaDeleted) and not event.unused:
            assert event.name not in bound, f"a binding names {event.name}"
    if any(isinstance(event, QuotaSet | QuotaDeleted) for event in events):
        return
    if len(entry.envelopes) == 1 and not outcomes[0].replayed:
        _check_call(state, entry.envelopes[0], outcomes[0], events)


def _check_call(
    state: State, envelope: CommandEnvelope, outcome: Outcome, events: Sequence[Event]
) -> None:
    command = envelope.command
    if not isinstance(command, DrawRate | AcquirePermit):
        return
    caller = command.caller
    agent_type, is_named = caller.agent_type, caller.is_type_explicit
    if caller.allocation_id:
        row = state.allocations.row(caller.allocation_id)
        if row < 0:
            return
        agent_type = state.strings.text(state.allocations.get(row, "agent_type"))
        scopes = [each.quota for each in state.access.bindings.get(envelope.origin.principal, ())]
        if "" in scopes:
            return  # Whether it is scoped depends on the roles.
        is_named = agent_type in scopes
    escapes = is_named and _escapes_token_budgets(state, agent_type, caller.name)
    if outcome.rejection and outcome.rejection.field == _UNCOUNTED:
        assert escapes, f"{agent_type} escapes no budget: {command}"
    holder = command.holder if isinstance(command, DrawRate) else command.permit_id
    for event in events:
        if isinstance(event, RateDrawn) and event.holder == holder and escapes:
            assert "tokens" not in dict(event.granted), f"{agent_type} has no quota: {event}"


def _escapes_token_budgets(state: State, agent_type: str, limit: str) -> bool:
    quotas = state.quotas
    row = quotas.row(agent_type)
    if row >= 0 and not quotas.implicit[row]:
        return False
    kinds = {
        quotas.names[each]: {budget.kind for budget in spec.budgets + spec.workflow_budgets}
        for each, spec in quotas.specs.items()
    }
    tokens = {"tokens", f"tokens.{limit}"}
    shared = kinds.get("default", set()) | kinds.get("root", set())
    return any(each & tokens for each in kinds.values()) and not shared & {"cost", *tokens}
