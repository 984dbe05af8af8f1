"""The rules version that each command requires.

A replica of the previous release cannot decode a newer command or field, so the server checks this
before it proposes a command. `tests/compat/test_required_rules.py` compares both tables with that
release's schema, and fails on an omission.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from raftalloc.core.model.accounting.billing import UNMETERED_REQUESTS
from raftalloc.core.model.accounting.costs import SetPrices
from raftalloc.core.model.commands import Allocate, ApplyQuotas, Reserve, Terminate
from raftalloc.core.model.quotas.quota_spec import PREEMPT_OPEN_ENDED
from raftalloc.core.model.rules import PREVIOUS_RULES, RULES_12
from raftalloc.core.model.throttling import throttle

if TYPE_CHECKING:
    from raftalloc.core.model.commands import Command

RULES_REMEDY: Final = "upgrade and start every replica, without RAFTALLOC_UPGRADE_RULES=hold"
ADDED_COMMANDS: Final[tuple[type[Command], ...]] = ()
ADDED_FIELDS: Final[dict[type[Command], tuple[str, ...]]] = {
    Allocate: ("terms.non_migratable",),
    throttle.DrawRate: ("caller.is_type_explicit",),
    throttle.AcquirePermit: ("caller.is_type_explicit",),
    throttle.SettlePermit: ("caller.is_type_explicit",),
    throttle.SetRateLimit: ("digest",),
    ApplyQuotas: ("earlier_spending", "nodes.allowance.gpu_idle_timeout_ms"),
    Terminate: ("grace_ms", "is_idle"),
    Reserve: ("changed_id",),
    SetPrices: ("prices.is_date_implied", "token_prices.is_date_implied"),
}
"""Paths of the fields added to older commands. A field left at its default is not written to the log."""


def required_rules(command: Command) -> int:
    """Return the lowest supported rules version under which `command` may be written to the log."""
    is_new = (
        isinstance(command, ADDED_COMMANDS)
        or any(is_set(command, path) for path in ADDED_FIELDS.get(type(command), ()))
        or UNMETERED_REQUESTS in billed_dimensions(command)
        or _preempts_open_ended(command)
    )
    return RULES_12 if is_new else PREVIOUS_RULES


def to_previous_rules(command: Command) -> Command:
    """Drop the new fields that clients set unasked, so that edits work while the rules are held."""
    if isinstance(command, throttle.SetRateLimit):
        return replace(command, digest="")
    if isinstance(command, SetPrices):
        return replace(
            command,
            prices=tuple(replace(each, is_date_implied=False) for each in command.prices),
            token_prices=tuple(
                replace(each, is_date_implied=False) for each in command.token_prices
            ),
        )
    return command


def _preempts_open_ended(command: Command) -> bool:
    return isinstance(command, ApplyQuotas) and any(
        budget.at_zero == PREEMPT_OPEN_ENDED
        for quota in command.nodes
        for budget in quota.allowance.budgets + quota.allowance.workflow_budgets
    )


def is_set(record: Any, path: str) -> bool:
    """Return whether the field at a dotted path differs from its default, in any item of a tuple."""
    if isinstance(record, tuple):
        return any(is_set(item, path) for item in record)
    name, _, rest = path.partition(".")
    value = getattr(record, name)
    return is_set(value, rest) if rest else value != record.__dataclass_fields__[name].default


def billed_dimensions(command: Command) -> list[str]:
    """Return the dimensions that a command's bills name."""
    if isinstance(command, throttle.DrawRate):
        reading = command.billing
        counts = reading.reported + reading.estimated + reading.keep + reading.need + reading.want
        counts += reading.confirmed_reported + reading.confirmed_estimated
        counts += reading.least + reading.start + reading.accrued
    elif isinstance(command, throttle.AcquirePermit | throttle.SettlePermit):
        counts = command.usage
    else:
        return []
    return [name for name, _ in counts]
