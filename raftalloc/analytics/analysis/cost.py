"""Price usage with the stored price list, and find the largest savings."""

from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from raftalloc.analytics.analysis import bill_lines, idle
from raftalloc.analytics.analysis.history import Group, History, View, unit_hours
from raftalloc.analytics.analysis.removals import KeptNodes, idle_savings
from raftalloc.analytics.analysis.sizes import REDUCE, suggest_sizes
from raftalloc.analytics.analysis.wording import describe_amount
from raftalloc.analytics.rates import SCALED_PER_MICRO
from raftalloc.analytics.rollups.bills import (
    BILL_DIMENSIONS,
    BILL_MEASURES,
    Bill,
    BillKey,
    bills_to_proto,
    collect_bills,
)
from raftalloc.analytics.rollups.measures import (
    AGENT,
    AGENT_TYPE,
    DAY_MS,
    KIND,
    MODEL,
    OTHERS,
    PRICE_CLASS,
    PROVIDER,
    TEAM,
    WORKFLOW,
)
from raftalloc.analytics.rollups.reader import COARSE_DAYS_WARNING, Reader
from raftalloc.api.v1 import analytics_pb2
from raftalloc.core.model.accounting.billing import (
    CACHE_READ,
    CACHE_WRITE,
    CACHE_WRITE_1H,
    COST_NANOS,
    COSTED,
    INPUT,
    OUTPUT,
    TOKEN_DIMENSIONS,
    UNMETERED,
    UNMETERED_REQUESTS,
)
from raftalloc.core.model.accounting.costs import PricesSet
from raftalloc.core.model.accounting.price_history import effective_times, in_force
from raftalloc.core.model.accounting.pricing import (
    PriceTable,
    split_price_class,
    weigh,
)
from raftalloc.core.model.quantities import display_unit
from raftalloc.core.model.quotas.calendars import format_utc
from raftalloc.core.model.quotas.periods import TOKENS
from raftalloc.core.model.throttling.throttle import REQUESTS
from raftalloc.values.groupings import DAY, DayLister, grouped_fields

GROUPINGS: Final = ("team", "agent_type", "agent", "workflow", "pool", KIND, MODEL, DAY)
DEFAULT_PERIOD_MS: Final = 30 * DAY_MS
GROUPS_MAX: Final = 1_000
PAIRS_MAX: Final = 50_000
"""The rows of a report with two groupings, unless each also has daily costs."""
SAVINGS_MAX: Final = 10
FILLED_WARNINGS_MAX: Final = 5
NO_GROUP: Final = "(none)"
_FLEET_MEASURES: Final = ("idle", "out_of_service", "capacity", "overdrawn")
_FILL_RULES: Final = {
    CACHE_READ: "as input",
    CACHE_WRITE: "at up to 1.25 times input",
    CACHE_WRITE_1H: "at up to twice input",
}
_MILLION: Final = 1_000_000

Unpriced = dict[tuple[str, str, str, str], float]
"""Amounts by (kind or provider, model, node class or dimension, unit)."""
ModelCosts = dict[tuple[str, str], analytics_pb2.GroupCost]
"""Costs by (provider, model)."""


class Gaps(NamedTuple):
    """The counts of a bill that have no price of their own, by dimension.

    Attributes:
        unpriced: Those that cost nothing, and the calls of unknown cost under `UNMETERED`.
        filled: Those that are charged at the price of other tokens.
    """

    unpriced: dict[str, int]
    filled: dict[str, int]


