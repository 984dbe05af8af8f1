"""Reject a custom kind that nothing has offered, before the command reaches the log.

Converters accept any well-formed name, because only the state knows which ones are registered.
"""

from collections.abc import Iterator
from typing import Final

from raftalloc.core.model import commands
from raftalloc.core.model.accounting.billing import BILLED_DIMENSIONS
from raftalloc.core.model.accounting.costs import SetPrices
from raftalloc.core.model.commands import Command
from raftalloc.core.model.fleet.node_assignments import Rebind
from raftalloc.core.model.quantities import NODE
from raftalloc.core.placement.providers import all_demands
from raftalloc.core.state.root import State
from raftalloc.errors import InvalidRequest
from raftalloc.values.kinds import check_registered

_WITHOUT_KINDS: Final = (commands.Release, commands.Renew, commands.RenewWait)
"""Frequent commands, which should not pay for the search."""
_API_PRICE_HINT: Final = f"; for an API, end the name with one of :{', :'.join(BILLED_DIMENSIONS)}"


def check_kinds(state: State, command: Command) -> None:
    """Raise InvalidRequest if a command uses a custom kind that is not registered."""
    if isinstance(command, _WITHOUT_KINDS):
        return
    kinds = state.kinds
    for field, kind in _used_kinds(command):
        if kinds.column(kind) < 0:
            hint = _API_PRICE_HINT if isinstance(command, SetPrices) else ""
            check_registered(kind, kinds.names, f"{field}.{kind}", hint)
    if isinstance(command, commands.Reserve) and command.nodes != 1:
        scopes = [kinds.scope(kind) for kind, _ in command.demand]
        if scopes and NODE not in scopes:
            problem = "is set, but all requested resources are cluster-wide"
            raise InvalidRequest("nodes", problem, "add a node resource such as cpu, or omit it")


def _used_kinds(command: Command) -> Iterator[tuple[str, str]]:
    """Yield the field and name of each kind that a command requests, limits or prices."""
    match command:
        case commands.Allocate():
            for demand in all_demands(command.demand, command.terms):
                for kind, _ in demand:
                    yield "resources", kind
        case commands.Reserve() | commands.Resize() | Rebind():
            yield from (("resources", kind) for kind, _ in command.demand)
        case commands.SetQuota():
            yield from (("limits", kind) for kind, _ in command.limits)
        case commands.ApplyQuotas():
            for node in command.nodes:
                yield from (
                    ("limits", kind) for kind in (*dict(node.limits), *node.allowance.kinds)
                )
                for rule in node.allowance.adjustments:
                    yield "adjustments", rule.kind
                    yield from (("adjustments", condition.kind) for condition in rule.conditions)
        case commands.DelegateBudget():
            yield from (("amounts", kind) for kind, _ in command.amounts)
        case SetPrices():
            yield from (("rates", price.kind) for price in command.prices)
        case _:
            return
