"""The quota and budget methods of `ResourceManager`. See docs/concepts/quotas.md."""

import logging
from collections.abc import Iterable, Mapping
from typing import Any

from raftalloc.api.v1 import quotas_pb2
from raftalloc.client.handles.budget_names import check_budget_names
from raftalloc.client.model.adjustments import parse_adjustment
from raftalloc.client.model.budgets import (
    Delegation,
    build_spending_adjustment,
    new_token,
    parse_unit_seconds,
)
from raftalloc.client.model.names import check_name
from raftalloc.client.model.patches.quota_settings import check_limit_edits
from raftalloc.client.model.queue import parse_weight
from raftalloc.client.model.quotas import definition_from_usage
from raftalloc.client.model.results import QuotaUsage, parents_first
from raftalloc.client.stubs import quotas
from raftalloc.manager.base import ManagerBase
from raftalloc.values.kinds import parse_kind
from raftalloc.values.numbers import check_integer
from raftalloc.values.quantities import Amount
from raftalloc.values.text import to_text
from raftalloc.values.times import Duration, Timestamp, parse_index_or_time, to_duration_ms

_log = logging.getLogger(__name__)


class QuotaMixin(ManagerBase):
    """Mixin that provides quota management. `ResourceManager` documents units and errors."""

    async def set_quota(
        self,
        /,
        agent_type: str,
        resources: Mapping[str, Amount | None] | None = None,
        *,
        parent: str = "",
        weight: Amount = 0,
        **rules: Any,
    ) -> QuotaUsage:
        """Create or change a quota atomically. Only the kinds, periods and settings that you name change.

        Args:
            agent_type: Name of the quota.
            resources: The limits to change, by resource kind. 0 forbids a kind, and None removes its
                limit. For `api_quota` and `query_capacity`, a value such as "10000/day" caps use in
                that period, and preempts allocations at the cap.
            parent: Parent quota. By default, a quota keeps its parent, and a new one is below "root".
            weight: Fair-share weight, such as 2 or 0.5. 0 keeps the current weight (initially 1).
            **rules: The settings below. A mapping is merged like `resources`, and an empty one clears
                the setting.

        Keyword Args:
            nominal: Amounts by kind that the quota can use without borrowing.
            nominal_from_parent: Whether `nominal` is taken out of the parent's, not added to it.
            borrowing_limits: Maximum amounts by kind to borrow above the nominal quota.
            lending_limits: Maximum amounts by kind of unused nominal quota to lend.
            agent_limits: Limits by kind for each individual agent.
            allocations_max: Maximum number of allocations, or None for no limit.
            agent_allocations_max: Maximum number of allocations per agent, or None for no limit.
            nested_agent_limits: Whether the inherited per-agent limits stay in force.
            enforcement: "strict" or "soft".
            refuse_unknown: On the `default` quota, whether to reject agent types without a quota.
            budgets: A budget or list of budgets by kind, such as `{"gpu": "100h/month"}`.
                The kinds include "cost", "tokens" and "tokens.PROVIDER". "none/day" removes one period.
            workflow_budgets: The same for each workflow, where the period is optional: `{"cost": 5}`.
            models: Patterns for the models that LLM calls may name, such as `["gpt-5*", "claude-*"]`.
                They replace the list, and "any" clears it.
            adjustments: Automatic adjustment rules by name. See `set_quota_rule`.
            default_duration: Duration of a request that names none, or None to inherit it.
            max_duration: Longest duration of a request with its extensions, or None for no limit.
            gpu_idle_timeout: Duration after which work whose GPUs are all idle is preempted, or None to
                inherit it.
            grace_period: Duration before over-quota allocations are ended.
            burst_allowance: Multiplier on the limits during a burst, such as 1.5.
            burst_period: Duration of a burst. Required with `burst_allowance`.
            burst_priority: Lowest priority that may burst: "low", "medium", "high" or "critical".

        Returns:
            The updated quota and its usage.

        Raises:
            Rejected: `UNKNOWN_QUOTA` if the parent does not exist, or `QUOTA_CYCLE` if it would
                create a cycle.
        """
        if check_name(parent, field="parent", optional=True):
            rules["parent"] = parent
        if parse_weight(weight):
            rules["weight"] = weight
        return await self._edit_quota(agent_type, resources, rules, create=True)

    async def update_quota(
        self,
        /,
        agent_type: str,
        resources: Mapping[str, Amount | None] | None = None,
        **settings: Any,
    ) -> QuotaUsage:
        """Change a quota like `set_quota`, but fail if it does not exist.

        Args:
            agent_type: Name of the quota.
            resources: The limits to change, as for `set_quota`.
            **settings: Keyword arguments of `set_quota`.

        Returns:
            The updated quota and its usage.

        Raises:
            Rejected: `UNKNOWN_QUOTA` or `QUOTA_CYCLE`.
        """
        return await self._edit_quota(agent_type, resources, settings, create=False)

    async def _edit_quota(
        self,
        agent_type: str,
        resources: Mapping[str, Amount | None] | None,
        settings: dict[str, Any],
        *,
        create: bool,
    ) -> QuotaUsage:
        name = check_name(agent_type, field="agent_type")
        if resources not in (None, {}):
            check_limit_edits(resources, field="resources")
            settings["limits"] = resources
        await self._connect().flush_limiters()
        response, known = await quotas.edit_quota(
            self._client.quotas, name, settings, create=create
        )
        self._connect().refresh_limiters("")
        await self._warn_about_kinds(definition_from_usage(response.quota, name))
        _log_warnings(response.budget_warnings)
        await self._warn_about_budgets(known, response.quota)
        return QuotaUsage(response.quota)

    async def delete_quota(self, agent_type: str) -> None:
        """Delete a quota that has no allocations, reservations, children or bindings.

        Raises:
            Rejected: The quota does not exist, or is in use.
        """
        request = quotas_pb2.DeleteQuotaRequest(
            agent_type=check_name(agent_type, field="agent_type")
        )
        _log_warnings((await self._client.quotas.delete_quota(request)).budget_warnings)
        self._connect().refresh_limiters("")

    async def _warn_about_kinds(self, quota: quotas_pb2.QuotaNode) -> None:
        warnings = await quotas.check_kinds(self._client.usage, [quota])
        warnings += await check_budget_names(self._client, [quota])
        _log_warnings(warnings)

    async def _warn_about_budgets(
        self, old: quotas_pb2.QuotaUsage | None, new: quotas_pb2.QuotaUsage
    ) -> None:
        is_unchanged = old.allowance == new.allowance if old else not new.budgets
        if is_unchanged:
            return
        from raftalloc.manager.change_warnings import check_budgets  # Slow to import.

        before = {old.agent_type: old} if old else {}
        after = {new.agent_type: new}
        _log_warnings(await check_budgets(self._client, before, after))

    async def set_quota_rule(self, agent_type: str, name: str, rule: str) -> QuotaUsage:
        """Add or replace a rule that adjusts a quota automatically.

        Args:
            agent_type: Name of the quota. Its other settings are unchanged.
            name: Name of the rule. An existing rule with this name is replaced.
            rule: Conditions and action, such as "waits>5m, fleet<70%: nominal+20%, for=10m". See
                `raftalloc quota rule add --help` for the syntax.

        Returns:
            The updated quota and its usage.

        Raises:
            Rejected: `UNKNOWN_QUOTA`, or `LIMIT_REACHED` if there are too many rules.
        """
        message = parse_adjustment(check_name(name, field="name"), rule, field="rule")
        quota = check_name(agent_type, field="agent_type")
        return QuotaUsage((await quotas.put_adjustment(self._client.quotas, quota, message)).quota)

    async def remove_quota_rule(self, agent_type: str, name: str) -> QuotaUsage:
        """Remove an adjustment rule and revert its effect immediately.

        Args:
            agent_type: Name of the quota.
            name: Name of the rule.

        Returns:
            The updated quota and its usage.

        Raises:
            InvalidRequest: The quota has no such rule.
            Rejected: `UNKNOWN_QUOTA`.
        """
        quota = check_name(agent_type, field="agent_type")
        return QuotaUsage((await quotas.remove_adjustment(self._client.quotas, quota, name)).quota)

    async def delegate_budget(
        self,
        /,
        agent_id: str,
        amounts: Mapping[str, str | int],
        *,
        agent_type: str = "",
        quota: str = "",
        parent_token: str = "",
        ttl: Duration = "1d",
    ) -> Delegation:
        """Set aside part of a budget for the holders of a bearer token.

        The unspent remainder is returned after `ttl`, or earlier by `return_budget`.

        Args:
            agent_id: The delegating agent.
            amounts: Resource time or request counts by kind. For example, `{"gpu": "2h",
                "api_quota.openai": 50000}` is 2 GPU-hours and 50,000 requests.
            agent_type: The agent's type. Defaults to `agent_id` without a trailing `_<digits>`.
            quota: The quota to draw from: the agent type or an ancestor. Defaults to the nearest
                one with a budget.
            parent_token: Token of an existing delegation to draw from instead.
            ttl: Duration of the delegation, at most 31 days.

        Returns:
            The delegation. Pass its `token` as `ResourceRequest.budget_token`. The cluster stores
            only a digest, so the token cannot be retrieved later.

        Raises:
            Rejected: `BUDGET_EXCEEDED` if too little budget remains, or `UNKNOWN_DELEGATION` if
                `parent_token` is not valid.
        """
        token = new_token()
        request = quotas_pb2.DelegateBudgetRequest(
            agent_id=check_name(agent_id, field="agent_id"),
            agent_type=check_name(agent_type, field="agent_type", optional=True),
            amounts_unit_s={
                parse_kind(kind, "amounts"): parse_unit_seconds(
                    kind, to_text(amount), f"amounts.{kind}"
                )
                for kind, amount in amounts.items()
            },
            token=token,
            parent_token=parent_token,
            quota=check_name(quota, field="quota", optional=True),
            ttl_ms=to_duration_ms(ttl, field="ttl"),
        )
        return Delegation((await self._client.quotas.delegate_budget(request)).delegation_id, token)

    async def return_budget(self, delegation: Delegation | int, /) -> None:
        """End a delegation and its sub-delegations, returning their unspent budget.

        Args:
            delegation: The result of `delegate_budget`, or its ID.

        Raises:
            Rejected: `UNKNOWN_DELEGATION`, or `WRONG_OWNER` if another principal owns it.
        """
        delegation_id = check_integer(getattr(delegation, "id", delegation), field="delegation")
        await self._client.quotas.return_budget(
            quotas_pb2.ReturnBudgetRequest(delegation_id=delegation_id)
        )

    async def adjust_spending(
        self, agent_type: str, kind: str, amount: Amount, *, reason: str, workflow_id: str = ""
    ) -> QuotaUsage:
        """Correct what a quota has spent. Other quotas and the usage reports do not change.

        Args:
            agent_type: Name of the quota.
            kind: The kind of its budgets, such as "cost" or "gpu".
            amount: The amount to add, such as 2.5 or "3h". A negative one is a credit, which stops
                where nothing is spent.
            reason: One line for the audit trail.
            workflow_id: Adjust this workflow's budget instead of the quota's own.

        Returns:
            The quota's usage afterwards.

        Raises:
            Rejected: `UNKNOWN_QUOTA` or `UNKNOWN_BUDGET`.
            Forbidden: The quota is not below the caller's scope.
        """
        request = build_spending_adjustment(agent_type, kind, amount, reason, workflow_id)
        await self._connect().flush_limiters()
        _log_warnings((await self._client.quotas.adjust_spending(request)).budget_warnings)
        return await self.get_quota_usage(agent_type)

    async def get_quota_usage(
        self, agent_type: str, *, at: int | Timestamp | None = None
    ) -> QuotaUsage:
        """Get the quota of an agent type.

        Args:
            agent_type: Name of the quota.
            at: Log index or timestamp to read at. Defaults to the current state.

        Returns:
            The quota's limits and usage by resource kind.

        Raises:
            Rejected: `UNKNOWN_QUOTA` if the agent type is neither configured nor recently used.
            Compacted: `at` is older than the retained history.
        """
        at_index, at_time_ms = parse_index_or_time(at, field="at")
        request = quotas_pb2.GetQuotaUsageRequest(
            agent_type=check_name(agent_type, field="agent_type"),
            at_index=at_index,
            at_time_ms=at_time_ms,
        )
        await self._connect().flush_limiters()
        return QuotaUsage((await self._client.quotas.get_quota_usage(request)).quota)

    async def get_quota_tree(
        self, under: str = "root", *, agents: bool = False, at: int | Timestamp | None = None
    ) -> list[QuotaUsage]:
        """List a quota and all its descendants, including implicitly created quotas.

        Args:
            under: Name of the quota at the top of the subtree.
            agents: Whether to include per-agent usage, for up to 1,000 agents.
            at: Log index or timestamp to read at. Defaults to the current state.

        Returns:
            The quotas with their usage and entitlements, parents before children.

        Raises:
            Rejected: `UNKNOWN_QUOTA` if `under` does not exist.
            Compacted: `at` is older than the retained history.
        """
        at_index, at_time_ms = parse_index_or_time(at, field="at")
        request = quotas_pb2.ListQuotasRequest(
            with_implicit=True,
            with_entitlements=True,
            with_agents=agents,
            under=check_name(under, field="under"),
            at_index=at_index,
            at_time_ms=at_time_ms,
        )
        await self._connect().flush_limiters()
        response = await self._client.quotas.list_quotas(request)
        agents_by_quota: dict[str, list[quotas_pb2.AgentUsage]] = {}
        for agent in response.agents:
            agents_by_quota.setdefault(agent.quota, []).append(agent)
        return [
            QuotaUsage(quota, agents_by_quota.get(quota.agent_type, ()))
            for quota in parents_first(response.quotas)
        ]


def _log_warnings(warnings: Iterable[str]) -> None:
    for warning in warnings:
        _log.warning("%s", warning)
