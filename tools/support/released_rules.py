"""The oldest rules version, from 1 on, under which a leader could propose each command.

The random tester and the scenarios use it to build the logs that earlier releases could write.
"""

from dataclasses import replace
from typing import Any, Final

from raftalloc.core.model import commands
from raftalloc.core.model import required_rules as unreleased
from raftalloc.core.model.accounting import costs
from raftalloc.core.model.accounting.billing import (
    COST_NANOS,
    COSTED,
    UNMETERED_REQUESTS,
    committed_part,
)
from raftalloc.core.model.cluster import access, audit, operations, recovery
from raftalloc.core.model.commands import (
    NO_BACKFILL,
    UNCHANGED,
    Allocate,
    Command,
    Reserve,
    SetQueue,
)
from raftalloc.core.model.fleet import cards, node_assignments, pools
from raftalloc.core.model.fleet.offers import offered_kinds
from raftalloc.core.model.quotas.billing_calendar import SetCalendar
from raftalloc.core.model.quotas.periods import is_billed_kind
from raftalloc.core.model.quotas.quota_spec import PREEMPT_OPEN_ENDED
from raftalloc.core.model.resources.custom_kinds import is_cache_subtype, is_custom_kind
from raftalloc.core.model.resources.gpu_models import is_model_kind
from raftalloc.core.model.resources.sum_kinds import is_sum_kind
from raftalloc.core.model.rules import (
    PREVIOUS_RULES,
    RULES_1,
    RULES_2,
    RULES_3,
    RULES_4,
    RULES_5,
    RULES_6,
    RULES_8,
    RULES_9,
    RULES_10,
    RULES_12,
    RULES_13,
    RULES_14,
)
from raftalloc.core.model.scheduling import reservation_templates
from raftalloc.core.model.scheduling.constraints import needs_rules_2
from raftalloc.core.model.throttling import throttle

ADDED_COMMANDS: Final[dict[int, tuple[type[Command], ...]]] = {
    RULES_1: (
        Allocate, commands.Renew, commands.Release, commands.Cancel, commands.Resize, commands.Migrate,
        Reserve, commands.CancelReservation, SetQueue,
        commands.RegisterNode, commands.Cordon, commands.Uncordon, commands.Drain, commands.RemoveNode,
        commands.MarkLost, commands.MarkReturned, commands.MeasureNode,
        commands.SetQuota, commands.DeleteQuota, commands.ApplyQuotas,
        commands.DelegateBudget, commands.ReturnBudget,
        commands.OpenSession, commands.SwitchRules, commands.TakeLead, commands.Tick,
    ),
    RULES_2: (
        throttle.SetRateLimit, throttle.DeleteRateLimit, throttle.ResumeProvider,
        throttle.DrawRate, throttle.AcquirePermit, throttle.SettlePermit,
        pools.SetPool, pools.DeletePool, pools.MoveNodes,
        pools.ScalePool, pools.AbandonOrder, pools.ConfirmRemoval,
        reservation_templates.ExtendSeries, reservation_templates.FireTrigger,
        access.Bind, access.Unbind, access.SetRole, access.DeleteRole, access.SetDefaultRole,
        access.IssueToken, access.RevokeToken, access.RevokeCertificate, access.SetPrincipalLimits,
        commands.Terminate, costs.SetPrices, costs.ReportUse, audit.RecordCall,
    ),
    RULES_3: (
        commands.MergeNode, commands.RenewWait, access.ClaimNodes,
        throttle.DropClaims, node_assignments.Rebind, node_assignments.ReplaceVictims,
        operations.ConfirmTime, operations.RecordBackup,
    ),
    RULES_4: (commands.CloseSession, commands.AdjustSpending,),
    RULES_5: (commands.Prioritize,),
    RULES_13: (commands.CountEarlierSpending, SetCalendar, cards.ReportCards),
    RULES_14: unreleased.ADDED_COMMANDS,
}  # fmt: skip

RECOVERY_COMMANDS: Final = (recovery.PauseScheduling, recovery.ResumeScheduling)
"""Allowed under every version: only replicas that can decode them enter recovery mode."""

