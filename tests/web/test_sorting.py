"""Every sortable column of every page sorts by the value that it shows."""

import re
from itertools import pairwise

import pytest

from raftalloc.api.v1 import allocator_pb2, analytics_pb2, ledger_pb2
from tests.web.support import call_llm, open_site

pytestmark = [pytest.mark.cluster, pytest.mark.heavy]

SIZES = (9, 93, 1_500, 40_000)
"""As seconds, amounts or thousands of tokens, these have another order as text or by their first number."""
PAGES = [
    *[(path, {}) for path in ("", "fleet", "queue", "allocations", "workflows", "quotas")],
    *[(path, {}) for path in ("reservations", "limits", "bottlenecks", "efficiency")],
    *[(path, {}) for path in ("forecast", "tokens", "cost", "audit")],
    ("allocations", {"state": "ended"}),
    ("node", {"id": "gpus"}),
    ("quota", {"name": "team9"}),
    ("workflow", {"id": "flow"}),
    ("try", {"gpu": "4"}),
]
SECONDS = {"ms": 0.001, "s": 1, "m": 60, "h": 3600, "d": 86_400}
FACTORS = {"": 1, "K": 1e3, "M": 1e6, "B": 1e9}
WORDS = {"now": 0, "no": 0, "low": 1, "medium": 2, "high": 3, "critical": 4}
READ_COLUMN = """() => [...document.querySelectorAll("main th[aria-sort]")].map(heading =>
  [...heading.closest("table").tBodies[0].rows].map(row => row.cells[heading.cellIndex].innerText))"""


@pytest.fixture(scope="module")
def running_site(tmp_path_factory, program):
    with open_site(tmp_path_factory.mktemp("ui"), program("chromium"), replicas=1) as site:
        site.run(site.manager.register_node("gpus", {}, devices=["T4"] * len(SIZES)))
        prices = analytics_pb2.PriceList(
            rates=[ledger_pb2.Rate(kind="cpu", micros_per_hour=10**8)],
            token_rates=[{"provider": "api", "dimension": "tokens", "micros_per_million": 10**8}],
        )
        site.run(
            site.manager.client.analytics.set_prices(analytics_pb2.SetPricesRequest(prices=prices))
        )
        site.run(site.manager.set_rate_limit("api", requests=["9/s", "93/min", "1500/day"]))
        for size, priority in zip(SIZES, ("HIGH", "LOW", "CRITICAL", "MEDIUM"), strict=True):
            add_team(site, size, f"PRIORITY_{priority}")
        site.open_first_page()
        site.page.route("**/query/allocations", add_idle_times)
        yield site


def add_team(site, size, priority):
    manager, team = site.manager, f"team{size}"
    site.run(manager.register_node(f"node{size}", {"cpu": 3 * size}, attributes={"pool": team}))
    site.run(manager.register_node(f"db{size}", {"db_connections": size}, provider=True))
    budgets = {"cpu": f"{size * 1000}h/month", "tokens": f"{size * 10_000}/day"}
    site.run(manager.set_quota(team, {"cpu": 2 * size}, budgets=budgets))
    site.run(manager.reserve_resources(team, f"+{size}m", f"{size}s", {"cpu": 1}, agent_type=team))
    job = {"workflow_id": "flow", "duration_ms": (size + 600) * 1000}
    ended = site.submit(team, resources={"cpu": size * 1000}, **job)
    site.run(
        manager.client.allocator.terminate(
            allocator_pb2.TerminateRequest(allocation_id=ended, reason="test")
        )
    )
    site.submit(team, resources={"cpu": size * 1000}, **job)
    site.submit(team, resources={"gpu": 1000}, **job)
    site.submit(
        team, resources={"cpu": size * 2000}, wait_ms=(size + 600) * 1000, priority=priority, **job
    )
    site.run(call_llm(manager.client, team, team, "api", input_tokens=size * 1000))


def add_idle_times(route):
    """A card cannot have been idle for longer than the test has run."""
    response = route.fetch()
    body = response.json()
    holders = [each for each in body["data"]["allocations"] if each["devices"]]
    for holder, size in zip(holders, SIZES, strict=False):
        holder["gpu_idle_ms"] = size * 1000
    route.fulfill(response=response, json=body)


def read_value(text):
    """Return the quantity at the start of a cell, or None if it has none."""
    text = text.strip()
    if text in WORDS:
        return WORDS[text]
    if match := re.match(r"(in )?((?:\d+(?:ms|[smhd])\b ?)+)(ago)?", text):
        seconds = sum(int(n) * SECONDS[unit] for n, unit in re.findall(r"(\d+)(\w+)", match[2]))
        return -seconds if match[3] else seconds
    if match := re.match(r"([\d,]+) per (.)", text):
        return int(match[1].replace(",", "")) / SECONDS[match[2]]
    if match := re.match(r"(<?)(-?[\d,]+(?:\.\d+)?)([KMB]?)(?![\w.:-])", text):
        value = float(match[2].replace(",", "")) * FACTORS[match[3]]
        return value / 2 if match[1] else value
    return None


@pytest.mark.parametrize(("path", "params"), PAGES)
def test_each_column_sorts_by_its_value(site, path, params):
    titles = site.visit(path, **params).locator("th a").all_text_contents()
    assert titles
    for title in dict.fromkeys(titles):
        site.visit(path, sort=title, **params).locator("th[aria-sort]").first.wait_for()
        for texts in site.page.evaluate(READ_COLUMN):
            values = [value for value in map(read_value, texts) if value is not None]
            assert all(low <= high for low, high in pairwise(values)), (title, texts)


def test_budgets_sort_by_their_kind_and_then_their_size(site):
    site.visit("forecast", sort="Budget").locator("th[aria-sort]").first.wait_for()
    (texts,) = site.page.evaluate(READ_COLUMN)
    budgets = [(kind, read_value(size)) for kind, size in (text.split(None, 1) for text in texts)]
    assert len(budgets) == 2 * len(SIZES)
    assert budgets == sorted(budgets)