class Pricing:
    """Converts usage to currency units at one time's prices, and collects the usage without one."""

    def __init__(self, table: PriceTable, unpriced: Unpriced) -> None:
        self.table = table
        self._rates = table.resources
        self.unpriced = unpriced
        self.filled = Counter[tuple[str, str, str]]()
        """The cost of the tokens without a price of their own, by (provider, model, dimension)."""

    def resource(self, kind: str, node_class: str, unit_ms: int) -> float:
        return self._rates.scaled_cost(kind, node_class, unit_ms) / (SCALED_PER_MICRO * _MILLION)

    def has_rate(self, kind: str, node_class: str) -> bool:
        return self._rates.has_rate(kind, node_class)

    def matches(self, kind: str, node_class: str) -> set[tuple[str, str]]:
        return set(self._rates.matches(kind, node_class))

    def check_resource(self, kind: str, node_class: str, unit_ms: int) -> bool:
        """Return whether usage has a price, and record it if not."""
        if not unit_ms or self.has_rate(kind, node_class):
            return True
        detail, _ = split_price_class(node_class)
        self.unpriced[kind, "", detail, f"{display_unit(kind)} x h"] += unit_hours(kind, unit_ms)
        return False

    def of_calls(self, provider: str, model: str) -> Mapping[str, int]:
        return call_prices(self.table, provider, model)

    def add_bill(
        self, cost: analytics_pb2.GroupCost, provider: str, model: str, bill: Bill
    ) -> None:
        """Add the cost of one model's use, and record its gaps."""
        prices = self.of_calls(provider, model)
        gaps = self.find_gaps(provider, model, bill)
        for name, count in gaps.unpriced.items():
            unit = REQUESTS if name == UNMETERED else name.rpartition("_")[2]
            self.unpriced[provider, model, COSTED.get(name, name), unit] += count
            cost.incomplete = True
        for name, count in gaps.filled.items():
            self.filled[provider, model, COSTED.get(name, name)] += weigh(prices, ((name, count),))
        cost.api += weigh(prices, tuple(bill.counts.items())) / _MILLION**2
        cost.estimated += weigh(prices, tuple(bill.estimated.items())) / _MILLION**2

    def find_gaps(self, provider: str, model: str, bill: Bill) -> Gaps:
        """Return the usage without a price of its own. Requests need none if their tokens have one."""
        table = self.table
        prices = self.of_calls(provider, model)
        of_model = table.calls.of_model(provider, model)
        listed = {} if model == OTHERS else of_model.stated
        has_own_cost = bool(bill.counts[COST_NANOS] if model == OTHERS else of_model.source)
        # A price of 0 says nothing about the other tokens, unless input and output are both free.
        is_free = listed.get(INPUT) == listed.get(OUTPUT) == 0
        has_token_price = any(map(listed.get, TOKEN_DIMENSIONS)) or is_free
        has_tokens = any(bill.counts[name] for name in (*TOKEN_DIMENSIONS, *COSTED, COST_NANOS))
        stand_ins = _count_stand_in_tokens(bill)
        unknown_calls = stand_ins.total()
        if table.charges_by_usage(provider, model):
            unknown_calls += bill.counts[UNMETERED_REQUESTS]
        gaps = Gaps({UNMETERED: unknown_calls} if unknown_calls > 0 else {}, {})
        unlisted = bill.counts - stand_ins - Counter({REQUESTS: unknown_calls})
        for name, count in unlisted.items():
            if COSTED.get(name, name) in listed or name in (COST_NANOS, UNMETERED_REQUESTS):
                continue
            if name == REQUESTS and has_tokens and (listed or has_own_cost):
                continue
            if name in COSTED and has_own_cost:
                continue
            if name != REQUESTS and has_token_price and (name in prices or is_free):
                gaps.filled[name] = count
            else:
                gaps.unpriced[name] = count
        return gaps


def call_prices(table: PriceTable, provider: str, model: str) -> Mapping[str, int]:
    """Return the prices of a model in the rollups. Of merged models, only their calls' own costs are known."""
    if model == OTHERS:
        return table.calls.of_carried_costs(provider)
    return table.of_calls(provider, model)


def _describe_filled(parts: Iterable[tuple[History, Pricing]]) -> Iterator[str]:
    """Name the costliest tokens that were charged at the price of other tokens."""
    filled = Counter[tuple[str, str, str]]()
    above_input = set()
    for _, pricing in parts:
        filled.update(pricing.filled)
        for provider, model, dimension in pricing.filled:
            prices = pricing.of_calls(provider, model)
            if prices.get(dimension) != prices.get(INPUT):
                above_input.add((provider, model, dimension))
    for (provider, model, dimension), _ in (+filled).most_common(FILLED_WARNINGS_MAX):
        of_model = f" of model {model}" if model else ""
        rule = _FILL_RULES.get(dimension, "at the model's highest price")
        if dimension in _FILL_RULES and (provider, model, dimension) not in above_input:
            rule = _FILL_RULES[CACHE_READ]  # Rules 13 charged cache writes so too.
        if dimension == TOKENS:  # A price for these would replace those of input and output.
            yield (
                f"calls to {provider}{of_model} did not split their tokens into input and output, "
                f"so those are charged {rule}"
            )
        else:
            yield (
                f"{provider}:{dimension}{of_model} has no price, so those tokens are charged {rule}; "
                "you can set a lower price with `raftalloc price set`"
            )