_FEEDBACK_FIELDS_3: Final = ("feedback.scope", "feedback.remaining", "feedback.remaining_age_ms")
ADDED_FIELDS: Final[dict[int, dict[type[Command], tuple[str, ...]]]] = {
    RULES_2: {
        Allocate: ("terms.exclusive", "terms.await_release", "terms.non_preempting"),
        Reserve: (
            "pool", "nodes", "earliest", "shared_with", "idle_ms", "cron", "timezone", "trigger",
            "trigger_on", "wait_ms",
        ),
        SetQueue: ("cpu_threshold", "memory_threshold", "lost_timeout_ms"),
    },
    RULES_3: {
        Allocate: (
            "renews_wait", "reservation", "terms.roles", "terms.unplaced", "terms.has_subpriority",
            "terms.subpriority",
        ),
        Reserve: ("name", "overrides_owner", "tentative", "limited_protection"),
        reservation_templates.ExtendSeries: ("defined_index", "schedule"),
        pools.SetPool: ("preference", "consolidate"),
        commands.SetQuota: ("within",),
        commands.DeleteQuota: ("within",),
        commands.ApplyQuotas: (
            "within", "nodes.allowance.workflow_budgets", "nodes.allowance.nominal_from_parent",
            "nodes.allowance.nested_agent_limits",
        ),
        throttle.SetRateLimit: ("spec.own_account",),
        throttle.ResumeProvider: ("quotas",),
        throttle.DrawRate: (
            "caller.model", "caller.workflow_id", *_FEEDBACK_FIELDS_3, "sleep", "timeout_ms", "prepaid", "running",
            "billing",
        ),
        throttle.AcquirePermit: ("caller.model", "caller.workflow_id", "sleep", "timeout_ms", "usage"),
        throttle.SettlePermit: (*_FEEDBACK_FIELDS_3, "caller", "has_usage", "usage", "usage_estimated"),
        costs.SetPrices: ("prices.effective_ms", "token_prices.model", "token_prices.effective_ms", "timezone"),
        commands.TakeLead: ("step",),
    },
    RULES_4: {
        throttle.DrawRate: ("billing.least", "billing.start", "billing.accrued"),
        costs.SetPrices: ("token_prices.source",),
        Allocate: ("terms.providers", "terms.constrains_providers"),
        commands.MeasureNode: ("busy_devices",),
        commands.TakeLead: ("restart",),
    },
    RULES_5: {
        commands.ApplyQuotas: ("nodes.allowance.default_duration_ms", "nodes.allowance.max_duration_ms"),
        commands.Drain: ("start_ms", "duration_ms"),
    },
    RULES_6: {costs.SetPrices: ("digest",), Allocate: ("terms.gpu_memory_mib", "terms.card_range")},
    RULES_9: {throttle.SetRateLimit: ("spec.nested",)},
    RULES_10: {Reserve: ("owner",), throttle.SetRateLimit: ("implicit_quota",)},
    RULES_12: {
        Allocate: ("terms.non_migratable",),
        throttle.DrawRate: ("caller.is_type_explicit",),
        throttle.AcquirePermit: ("caller.is_type_explicit",),
        throttle.SettlePermit: ("caller.is_type_explicit",),
        throttle.SetRateLimit: ("digest",),
        commands.ApplyQuotas: ("earlier_spending", "nodes.allowance.gpu_idle_timeout_ms"),
        commands.Terminate: ("grace_ms", "is_idle"),
        Reserve: ("changed_id",),
        costs.SetPrices: ("prices.is_date_implied", "token_prices.is_date_implied"),
    },
    RULES_13: {commands.ApplyQuotas: ("nodes.allowance.models",), access.Unbind: ("exact", "keep_tokens")},
    RULES_14: unreleased.ADDED_FIELDS,
}  # fmt: skip
"""Paths of the fields added to older commands. A field left at its default is not written to the log."""

_COMMAND_VERSIONS: Final = {
    command_type: version for version, added in ADDED_COMMANDS.items() for command_type in added
} | dict.fromkeys(RECOVERY_COMMANDS, RULES_1)


