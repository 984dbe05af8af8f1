"""The query about billed API use: totals and time series by caller, provider or model."""

from collections import Counter, defaultdict
from typing import TYPE_CHECKING, Final

from raftalloc.analytics.rollups.bills import BILL_MEASURES, Bill, collect_bills
from raftalloc.analytics.rollups.measures import DAY_MS, HOUR_MS, KIND, MINUTE_MS, MODEL, OTHERS
from raftalloc.api.v1.rollups_pb2 import RollupsRequest, RollupsResponse
from raftalloc.core.model.accounting.billing import COSTED, TOKEN_DIMENSIONS
from raftalloc.core.model.throttling.throttle import REQUESTS
from raftalloc.web.arguments import parse_message, take_text
from raftalloc.web.history import resolve_start

if TYPE_CHECKING:
    from raftalloc.client.client import Client
    from raftalloc.web.arguments import Arguments

SERIES_MAX: Final = 7
STEPS_MAX: Final = 150
_STEPS_MS: Final = (
    *(minutes * MINUTE_MS for minutes in (1, 2, 5, 10, 30)),
    *(hours * HOUR_MS for hours in (1, 2, 6, 12, 24)),
)
_FILTERS: Final = ("provider", "workflow", "team", "agent_type", "agent")
MINUTES_KEPT_MS: Final = 7 * DAY_MS


async def summarize_use(client: Client, arguments: Arguments) -> dict[str, object]:
    """Return the totals of each group of `by`, largest first, and the series of the largest.

    `edges_ms` bounds the steps. A workflow's series cover only the hours in which it made calls.
    """
    by = take_text(arguments, "by")
    filters = {name: take_text(arguments, name) for name in _FILTERS}
    request = parse_message(resolve_start(arguments, "from_ms"), RollupsRequest)
    request.measures[:] = BILL_MEASURES
    request.group_by[:] = [by, KIND]
    for name, value in filters.items():
        if value:
            request.filters.add(dimension=name, values=[value])
    totals = await client.usage.rollups(request)
    bills = {name: bill for (name, _), bill in _collect(totals).items()}
    failed = _count_failed(totals)
    # Rate limits do not record the model, so a failure cannot be attributed to one.
    failed_by_name = +failed if by != MODEL else Counter[str]()
    bills |= {name: Bill() for name in failed_by_name.keys() - bills}
    names = sorted(bills, key=lambda n: (-_tokens(bills[n].counts), -bills[n].counts[REQUESTS], n))
    groups = [
        {
            "name": name,
            "counts": bills[name].counts,
            "tokens": _tokens(bills[name].counts),
            "failed": failed_by_name[name],
            "estimated": max(_tokens(bills[name].estimated), 0),
        }
        for name in names
    ]
    result: dict[str, object] = {
        "groups": groups,
        "failed": max(failed.total(), 0),
        "warnings": list(totals.warnings),
    }
    if not groups:
        return result | {"edges_ms": [], "series": []}
    request.from_ms = max(totals.from_ms, totals.first_ms)
    if filters["workflow"]:
        await _narrow_to_calls(client, request)
    least_ms = ((request.until_ms or totals.until_ms) - request.from_ms) // STEPS_MAX
    if totals.until_ms - request.from_ms >= MINUTES_KEPT_MS:
        least_ms = max(least_ms, HOUR_MS)
    request.step_ms = next((step for step in _STEPS_MS if step >= least_ms), DAY_MS)
    return result | await _read_series(client, request, names)


def _count_failed(totals: RollupsResponse) -> Counter[str]:
    """Count the calls that a rate limit admitted and the provider did not bill, by group."""
    failed = Counter[str]()
    for row in totals.rows:
        name, dimension = row.group
        billed, _, _, metered = map(int, row.values)
        failed[name] += (metered - billed) * (dimension == REQUESTS)
    return failed


async def _narrow_to_calls(client: Client, request: RollupsRequest) -> None:
    request.step_ms = HOUR_MS
    hours = await client.usage.rollups(request)
    if hours.rows:
        request.from_ms = max(request.from_ms, hours.rows[0].start_ms)
        end_ms = hours.rows[-1].start_ms + HOUR_MS
        request.until_ms = end_ms if end_ms < hours.until_ms else 0


async def _read_series(
    client: Client, request: RollupsRequest, names: list[str]
) -> dict[str, object]:
    """Return the counts per step of the first names, and of the rest combined."""
    by = request.group_by[0]
    step_ms = request.step_ms
    largest = [name for name in names if name != OTHERS][:SERIES_MAX]
    overall = RollupsRequest()
    overall.CopyFrom(request)
    overall.group_by[:] = [KIND]
    has_rest = len(largest) < len(names)
    if has_rest:
        request.filters.add(dimension=by, values=largest)
    response = await client.usage.rollups(request)
    bills = _collect(response, step_ms)
    steps = range(response.from_ms // step_ms, response.until_ms // step_ms + 1)
    if request.until_ms:
        steps = steps[: -(-response.until_ms // step_ms) - steps.start]
    counts = {name: [bills[name, step].counts for step in steps] for name in largest}
    if has_rest:
        bills = _collect(await client.usage.rollups(overall), step_ms)
        counts[OTHERS] = [
            bills["", step].counts - sum((each[at] for each in counts.values()), Counter())
            for at, step in enumerate(steps)
        ]
    return {
        "step_ms": step_ms,
        "edges_ms": [response.from_ms, *(step * step_ms for step in steps[1:]), response.until_ms],
        "series": [
            {"name": name, "tokens": [*map(_tokens, each)], "requests": [c[REQUESTS] for c in each]}
            for name, each in counts.items()
        ],
    }


def _collect(response: RollupsResponse, step_ms: int = 0) -> dict[tuple[str, int], Bill]:
    """Return the bills by group and step number."""
    rows = defaultdict(list)
    for row in response.rows:
        *name, stored = row.group
        dimension = COSTED.get(stored, stored)
        values = [int(value) for value in row.values]
        rows[step_ms and row.start_ms // step_ms].append(((*name, "", "", dimension), values))
    bills: dict[tuple[str, int], Bill] = defaultdict(Bill)
    for step, each in rows.items():
        bills |= {(name, step): bill for (name, _, _), bill in collect_bills(each).items()}
    return bills


def _tokens(counts: Counter[str]) -> int:
    return sum(counts[name] for name in TOKEN_DIMENSIONS)