def _count_stand_in_tokens(bill: Bill) -> Counter[str]:
    """Return the tokens that 0.11.0 stored for calls without usage, one estimated input token each."""
    tokens = +bill.estimated
    requests = tokens.pop(REQUESTS, 0)
    del tokens[COST_NANOS]
    is_only_input = all(COSTED.get(name, name) == INPUT for name in tokens)
    return tokens if is_only_input and tokens.total() <= requests else Counter()


def analyze(
    reader: Reader,
    view: View,
    request: analytics_pb2.CostRequest,
    prices: PricesSet,
    *,
    list_days: DayLister | None = None,
) -> analytics_pb2.CostResponse:
    """Price the request's period. Costs by day need `list_days`."""
    view = view._replace(has_fleet=view.has_fleet and not selected_groups(request))
    history = History.for_request(reader, view, request, DEFAULT_PERIOD_MS)
    unpriced: Unpriced = defaultdict(float)
    parts = list(_split_by_price(history, prices, effective_times(prices), unpriced))
    is_by_day = DAY in (request.by, request.then_by)
    dates = {}
    if request.daily or is_by_day:
        assert list_days is not None, "costs by day need the days"
        dates = list_days(history.start_ms, history.until_ms)
    days = list(dates)
    listed_days = days if request.daily else []
    costs: dict[Group, analytics_pb2.GroupCost] = defaultdict(
        lambda: analytics_pb2.GroupCost(daily=[0] * len(listed_days))
    )
    bills: dict[BillKey, Bill] = defaultdict(Bill)
    models: ModelCosts = defaultdict(analytics_pb2.GroupCost)
    for part, pricing in parts:
        for at_ms, day in part.split(days[1:]):
            position = max(0, bisect_right(days, at_ms) - 1)
            date = dates[days[position]] if is_by_day else ""
            if is_by_day and day.period().from_ms != at_ms:
                history.warn(COARSE_DAYS_WARNING)
            for group, cost in _price_groups(day, pricing, request, bills, models, date).items():
                _add_cost(costs[group], cost)
                if listed_days:
                    costs[group].daily[position] += cost.total
    groups = _rank_groups(costs, PAIRS_MAX if request.then_by and not request.daily else GROUPS_MAX)
    if is_by_day:
        groups.sort(key=lambda each: (each.group == OTHERS, each.group, each.subgroup))
    # Each part costs several queries, and most dates change only the price of a model.
    resource_times = sorted({each.effective_ms for each in prices.prices})
    resource_parts = list(_split_by_price(history, prices, resource_times, unpriced))
    fleet = _price_fleet(history, resource_parts if view.has_fleet else (), prices)
    savings = [] if selected_groups(request) else list(_usage_savings(history, resource_parts))
    priced = [(part, pricing.resource) for part, pricing in resource_parts]
    kept = KeptNodes()
    savings += idle_savings(history, priced, kept)
    savings.sort(key=lambda each: (-each.amount, each.agent_type, each.kind))
    for warning in _describe_filled(parts):
        history.warn(warning)
    if not (prices.prices or prices.token_prices):
        history.warn("no prices are set; set them with `raftalloc price set`")
    report = analytics_pb2.CostResponse(
        period=history.period(),
        currency=prices.currency,
        groups=groups,
        total=sum(each.total for each in groups),
        estimated=sum(each.estimated for each in groups),
        api_usage=bills_to_proto(bills),
        api_costs=_rank_models(models),
        idle=sum(fleet["idle"].values()),
        out_of_service=sum(fleet["out_of_service"].values()),
        fleet=sum(fleet["capacity"].values()),
        overdrawn=sum(fleet["overdrawn"].values()),
        idle_pools=idle.price_pools(history, priced),
        unused_nodes=idle.price_unused_nodes(history, priced, kept),
        timezone=request.timezone,
        day_start_ms=listed_days,
        daily=_sum_days(groups) or [0] * len(listed_days),
        unpriced=[
            analytics_pb2.UnpricedUsage(
                name=name, model=model, detail=detail, amount=amount, unit=unit
            )
            for (name, model, detail, unit), amount in sorted(unpriced.items())
        ],
        # The spare nodes were checked as one set, so none is left out.
        savings=[
            each
            for rank, each in enumerate(savings)
            if each.amount > 0 and (rank < SAVINGS_MAX or each.nodes)
        ],
    )
    if request.lines:
        bill_lines.add_lines(report, parts, selected_groups(request))
    report.warnings.extend(history.warnings())
    return report