def required_rules(command: Command) -> int:
    """Return the lowest rules version under which `command` may be written to the log."""
    return max(
        _COMMAND_VERSIONS[type(command)],
        RULES_2 if _has_rules_2_value(command) else RULES_1,
        RULES_3 if _has_billed_value(command) else RULES_1,
        RULES_4 if {*_billed_dimensions(command)} & {*COSTED, COST_NANOS} else RULES_1,
        RULES_12 if UNMETERED_REQUESTS in _billed_dimensions(command) else RULES_1,
        RULES_12 if _preempts_open_ended(command) else RULES_1,
        RULES_13 if _commits_calls(command) else RULES_1,
        RULES_14 if unreleased.required_rules(command) > PREVIOUS_RULES else RULES_1,
        RULES_3 if _caps_concurrency(command) else RULES_1,
        RULES_4 if any(map(is_custom_kind, offered_kinds(command))) else RULES_1,
        RULES_4 if any(map(is_model_kind, _limited_kinds(command))) else RULES_1,
        RULES_8 if any(map(is_sum_kind, _limited_kinds(command))) else RULES_1,
        RULES_9 if _limits_each_agent(command) else RULES_1,
        RULES_5 if _offers_shared_cache(command) else RULES_1,
        *_added_fields_in_use(command).values(),
    )


def _offers_shared_cache(command: Command) -> bool:
    """Return whether a command offers a subtype of `cache` on a provider."""
    is_provider = (
        isinstance(command, commands.RegisterNode | commands.MergeNode) and command.provider
    )
    return is_provider and any(map(is_cache_subtype, offered_kinds(command)))


def _limited_kinds(command: Command) -> list[str]:
    if isinstance(command, commands.SetQuota):
        return [kind for kind, _ in command.limits]
    nodes = command.nodes if isinstance(command, commands.ApplyQuotas) else ()
    kinds = [kind for node in nodes for kind, _ in node.limits]
    for spec in (node.allowance for node in nodes):
        kinds += (*spec.kinds, *spec.adjusted_kinds)
    return kinds


def drop_newer_fields(command: Command, version: int) -> tuple[Command, list[str]]:
    """Reset the top-level fields that rules `version` lacks. Return the command and their names."""
    defaults: dict[str, Any] = {
        name: command.__dataclass_fields__[name].default
        for name, since in _added_fields_in_use(command).items()
        if since > version and "." not in name
    }
    if version < RULES_2 and _disables_backfill(command):
        defaults["backfill"] = UNCHANGED
    return replace(command, **defaults), list(defaults)


def _added_fields_in_use(command: Command) -> dict[str, int]:
    return {
        path: version
        for version, added in ADDED_FIELDS.items()
        for path in added.get(type(command), ())
        if unreleased.is_set(command, path)
    }


def _has_rules_2_value(command: Command) -> bool:
    """Return whether a version 1 field holds a value that version 1 does not understand."""
    if isinstance(command, (Allocate, Reserve)) and any(map(needs_rules_2, command.constraints)):
        return True
    if isinstance(command, Reserve):
        return not (command.start_ms and command.duration_ms and command.demand)
    return _disables_backfill(command)


def _has_billed_value(command: Command) -> bool:
    """Return whether a command names a budget kind or price dimension that version 2 lacks."""
    if isinstance(command, commands.ApplyQuotas):
        return any(
            is_billed_kind(each.kind) for node in command.nodes for each in node.allowance.budgets
        )
    return isinstance(command, costs.SetPrices) and any(
        each.dimension not in throttle.DIMENSIONS for each in command.token_prices
    )


def _caps_concurrency(command: Command) -> bool:
    return isinstance(command, throttle.SetRateLimit) and command.spec.concurrency > 0


def _limits_each_agent(command: Command) -> bool:
    """Return whether a command is about a limit for each agent, or gives one agent its own account."""
    if not isinstance(command, throttle.SetRateLimit | throttle.DeleteRateLimit):
        return False
    if command.scope.startswith(throttle.AGENT_PREFIX):
        return isinstance(command, throttle.SetRateLimit) and command.spec.own_account
    return command.scope.startswith(throttle.EACH_AGENT_PREFIX)


def _disables_backfill(command: Command) -> bool:
    return isinstance(command, SetQueue) and command.backfill == NO_BACKFILL


def _preempts_open_ended(command: Command) -> bool:
    return isinstance(command, commands.ApplyQuotas) and any(
        budget.at_zero == PREEMPT_OPEN_ENDED
        for quota in command.nodes
        for budget in quota.allowance.budgets + quota.allowance.workflow_budgets
    )


def _commits_calls(command: Command) -> bool:
    if not isinstance(command, throttle.DrawRate):
        return False
    return bool(committed_part(command.billing.estimated + command.billing.confirmed_estimated))


def _billed_dimensions(command: Command) -> list[str]:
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
