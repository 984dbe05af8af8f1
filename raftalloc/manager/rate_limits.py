"""The rate limit methods of `ResourceManager`. See docs/guides/llm.md."""

import logging
from typing import TYPE_CHECKING

from raftalloc.api.v1 import throttle_pb2
from raftalloc.client.model.names import check_name
from raftalloc.client.model.patches.limits import limit_key
from raftalloc.client.model.rate_limits import (
    Bursts,
    PolicySettings,
    RateLimit,
    Rates,
    check_limit_key,
    parse_limit_edit,
    pattern_warnings,
)
from raftalloc.client.model.requests import Priority
from raftalloc.client.throttle.limiter import RateLimiter
from raftalloc.client.throttle.registry import Identity
from raftalloc.manager.base import ManagerBase

if TYPE_CHECKING:
    from raftalloc.client.throttle.registry import LimiterRegistry

_log = logging.getLogger(__name__)


class RateLimitMixin(ManagerBase):
    """Mixin that provides rate limits. `ResourceManager` documents units and errors."""

    def rate_limiter(
        self,
        name: str,
        *,
        agent_id: str = "",
        agent_type: str = "",
        priority: Priority = Priority.MEDIUM,
        workflow_id: str = "",
    ) -> RateLimiter:
        """Get the limiter for calls to a provider.

        This does no I/O, and equal arguments share one limiter, so it can be called per request.
        Until the limiter has made a call, a forked worker can use it too. The limiter
        of a cluster can be pickled, as its manager can.

        Args:
            name: The provider, as passed to `set_rate_limit`.
            agent_id: The calling agent, which selects its own limit and its quota's.
            agent_type: The caller's quota. Defaults to the type derived from `agent_id`.
            priority: Waiting limiters of higher priority are served first.
            workflow_id: The workflow that pays for the calls, in reports and workflow budgets.

        Returns:
            The limiter. An unknown `name` is reported by its `acquire`.
        """
        identity = Identity(name, agent_id, agent_type, priority, workflow_id)
        if self._connection is None and not self._is_closed:
            limiter = self._unbound_limiters.create(identity, self._get_limiters)
        else:
            registry = self._get_limiters()
            unbound = self._unbound_limiters.find(identity)
            limiter = unbound or registry.limiter(identity, self._get_limiters)
        limiter._recipe = _restore_limiter, (self, identity)
        return limiter

    def _get_limiters(self) -> LimiterRegistry:
        # Holds are renewed like leases, and share their connection.
        return self._connect().background.limiters

    async def set_rate_limit(
        self,
        name: str,
        *,
        requests: Rates = None,
        tokens: Rates = None,
        input_tokens: Rates = None,
        output_tokens: Rates = None,
        burst: Bursts | None = None,
        quota: str = "",
        agent_id: str = "",
        fallback_percent: int | None = None,
        fallback_clients: int | None = None,
        breaker: PolicySettings | None = None,
        adaptive: PolicySettings | None = None,
        concurrency: int | str | None = None,
        own_account: bool | None = None,
        each_agent: bool = False,
        nested: bool | None = None,
    ) -> RateLimit:
        """Create or change a rate limit. Only the rates and settings that you name change, and nothing is refilled.

        Args:
            name: The provider, such as "openai".
            requests: A rate such as "600/min", or a list of rates that all apply. Periods range
                from a second to a day. "none/day" removes the rate of one period, and "none" all of them.
            tokens: Rates of total tokens.
            input_tokens: Rates of input tokens.
            output_tokens: Rates of output tokens.
            burst: The most that can be admitted at once, such as `{"requests": 50}`. It belongs to
                the shortest period that you name, or to its own as in "500/day". A list gives several.
                The default, which "none" restores, is one period's amount.
                To reach 90% of the rate, it must cover the calls in flight, plus the refill during 20 ms
                or four round trips to the cluster, whichever is longer.
            quota: Restricts the limit to the agents in this quota's subtree, together.
            agent_id: Restricts the limit to this agent. It is not a pattern.
            fallback_percent: The percentage of each rate, at most 90, to set aside for limiters
                that cannot reach the cluster.
            fallback_clients: The number of equal shares of the fallback rate. Defaults to 8.
            breaker: False to disable the provider's circuit breaker, True for its defaults, or a dict with any of
                `failure_percent`, `minimum_calls`, `probes`, and the durations `window` and
                `open_for`.
            adaptive: False to keep the full rate after a 429, True for the defaults, or a dict with
                any of `min_percent`, `decrease_percent`, `increase_percent` and the duration `interval`.
            concurrency: The most requests in flight at once. It needs no rate, and "none" removes it.
            own_account: Whether `quota` or `agent_id` has its own account with the provider, so that its errors
                and those of other callers do not affect each other. With `each_agent`, every agent has its own.
            each_agent: Gives every agent under `quota`, or without one every agent, these rates for itself.
                A limit for an `agent_id`, or for each agent of a nearer quota, replaces it. The limits
                on the quota and the provider still cap the total.
            nested: With `each_agent`, whether the limit applies beside that of a higher quota, instead of
                replacing it. A scoped caller's is always nested.

        Returns:
            The limit, with defaults filled in.

        Raises:
            Rejected: The quota does not exist.
        """
        edit = parse_limit_edit(
            name,
            requests=requests,
            tokens=tokens,
            input_tokens=input_tokens,
            output_tokens=output_tokens,
            burst=burst,
            quota=quota,
            agent_id=agent_id,
            fallback_percent=fallback_percent,
            fallback_clients=fallback_clients,
            breaker=breaker,
            adaptive=adaptive,
            concurrency=concurrency,
            own_account=own_account,
            each_agent=each_agent,
            nested=nested,
        )
        response = await self._client.throttle.edit_limit(throttle_pb2.EditLimitRequest(patch=edit))
        key = limit_key(edit)
        self._connect().refresh_limiters(name)
        for warning in pattern_warnings(key):
            _log.warning("%s", warning)
        return RateLimit.of(response.status)

    async def get_rate_limit(
        self, name: str, *, quota: str = "", agent_id: str = "", each_agent: bool = False
    ) -> RateLimit:
        """Get a limit and its current levels. The arguments are those it was set with.

        Raises:
            Rejected: The limit does not exist (UNKNOWN_RATE_LIMIT).
        """
        request = throttle_pb2.GetLimitRequest(**check_limit_key(name, quota, agent_id, each_agent))
        return RateLimit.of((await self._client.throttle.get_limit(request)).status)

    async def list_rate_limits(self, name: str = "") -> list[RateLimit]:
        """List the limits of the provider `name`, or of all providers."""
        request = throttle_pb2.ListLimitsRequest(name=check_name(name, field="name", optional=True))
        return list(map(RateLimit.of, (await self._client.throttle.list_limits(request)).limits))

    async def delete_rate_limit(
        self, name: str, *, quota: str = "", agent_id: str = "", each_agent: bool = False
    ) -> None:
        """Delete one limit. Waiting calls that are left without a limit or a budget raise `Rejected`.

        Raises:
            Rejected: The limit does not exist (UNKNOWN_RATE_LIMIT).
        """
        request = throttle_pb2.DeleteLimitRequest(
            **check_limit_key(name, quota, agent_id, each_agent)
        )
        await self._client.throttle.delete_limit(request)
        self._connect().refresh_limiters(name)
        from raftalloc.manager.change_warnings import check_deleted_limit  # Slow to import.

        for warning in await check_deleted_limit(self._client, request):
            _log.warning("%s", warning)

    async def resume_provider(self, name: str, *, quota: str = "") -> None:
        """Clear a provider's billing block and pause, close its breaker and restore its rate.

        With `quota`, or for a caller that is confined to quotas, only their stops are cleared.

        Raises:
            Rejected: The provider has no limit (UNKNOWN_RATE_LIMIT).
        """
        request = throttle_pb2.ResumeProviderRequest(
            name=check_name(name, field="name"),
            quota=check_name(quota, field="quota", optional=True),
        )
        await self._client.throttle.resume_provider(request)
        self._connect().refresh_limiters(name)


def _restore_limiter(manager: RateLimitMixin, identity: Identity) -> RateLimiter:
    return manager.rate_limiter(**identity._asdict())