def price_groups_over_time(
    history: History, request: analytics_pb2.CostRequest, prices: PricesSet
) -> dict[str, analytics_pb2.GroupCost]:
    """Return the cost of every group, however many there are, and nothing else of the report."""
    costs: dict[str, analytics_pb2.GroupCost] = defaultdict(analytics_pb2.GroupCost)
    models: ModelCosts = defaultdict(analytics_pb2.GroupCost)
    times = effective_times(prices)
    for part, pricing in _split_by_price(history, prices, times, defaultdict(float)):
        for (name,), cost in _price_groups(
            part, pricing, request, defaultdict(Bill), models
        ).items():
            _add_cost(costs[name], cost)
    return costs


def selected_groups(request: analytics_pb2.CostRequest) -> dict[str, tuple[str]]:
    """Return the filters by which a request selects rows of another report."""
    names = (TEAM, AGENT_TYPE, AGENT, WORKFLOW, PROVIDER)
    return {name: (getattr(request, name),) for name in names if getattr(request, name)}


def _split_by_price(
    history: History, prices: PricesSet, times: Sequence[int], unpriced: Unpriced
) -> Iterator[tuple[History, Pricing]]:
    for at_ms, part in history.split(times):
        if (from_ms := part.period().from_ms) != at_ms:
            history.warn(
                f"the prices of {format_utc(at_ms)} are applied from {format_utc(from_ms)}: "
                "finer data is no longer kept"
            )
        yield part, Pricing(PriceTable(prices, at_ms), unpriced)


def _price_fleet(
    history: History, parts: Iterable[tuple[History, Pricing]], prices: PricesSet
) -> dict[str, dict[str, float]]:
    """Return the cost of `_FLEET_MEASURES` by kind, and warn of prices that do not fit the fleet."""
    costs: dict[str, dict[str, float]] = {name: defaultdict(float) for name in _FLEET_MEASURES}
    matched = set()
    unpriced = set()
    for part, pricing in parts:
        for (kind, label), values in part.totals(_FLEET_MEASURES, (KIND, PRICE_CLASS)).items():
            for name, unit_ms in zip(_FLEET_MEASURES, values, strict=True):
                costs[name][kind] += pricing.resource(kind, label, unit_ms)
            matched |= (keys := pricing.matches(kind, label))
            if not keys:
                unpriced.add(kind)
            elif len(keys) > 1:
                history.warn("on nodes with several GPU models, each GPU costs their mean price")
    if unpriced and (prices.prices or prices.token_prices):
        kinds = ", ".join(sorted(unpriced))
        history.warn(f"the fleet's cost leaves out capacity without a price: {kinds}")
    unmatched = {
        f"{each.kind}:{each.node_class}"
        for each in in_force(prices.prices, history.until_ms - 1).values()
        if each.node_class
        and each.kind in costs["capacity"]
        and (each.kind, each.node_class.casefold()) not in matched
    }
    if unmatched and not history.view.pool:
        names = ", ".join(sorted(unmatched))
        history.warn(f"no node class or GPU model in this period takes the price of {names}")
    return costs


def _price_groups(
    history: History,
    pricing: Pricing,
    request: analytics_pb2.CostRequest,
    bills: dict[BillKey, Bill],
    models: ModelCosts,
    date: str = "",
) -> dict[Group, analytics_pb2.GroupCost]:
    """Return each group's cost, and add to each model's bill and cost.

    By kind, API use goes under its provider. By day, everything goes under `date`.
    """
    groups: dict[Group, analytics_pb2.GroupCost] = defaultdict(analytics_pb2.GroupCost)
    fields = grouped_fields(request.by, request.then_by)
    only = selected_groups(request)
    owners = tuple(name for name in fields if name not in (KIND, MODEL, DAY))

    def group_of(names: Iterable[str], kind: str, model: str) -> analytics_pb2.GroupCost:
        values = {KIND: kind, MODEL: model, DAY: date, **dict(zip(owners, names, strict=False))}
        return groups[tuple(values[name] for name in fields)]

    usage = history.totals(("allocated", "reserved"), (*owners, KIND, PRICE_CLASS), **only)
    for (*names, kind, node_class), (allocated, reserved) in usage.items():
        cost = group_of(names, kind, "")
        cost.allocated += pricing.resource(kind, node_class, allocated)
        cost.reserved += pricing.resource(kind, node_class, reserved)
        cost.incomplete |= not pricing.check_resource(kind, node_class, allocated + reserved)
    calls = history.totals(BILL_MEASURES, (*owners, *BILL_DIMENSIONS), **only)
    for (*names, provider, model), bill in collect_bills(calls.items()).items():
        cost = analytics_pb2.GroupCost()
        pricing.add_bill(cost, provider, model, bill)
        _add_cost(group_of(names, provider, model), cost)
        _add_cost(models[provider, model], cost)
        bills["", provider, model].add(bill.counts, bill.estimated)
    for cost in groups.values():
        cost.total = cost.allocated + cost.reserved + cost.api
    return groups


