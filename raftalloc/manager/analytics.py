"""The analysis and price methods of `ResourceManager`."""

import logging
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from raftalloc.api.v1 import analytics_pb2
from raftalloc.base.installation import require_complete
from raftalloc.client.model.names import check_name
from raftalloc.client.model.prices import TokenRates, build_price_list, to_price_patch
from raftalloc.client.stubs.billing_days import resolve_billing_time
from raftalloc.errors import InvalidRequest
from raftalloc.manager.usage import UsageMixin
from raftalloc.values.groupings import split_groupings
from raftalloc.values.kinds import parse_kind
from raftalloc.values.quantities import Amount
from raftalloc.values.times import Duration, Timestamp, is_bare_date, to_duration_ms

if TYPE_CHECKING:
    from raftalloc.replay.counterfactual.effect import ReplayEffect

_log = logging.getLogger(__name__)


class AnalyticsMixin(UsageMixin):
    """The results are messages of analytics.proto, whose amounts are in whole units."""

    async def analyze_trends(
        self,
        *,
        since: Duration | Timestamp = "7d",
        until: Duration | Timestamp | None = None,
        quota: str = "",
        pool: str = "",
        kind: str = "",
        by: str = "",
        step: Duration | None = None,
    ) -> analytics_pb2.TrendsResponse:
        """Get time series of capacity, demand, grants, waits and rejections.

        Args:
            since: Start of the period: a timestamp, or a duration before now.
            until: End of the period, in the same form. Defaults to now.
            quota: Count only the work in this quota's subtree.
            pool: Count only this pool's nodes, the work on them and the requests for them.
            kind: Return only this resource kind.
            by: Also split the amounts by "team", "agent_type", "workflow" or "pool".
            step: Length of a step, in whole minutes. By default there are at most 200 steps.

        Returns:
            The series, and the period that they cover.
        """
        request = analytics_pb2.TrendsRequest(
            kind=kind and parse_kind(kind, "kind"),
            by=check_name(by, field="by", optional=True),
            step_ms=to_duration_ms(step, field="step"),
            **await self._select(since, until, quota, pool),
        )
        return await self._client.analytics.trends(request)

    async def analyze_efficiency(
        self,
        *,
        since: Duration | Timestamp = "7d",
        until: Duration | Timestamp | None = None,
        quota: str = "",
        pool: str = "",
    ) -> analytics_pb2.EfficiencyResponse:
        """Compare requested with used resources. See `Allocation.report_use`.

        Args:
            since: Start of the period: a timestamp, or a duration before now.
            until: End of the period, in the same form. Defaults to now.
            quota: Count only the work in this quota's subtree.
            pool: Count only this pool's nodes, the work on them and the requests for them.

        Returns:
            The use and waste of each kind, and a suggested size for each agent type.
        """
        request = analytics_pb2.EfficiencyRequest(**await self._select(since, until, quota, pool))
        return await self._client.analytics.efficiency(request)

    async def analyze_bottlenecks(
        self,
        *,
        since: Duration | Timestamp = "24h",
        until: Duration | Timestamp | None = None,
        quota: str = "",
        pool: str = "",
        limit: int = 10,
    ) -> analytics_pb2.BottlenecksResponse:
        """Rank the causes of waiting and rejections.

        Args:
            since: Start of the period: a timestamp, or a duration before now.
            until: End of the period, in the same form. Defaults to now.
            quota: Count only the work in this quota's subtree.
            pool: Count only this pool's nodes, the work on them and the requests for them.
            limit: Number of bottlenecks to return, up to 1,000.

        Returns:
            The bottlenecks, largest first, each with a suggested change.
        """
        if type(limit) is not int or not 1 <= limit <= 1000:
            raise InvalidRequest("limit", "is out of range", "use an integer from 1 to 1000")
        selection = await self._select(since, until, quota, pool)
        request = analytics_pb2.BottlenecksRequest(limit=limit, **selection)
        return await self._client.analytics.bottlenecks(request)

    async def replay_bottleneck(
        self,
        bottleneck: analytics_pb2.Bottleneck,
        *,
        since: Duration | Timestamp = "24h",
        increase: Amount | None = None,
    ) -> "ReplayEffect":  # noqa: UP037 - `inspect.signature` evaluates it
        """Replay recent history in this process, with more of a bottleneck's resource or quota.

        Args:
            bottleneck: An item of `analyze_bottlenecks().bottlenecks`.
            since: Start of the replay: a timestamp, or a duration before now.
            increase: Amount to add. Defaults to the suggested one.

        Returns:
            The waits, grants and rejections `before` and `after` the change.

        Raises:
            InvalidRequest: No amount relieves the bottleneck, as for a rate limit.
            Forbidden: The caller may not read the raw log.
        """
        # Only a replay needs the state machine in the client's process.
        require_complete("a replay")
        from raftalloc.replay.counterfactual.effect import replay_relief
        from raftalloc.replay.counterfactual.source import ClusterSource

        if not isinstance(bottleneck, analytics_pb2.Bottleneck):
            remedy = "pass an item of analyze_bottlenecks().bottlenecks"
            raise InvalidRequest("bottleneck", "is not a Bottleneck", remedy)
        from_ms = await self._resolve_past_ms(since, "since")
        now_ms = await self._resolve_past_ms("1ms", "until")
        source = ClusterSource(self._client)
        return await replay_relief(source, bottleneck, from_ms, increase, until_ms=now_ms)

    async def analyze_forecast(
        self, *, kind: str = "", horizon: Duration = "7d", quota: str = "", pool: str = ""
    ) -> analytics_pb2.ForecastResponse:
        """Forecast hourly demand, and when capacity and budgets run out.

        Args:
            kind: Forecast only this resource kind.
            horizon: How far to forecast, from an hour to 90 days.
            quota: Forecast only this quota's subtree, against its limits.
            pool: Forecast only this pool's nodes, the work on them and the requests for them.

        Returns:
            The forecasts with their 80% intervals and backtested errors. With too little history,
            a kind has a `note` instead.
        """
        request = analytics_pb2.ForecastRequest(
            kind=kind and parse_kind(kind, "kind"),
            horizon_ms=to_duration_ms(horizon, field="horizon"),
            quota=check_name(quota, field="quota", optional=True),
            pool=check_name(pool, field="pool", optional=True),
        )
        return await self._client.analytics.forecast(request)

    async def analyze_cost(
        self,
        by: str | Sequence[str] = "team",
        *,
        since: Duration | Timestamp = "30d",
        until: Duration | Timestamp | None = None,
        quota: str = "",
        pool: str = "",
        month: str = "",
        timezone: str = "",
        workflow: str = "",
        daily: bool = False,
        lines: bool = False,
    ) -> analytics_pb2.CostResponse:
        """Price usage and API tokens with the prices from `set_prices`.

        Args:
            by: Field to group by: "team", "agent_type", "agent", "workflow", "pool", "kind",
                "model" or "day", or two of them. The second is each group's `subgroup`.
            since: Start of the period: a timestamp, or a duration before now.
            until: End of the period, in the same form. Defaults to now.
            quota: Count only the work in this quota's subtree.
            pool: Count only this pool's nodes, the work on them and the requests for them.
            month: A calendar month in place of `since` and `until`: "2026-11", "this" or "last".
            timezone: IANA time zone of `month` and of days. Defaults to the price list's.
            workflow: Count only this workflow.
            daily: Also return the cost of each day.
            lines: Also return `lines`, one for each quota and item. Their `quantity` and `amount`
                are decimal strings, and the amounts add up to `total`.

        Returns:
            The cost of each group, the usage that has no price, and the largest savings.
        """
        by, then_by = split_groupings(by)
        request = analytics_pb2.CostRequest(
            by=check_name(by, field="by"),
            then_by=check_name(then_by, field="by", optional=True),
            month=check_name(month, field="month", optional=True),
            timezone=check_name(timezone, field="timezone", optional=True),
            workflow=check_name(workflow, field="workflow", optional=True),
            daily=bool(daily),
            lines=bool(lines),
            **await self._select(since, until, quota, pool, billing_zone=timezone),
        )
        if since == "30d" and until is None:  # The server then chooses the start.
            request.ClearField("from_ms")
        return await self._client.analytics.cost(request)

    async def set_prices(
        self,
        rates: Mapping[str, Amount | Mapping[str, Amount]],
        *,
        token_rates: TokenRates | None = None,
        currency: str = "",
        timezone: str = "",
        discounts: Mapping[str, Amount] | None = None,
    ) -> None:
        """Put these prices in force from now, and end the others, apart from imported ones.

        Only a cluster's very first prices also cover its past. See also `update_prices`.

        Args:
            rates: Price per unit-hour by resource kind, as for `usage_report`.
            token_rates: Price per million, by provider and then by "input_tokens", "output_tokens",
                "cache_read_tokens", "cache_write_tokens", "cache_write_1h_tokens", "tokens" or
                "requests". A model has a table within its provider's.
            currency: Label shown with costs, such as "USD". By default it stays.
            timezone: IANA time zone of billing months and calendar budgets. By default it stays.
            discounts: Percentages off the list prices of rate limits, such as `{"openai": "15%"}`.

        Raises:
            InvalidRequest: The list is full, or the currency cannot change.
        """
        prices = build_price_list(rates, token_rates or {}, currency, 0, timezone, discounts)
        await self._connect().flush_limiters()
        request = analytics_pb2.SetPricesRequest(prices=prices)
        _log_notes(await self._client.analytics.set_prices(request))

    async def update_prices(
        self,
        rates: Mapping[str, Amount | Mapping[str, Amount]] | None = None,
        *,
        token_rates: TokenRates | None = None,
        currency: str = "",
        effective: Timestamp | None = None,
        timezone: str = "",
        discounts: Mapping[str, Amount] | None = None,
    ) -> None:
        """Add or change prices, and keep the others. Budgets are not charged again.

        The old and the new total of repriced bills are logged as a warning, and so is earlier usage
        that stays without a price.

        Args:
            rates: Prices of resources, as for `set_prices`.
            token_rates: Prices of API use, such as `{"openai": {"gpt-4o": {"input_tokens": 2.5}}}`.
            currency: A new label to show with costs. Once usage has been billed, it needs a past `effective`.
            effective: The time from which they apply. By default that is now, but a cluster's very first
                prices also cover its past. A date without a time or zone is a day of the billing zone.
            timezone: A new time zone for billing months and calendar budgets.
            discounts: Percentages off list prices, as for `set_prices`. "0%" ends one.

        Raises:
            InvalidRequest: The list is full, or the currency cannot change.
        """
        await self._connect().flush_limiters()
        effective_ms = 0
        if effective is not None:
            zone = check_name(timezone, field="timezone", optional=True)
            effective_ms = await resolve_billing_time(
                self._client.analytics, effective, field="effective", zone=zone
            )
        given = build_price_list(
            rates or {}, token_rates or {}, currency, effective_ms, timezone, discounts
        )
        patch = to_price_patch(given)
        patch.effective_ms = effective_ms
        if effective is not None and is_bare_date(effective):
            patch.day_start_ms = effective_ms
        request = analytics_pb2.EditPricesRequest(patch=patch)
        _log_notes(await self._client.analytics.edit_prices(request))

    async def get_prices(self) -> analytics_pb2.PriceList:
        """Get the cluster's price list.

        Returns:
            The history of prices, in millionths of the currency unit. An import is one entry.
        """
        request = analytics_pb2.GetPricesRequest(summarize_imports=True)
        return (await self._client.analytics.get_prices(request)).prices

    async def _select(
        self,
        since: Duration | Timestamp,
        until: Duration | Timestamp | None,
        quota: str,
        pool: str,
        billing_zone: str | None = None,
    ) -> dict[str, Any]:
        """Return the fields that requests for a period share."""
        await self._connect().flush_limiters()
        return {
            "from_ms": max(1, await self._resolve_past_ms(since, "since", billing_zone)),
            "until_ms": 0
            if until is None
            else await self._resolve_past_ms(until, "until", billing_zone),
            "quota": check_name(quota, field="quota", optional=True),
            "pool": check_name(pool, field="pool", optional=True),
        }


def _log_notes(
    response: analytics_pb2.SetPricesResponse | analytics_pb2.EditPricesResponse,
) -> None:
    for note in (*response.notes, *response.budget_warnings):
        _log.warning("%s", note)
