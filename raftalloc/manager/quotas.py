"""What ResourceManager asks about quotas."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftalloc.api.v1 import quotas_pb2
from raftalloc.client.model.adjustments import adjustment_of
from raftalloc.client.model.budgets import Delegation, new_token, unit_s
from raftalloc.client.model.names import check_name
from raftalloc.client.model.quantities import Amount, check_kind, limits_of
from raftalloc.client.model.queue import weight_of
from raftalloc.client.model.results import QuotaUsage, parents_first
from raftalloc.client.model.times import Length, Moment, index_or_ms, length_ms
from raftalloc.client.stubs import quotas

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftalloc.client.client import Client


class QuotaCalls:
    """The part of ResourceManager that speaks of quotas."""

    @property
    def client(self) -> Client:
        """The API itself."""
        raise NotImplementedError

    async def set_quota(
        self,
        /,
        agent_type: str,
        resources: Mapping[str, Amount],
        *,
        parent: str = "",
        weight: Amount = 0,
        **rules: Any,
    ) -> QuotaUsage:
        """Replace the limits of an agent type; an absent kind is not limited, 0 forbids it. parent: default root.

        weight: of its share in the queue, such as 2 or 0.5; 0 leaves it as it is.
        rules (docs/quotas.md), each replaced as a whole, while those that are not named stay: nominal,
        borrowing_limits, lending_limits, agent_limits: amounts by kind; allocations_max, agent_allocations_max:
        numbers, or None for any; enforcement: "strict" or "soft"; refuse_unknown, of `default`; budgets: `{"gpu":
        "100h/month"}`, or a list for each kind; adjustments: `{"busy": "waits>5m: nominal+20%, for=10m"}`;
        grace_period, burst_allowance, burst_period, burst_priority.
        Raises Rejected (UNKNOWN_QUOTA for an unknown parent, QUOTA_CYCLE, QUOTA_CHANGED), InvalidRequest.
        """
        if rules:
            name = check_name(agent_type, field="agent_type")
            given = {"limits": resources, "parent": parent, **rules}
            given |= {"weight": weight} if weight else {}
            done = await quotas.set_rules(self.client.quotas, name, given)
            return QuotaUsage(done.quota)
        request = quotas_pb2.SetQuotaRequest(
            agent_type=check_name(agent_type, field="agent_type"),
            parent=check_name(parent, field="parent", optional=True),
            limits=limits_of(resources),
            weight=weight_of(weight),
        )
        return QuotaUsage((await self.client.quotas.set_quota(request)).quota)

    async def set_quota_rule(self, agent_type: str, name: str, rule: str) -> QuotaUsage:
        """Give a quota a rule that adjusts it by itself, or another of that name, and leave all else as it is.

        rule: "waits>5m, fleet<70%: nominal+20%, for=10m" (docs/quotas.md).
        Raises InvalidRequest, Rejected (UNKNOWN_QUOTA, QUOTA_CHANGED, LIMIT_REACHED).
        """
        message = adjustment_of(check_name(name, field="name"), rule, field="rule")
        quota = check_name(agent_type, field="agent_type")
        return QuotaUsage((await quotas.put_adjustment(self.client.quotas, quota, message)).quota)

    async def remove_quota_rule(self, agent_type: str, name: str) -> QuotaUsage:
        """Take a rule away; what it did is taken back at once. Raises as above."""
        quota = check_name(agent_type, field="agent_type")
        return QuotaUsage((await quotas.remove_adjustment(self.client.quotas, quota, name)).quota)

    async def delegate_budget(
        self,
        /,
        agent_id: str,
        amounts: Mapping[str, str | int],
        *,
        agent_type: str = "",
        quota: str = "",
        parent_token: str = "",
        ttl: Length = "1d",
    ) -> Delegation:
        """Hand on a part of a budget, `{"gpu": "2h", "api_quota.openai": 50000}`; who has the token may spend it.

        quota: whose budget; absent: the nearest one from the agent's type up. parent_token: a part of what was handed
        on to this agent. What is not spent within ttl, or until return_budget, goes back.
        Raises Rejected (BUDGET_EXCEEDED where less is left, UNKNOWN_DELEGATION), InvalidRequest.
        """
        token = new_token()
        request = quotas_pb2.DelegateBudgetRequest(
            agent_id=check_name(agent_id, field="agent_id"),
            agent_type=check_name(agent_type, field="agent_type", optional=True),
            amounts_unit_s={
                check_kind(kind, "amounts"): unit_s(kind, str(amount), f"amounts.{kind}")
                for kind, amount in amounts.items()
            },
            token=token,
            parent_token=parent_token,
            quota=check_name(quota, field="quota", optional=True),
            ttl_ms=length_ms(ttl, field="ttl"),
        )
        return Delegation((await self.client.quotas.delegate_budget(request)).delegation_id, token)

    async def return_budget(self, delegation: Delegation | int, /) -> None:
        """End a delegation, and all that were made of it: what is left goes back.

        Raises Rejected (UNKNOWN_DELEGATION, WRONG_OWNER).
        """
        ident = delegation if isinstance(delegation, int) else delegation.id
        await self.client.quotas.return_budget(quotas_pb2.ReturnBudgetRequest(delegation_id=ident))

    async def get_quota_usage(
        self, agent_type: str, *, at: int | Moment | None = None
    ) -> QuotaUsage:
        """What an agent type may hold, and holds; at: then, an index of the log or a time.

        Raises Rejected (UNKNOWN_QUOTA) where it was never seen, Compacted for what is no longer kept.
        """
        at_index, at_time_ms = index_or_ms(at, field="at")
        request = quotas_pb2.GetQuotaUsageRequest(
            agent_type=check_name(agent_type, field="agent_type"),
            at_index=at_index,
            at_time_ms=at_time_ms,
        )
        return QuotaUsage((await self.client.quotas.get_quota_usage(request)).quota)

    async def get_quota_tree(
        self, under: str = "root", *, agents: bool = False, at: int | Moment | None = None
    ) -> list[QuotaUsage]:
        """A node of the tree of quotas and all that stands below it, parents first; at: then, as above.

        agents: with what each agent holds, of at most 1,000 of them.
        Raises Rejected (UNKNOWN_QUOTA), Compacted.
        """
        at_index, at_time_ms = index_or_ms(at, field="at")
        request = quotas_pb2.ListQuotasRequest(
            with_implicit=True,
            with_entitlements=True,
            with_agents=agents,
            under=check_name(under, field="under"),
            at_index=at_index,
            at_time_ms=at_time_ms,
        )
        answer = await self.client.quotas.list_quotas(request)
        leaves: dict[str, list[quotas_pb2.AgentUsage]] = {}
        for agent in answer.agents:
            leaves.setdefault(agent.quota, []).append(agent)
        return [
            QuotaUsage(each, leaves.get(each.agent_type, ()))
            for each in parents_first(answer.quotas)
        ]