def _add_cost(total: analytics_pb2.GroupCost, cost: analytics_pb2.GroupCost) -> None:
    total.allocated += cost.allocated
    total.reserved += cost.reserved
    total.api += cost.api
    total.estimated += cost.estimated
    total.total += cost.total
    total.incomplete |= cost.incomplete


def _sum_days(groups: Iterable[analytics_pb2.GroupCost]) -> list[float]:
    return [sum(day) for day in zip(*(each.daily for each in groups), strict=True)]


def _rank_groups(
    groups: Mapping[Group, analytics_pb2.GroupCost], most: int
) -> list[analytics_pb2.GroupCost]:
    """Sort the groups by cost, and combine those beyond `most`."""
    for names, cost in groups.items():
        cost.group, *subgroup = (name or NO_GROUP for name in names)
        cost.subgroup = "".join(subgroup)
        cost.estimated = max(0.0, cost.estimated)
    ranked = sorted(
        groups.values(),
        key=lambda each: (each.group == OTHERS, -each.total, each.group, each.subgroup),
    )
    if len(ranked) > most:
        rest = ranked[most - 1 :]
        ranked[most - 1 :] = [
            analytics_pb2.GroupCost(
                group=OTHERS, subgroup=rest[0].subgroup and OTHERS, daily=_sum_days(rest)
            )
        ]
        for cost in rest:
            _add_cost(ranked[-1], cost)
    return ranked


def _rank_models(models: ModelCosts) -> Iterator[analytics_pb2.ApiCost]:
    for (provider, model), cost in sorted(models.items(), key=lambda item: (-item[1].api, item[0])):
        yield analytics_pb2.ApiCost(
            provider=provider,
            model=model,
            cost=cost.api,
            estimated=max(0.0, cost.estimated),
            incomplete=cost.incomplete,
        )


def _usage_savings(
    history: History, parts: Iterable[tuple[History, Pricing]]
) -> Iterator[analytics_pb2.Saving]:
    measures = ("reported_requested", "reserved", "lost_work", "allocated")
    reported_hours: dict[tuple[str, str], float] = defaultdict(float)
    costs: dict[tuple[str, str], list[float]] = defaultdict(lambda: [0.0] * len(measures))
    for part, pricing in parts:
        usage = part.spread(measures, (AGENT_TYPE, KIND, PRICE_CLASS))
        for (agent_type, kind, node_class), values in usage.items():
            reported_hours[agent_type, kind] += unit_hours(kind, values[0])
            for position, unit_ms in enumerate(values):
                costs[agent_type, kind][position] += pricing.resource(kind, node_class, unit_ms)
    for size in suggest_sizes(history):
        key = size.agent_type, size.kind
        if size.advice != REDUCE or not reported_hours[key]:
            continue
        suggested, requested = (
            describe_amount(size.kind, each) for each in (size.suggested, size.requested)
        )
        yield analytics_pb2.Saving(
            reason="oversized",
            agent_type=size.agent_type,
            kind=size.kind,
            amount=size.saving_hours * costs[key][0] / reported_hours[key],
            suggestion=f"request {suggested} instead of {requested} for {size.agent_type}",
        )
    for (agent_type, kind), (_, reserved, lost, allocated) in costs.items():
        yield analytics_pb2.Saving(
            reason="idle_reservation",
            agent_type=agent_type,
            kind=kind,
            amount=reserved,
            suggestion=f"reserve less {kind} for {agent_type}, or set an idle timeout",
        )
        yield analytics_pb2.Saving(
            reason="preemption",
            agent_type=agent_type,
            kind=kind,
            amount=min(lost, allocated),
            suggestion=f"checkpoint the {kind} work of {agent_type}, or raise its priority",
        )
