"""Chromium answers an operator's and a tenant's daily questions, on one real replica."""

import csv
import re
from dataclasses import replace
from types import SimpleNamespace

import pytest
from playwright.sync_api import expect

from raftalloc.api.v1 import (
    allocator_pb2,
    analytics_pb2,
    fleet_pb2,
    ledger_pb2,
    throttle_pb2,
    types_pb2,
)
from raftalloc.cli.arguments import parse_constraints
from raftalloc.client.client import Client
from raftalloc.server.worker import analysis_tasks
from raftalloc.web import cost
from raftalloc.web.encoding import encode
from tests.analytics.analysis.recorded import DAY, RecordedLog
from tests.core.support.budgets import set_prices
from tests.core.support.commands import allocate, node
from tests.web.locators import cells, fact, figure, panel
from tests.web.support import call_llm, open_site
from tools.support.browser import FIND_CLIPPED, FIND_OVERPRINTED, SETTLED

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

FLOW = "review-7"
LONG = "=a-name-that-is-far-too-long-for-any-column-of-a-table"
HOUR_MS = 3_600_000


@pytest.fixture(scope="module")
def running_site(tmp_path_factory, program):
    with open_site(tmp_path_factory.mktemp("ui"), program("chromium"), replicas=1) as site:
        site.run(configure(site.manager))
        run_workflow(site)
        add_other_work(site)
        site.open_first_page()
        yield site


async def configure(manager):
    for name in ("a100-1", "a100-2"):
        attributes = {"pool": "train", "zone": "north"}
        await manager.register_node(name, {"cpu": 8}, devices=["A100"] * 4, attributes=attributes)
    await manager.client.fleet.cordon(fleet_pb2.CordonRequest(node_id="a100-2"))
    large = dict.fromkeys(("cpu", "memory", "disk", "disk.nvme", "network", "cache"), 900_000)
    await manager.register_node(LONG, large, devices=["T4"], attributes={"pool": "bulk"})
    await manager.register_node("postgres", {"db_connections": 100}, provider=True)
    await manager.set_queue(preemption="lower_priority", grace="10m", min_run=0)
    for name in ("openai", "feed"):
        await manager.set_rate_limit(name, requests="600/min")
    rates = {"cpu": 0, "gpu": 0, "db_connections": 0, "disk": 10**10}
    tokens = {"provider": "openai", "dimension": "tokens", "micros_per_million": 2_000_000}
    prices = analytics_pb2.PriceList(
        rates=[ledger_pb2.Rate(kind=kind, micros_per_hour=rate) for kind, rate in rates.items()],
        token_rates=[tokens],
        currency="USD",
    )
    await manager.client.analytics.set_prices(analytics_pb2.SetPricesRequest(prices=prices))
    await manager.set_quota("risk", {"cpu": 1600}, workflow_budgets={"cost": "10"})
    await manager.set_quota("trainer", {}, parent="risk")
    await manager.set_quota("gaps", {"cpu": 1500, "db_connections": 4}, parent="risk")
    await manager.set_quota(LONG, {}, nominal={"disk": 100_000}, budgets={"gpu": "100h/month"})
    await manager.reserve_resources(
        LONG, resources={"cpu": 96, "memory": 384_000}, standing=True, agent_type=LONG
    )


def run_workflow(site):
    """One job is preempted, its preemptor terminated, one request cancelled and one rejected."""
    client = site.manager.client
    job = {
        "workflow_id": FLOW,
        "resources": {"gpu": 4000},
        "gpu_models": ["A100"],
        "constraints": [types_pb2.Constraint(key="zone", operator="OPERATOR_IN", values=["north"])],
    }
    victim = site.submit("trainer_1", priority="PRIORITY_LOW", **job)
    site.urgent = site.submit("trainer_2", priority="PRIORITY_HIGH", wait_ms=HOUR_MS, **job)
    site.run(call_llm(client, "trainer_1", FLOW, input_tokens=1_500_000, output_tokens=500_000))
    release = {"allocation_id": victim, "fencing_token": 1, "agent_id": "trainer_1"}
    site.run(client.allocator.release(allocator_pb2.ReleaseRequest(**release)))
    site.cancelled = site.submit("trainer_3", wait_ms=HOUR_MS, **job)
    site.run(client.allocator.allocate(allocator_pb2.AllocateRequest(agent_id="trainer_3", **job)))
    for subject, reason in ((site.cancelled, "duplicate"), (site.urgent, "wrong data set")):
        request = allocator_pb2.TerminateRequest(allocation_id=subject, reason=reason)
        site.run(client.allocator.terminate(request))


def add_other_work(site):
    client = site.manager.client
    site.submit("trainer_9", resources={"cpu": 1000, "gpu": 500}, gpu_models=["A100"])
    site.submit("gaps_1", resources={"cpu": 767_000, "db_connections": 4000})
    site.submit("gaps_2", resources={"db_connections": 1000}, wait_ms=HOUR_MS)
    held = site.submit(LONG, workflow_id=LONG, resources={"disk": 500_000 * 1024})
    token = site.run(
        client.allocator.get(allocator_pb2.GetRequest(id=held))
    ).allocation.fencing_token
    report = analytics_pb2.ReportUseRequest(
        allocation_id=held, fencing_token=token, agent_id=LONG, used={"disk": 1024}, window_ms=1
    )
    site.run(client.analytics.report_use(report))
    site.run(call_llm(client, LONG, LONG, input_tokens=900_000))


def age_calls(route):
    """Answer as if the last call were old. A workflow is live for some minutes after one."""
    data = {"first_ms": 1, "last_ms": 2, "is_calling": False}
    route.fulfill(body=encode({"data": data, "age_ms": 0, "lifetime_ms": 60_000}))


def test_an_ended_workflow_is_found_with_its_timeline_usage_and_budget(site):
    main = site.visit("search", q="VIEW-7")
    with site.page.route("**/query/workflow_calls", age_calls):
        panel(main, "Workflows").get_by_role("link", name=FLOW).click()
        expect(main.locator("h1 .badge")).to_have_text("ended")
    expect(cells(main, "Outcome")).to_contain_text(
        [f"preempted for {site.urgent}", "by local: wrong data set", "duplicate", "rejected"]
    )
    for style, count in (("used", 2), ("borrowed", 2), ("lost", 2)):
        expect(main.locator(f".track i.{style}")).to_have_count(count)
    expect(main.locator('.track i[title^="2,000,000 tokens"]')).to_have_count(1)
    expect(figure(main, "Cost")).to_have_text("4.00")
    expect(cells(main, "Output")).to_have_text("500,000")
    expect(cells(panel(main, "Budget"), "Available")).to_have_text("6.00")


def test_a_workflow_without_a_balance_is_compared_with_its_budget(site):
    """A budget that is set afterwards has no balance, like one that expired after an idle day."""
    site.run(call_llm(site.manager.client, "late", "old", provider="openai", input_tokens=1000))
    site.run(site.manager.set_quota("late", {}, workflow_budgets={"tokens.openai": "4000"}))
    expect(cells(site.visit("workflow", id="old"), "Taken")).to_have_text("25%")


def test_ended_work_shows_its_request_and_the_operator_who_ended_it(site):
    main = site.visit("allocations", state="ended")
    main.get_by_label("Agent or workflow").fill("INER_2")
    expect(cells(main, "ID")).to_have_text([str(site.urgent)])
    cells(main, "ID").get_by_role("link").click()
    request = {"GPU models": "A100", "Constraints": "zone in north", "Duration": "1h"}
    for label, text in {**request, "Ended by": "local", "Reason given": "wrong data set"}.items():
        expect(fact(main, label)).to_have_text(text)
    site.visit("allocations", state="ended", agent_id="trainer_3")
    cells(main, "ID").get_by_role("link", name=str(site.cancelled)).click()
    for label, text in {**request, "Reason given": "duplicate"}.items():
        expect(fact(main, label)).to_have_text(text)


def test_rate_limits_lead_to_the_callers_that_use_the_tokens(site):
    main = site.visit("limits")
    expect(panel(main, "openai")).to_contain_text("tokens per minute")
    panel(main, "openai").get_by_role("link", name="Callers and history").click()
    expect(cells(main, "Agent type")).to_contain_text(["trainer", LONG])
    expect(cells(main, "Tokens")).to_contain_text(["2,000,000", "900,000"])
    expect(main.get_by_role("group", name="Tokens per minute")).to_contain_text("trainer")
    main.get_by_role("link", name="trainer").click()
    expect(cells(main, "Workflow")).to_have_text([FLOW])


def test_cost_of_last_month_and_of_a_date_range_follows_the_billing_zone(site):
    """Months of history come from the real analysis of a log on a virtual clock."""
    prices = replace(set_prices({"cpu": 1}, {}), timezone="Europe/Berlin")
    log = RecordedLog(prices, node("n", cpu=3000), allocate(cpu=1000))
    log.at(65 * DAY)  # From 4 October to 8 December 2024.

    async def get_prices(_request):
        return analytics_pb2.GetPricesResponse(prices={"timezone": prices.timezone})

    async def analyze(request):
        return log.analyze(
            SimpleNamespace(analyze=analysis_tasks._price), request, log.state.prices
        )

    def reply(route):
        client = SimpleNamespace(analytics=SimpleNamespace(get_prices=get_prices, cost=analyze))
        data = site.run(cost.read_cost(client, route.request.post_data_json))
        route.fulfill(body=encode({"data": data, "age_ms": 0, "lifetime_ms": HOUR_MS}))

    with site.page.route("**/query/cost", reply):
        main = site.visit("cost", month="2024-10")
        expect(main.locator(".summary")).to_contain_text("Oct 4, 2024, 02:00, when the data begins")
        main.get_by_label("Month").select_option(label="Last month")
        expect(figure(main, "Charged to tenants")).to_have_text("720.00")
        expect(figure(main, "Whole fleet")).to_have_text("2,160.00")
        expect(main.locator(".summary")).to_contain_text("Nov 1, 2024, 00:00 to Dec 1, 2024, 00:00")
        main.get_by_label("First day").fill("2024-10-26")
        main.get_by_label("Last day").fill("2024-10-27")  # This day has 25 hours.
        expect(figure(main, "Charged to tenants")).to_have_text("49.00")
        expect(main.locator(".u-value")).to_have_text(["latest", "25.00"])


def test_cost_is_exported_and_drills_down_to_a_workflow(site):
    main = site.visit("cost", **{"from": "2025-01-01"})
    with site.page.expect_download() as download:
        main.get_by_role("button", name="Export CSV").click()
    rows = {
        row["team"]: row for row in csv.DictReader(download.value.path().read_text().splitlines())
    }
    assert (float(rows["risk"]["total"]), float(rows[f"'{LONG}"]["api"])) == (4, 1.8)
    for name in ("risk", "trainer", FLOW):
        main.get_by_role("link", name=name, exact=True).click()
    expect(figure(main, "Cost")).to_have_text("4.00")
    site.visit("cost", **{"from": "2025-02-02", "to": "2025-02-01"})
    expect(main.locator(".problem")).to_contain_text("before the first day")


def test_fleet_counts_free_gpus_by_model_and_capacity_by_pool(site):
    main = site.visit("fleet")
    a100 = panel(main, "GPUs by model").locator("tr", has_text="A100")
    for title, text in {"Total": "8", "Allocated": "1", "Out of service": "4", "Free": "3"}.items():
        expect(cells(a100, title)).to_have_text(text)
    expect(cells(main.locator("tr", has_text="train"), "Free cpu")).to_have_text("7 of 16 cores")


def test_tables_sort_by_value_in_both_directions(site):
    main = site.visit("quotas", kind="cpu", q="a")
    heading = main.locator("thead").get_by_role("link", name="In use")
    heading.click()
    expect(cells(main, "In use")).to_contain_text(["864", "768", "767", "96", "1", "\u2013"])
    heading.click()
    expect(cells(main, "In use")).to_contain_text(["1", "96", "767", "768", "864", "\u2013"])
    heading.click()
    expect(main.locator("[aria-sort]")).to_have_count(0)


def test_trends_by_pool_omit_the_total_keep_colors_and_zoom(site):
    main = site.visit("trends", by="pool")
    cpu, gpu = (main.get_by_role("group", name=kind, exact=True) for kind in ("cpu", "gpu"))
    expect(cpu.locator(".u-label")).to_have_text(["Time", "bulk", "train"])
    markers = [each.locator("tr", has_text="train").locator(".u-marker") for each in (cpu, gpu)]
    assert markers[0].get_attribute("style") == markers[1].get_attribute("style")

    plot = cpu.locator(".u-over")
    draw = "chart => chart.querySelector('canvas').toDataURL()"
    whole = cpu.evaluate(draw)
    plot.drag_to(plot, source_position={"x": 200, "y": 50}, target_position={"x": 350, "y": 50})
    expect(cpu.get_by_role("button", name="Reset zoom")).to_be_visible()
    assert cpu.evaluate(draw) != whole
    cpu.get_by_role("button", name="Reset zoom").click()
    plot.click()
    expect(main.locator("h1")).to_have_text("Fleet")


def test_quotas_show_the_tightest_kind_waiters_and_the_work_of_children(site):
    main = site.visit("quotas")
    row = main.locator("tr", has_text="gaps")
    shown = {"Kind": "db_connections", "Usage": "100%", "Waiting": "1", "Borrowed": "\u2013"}
    for title, text in shown.items():
        expect(cells(row, title)).to_have_text(text)
    main.get_by_role("link", name="risk").click()
    expect(main.locator(".summary")).to_have_text("2 allocations, 1 waiting request")
    main.get_by_role("button", name="Edit").click()
    site.page.get_by_label("Limit of cpu", exact=True).fill("10")
    site.page.get_by_role("button", name="Review changes").click()
    expect(site.page.locator("dialog .warn")).to_contain_text(
        "768 in use, above the new limit of 10"
    )
    site.page.keyboard.press("Escape")
    main.get_by_role("link", name="Allocations").click()
    expect(cells(main, "Agent")).to_have_text(["trainer_9", "gaps_1", "gaps_2"])


def test_efficiency_withholds_a_figure_that_few_reports_support(site):
    row = site.visit("efficiency").locator("tr", has_text="too few reports")
    expect(cells(row, "Kind")).to_have_text("disk GB")


def test_an_open_breaker_is_on_the_overview_and_not_an_administrative_change(site):
    failures = throttle_pb2.Feedback(failures=25)
    site.run(call_llm(site.manager.client, "reader", "", provider="feed", feedback=failures))
    main = site.visit("")
    expect(main.locator(".notices")).to_contain_text(re.compile("feed: .* is (half )?open"))
    expect(cells(site.visit("audit", name="feed"), "Action")).to_have_text(["SetRateLimit"])
    expect(site.visit("audit", name="feed", kind="rate_limit")).to_contain_text("closed -> open")
    expect(main).not_to_contain_text("until_ms")


def test_a_tenant_gets_its_own_answers_and_no_others(site):
    page = site.sign_in(site.issue_token("analyst", "viewer", quota="risk")[0])
    expect(page.locator(".user")).to_contain_text("analyst")
    main = site.visit("workflow", page, id=FLOW)
    expect(cells(panel(main, "Budget"), "Available")).to_have_text("6.00")
    expect(cells(main, "Outcome")).to_have_count(4)
    expect(cells(site.visit("workflows", page), "Workflow").locator("a")).to_have_text([FLOW])
    expect(figure(site.visit("tokens", page), "Tokens")).to_have_text("2,000,000")
    expect(figure(site.visit("cost", page), "Charged to tenants")).to_have_text("4.00")
    expect(site.visit("workflow", page, id=LONG)).to_contain_text("Nothing that you can see")
    site.run(site.manager.register_node("foreign", {"cache.local": 1}))
    site.submit("rival_1", resources={"cache.local": 1})
    expect(site.visit("node", page, id="foreign")).to_contain_text("Nothing that you can see")
    page.context.close()


def test_a_tenant_sees_a_workflow_budget_that_is_set_above_its_quota(site):
    site.run(site.manager.set_quota("org", {}))
    for team in ("sales", "legal"):
        site.run(site.manager.set_quota(team, {}, parent="org"))
    token, _ = site.issue_token("seller", "agent", quota="sales")
    seller = Client(site.cluster.endpoints, tls=site.cluster.tls, token=token)
    site.run(call_llm(seller, "sales_1", "without-balance", input_tokens=1000))
    site.run(site.manager.set_quota("org", {}, workflow_budgets={"tokens.openai": "4000"}))
    site.run(call_llm(seller, "sales_1", "with-balance", input_tokens=2000))
    site.run(seller.close())
    page = site.sign_in(token)
    expect(page.locator(".user")).to_contain_text("seller")
    for workflow, spent in (("without-balance", "25%"), ("with-balance", "50%")):
        site.run(call_llm(site.manager.client, "legal_1", workflow, input_tokens=400))
        budget = panel(site.visit("workflow", page, id=workflow), "Budget")
        expect(cells(budget, "Taken")).to_have_text([spent])
        expect(cells(budget, "Quota")).to_contain_text("org")
        expect(cells(budget, "Quota").get_by_role("link")).to_have_count(0)
    page.context.close()


def test_a_decision_names_the_policy_of_its_pool(site):
    site.run(site.manager.create_pool("even", policy="spread"))
    for name in ("even-1", "even-2"):
        site.run(site.manager.register_node(name, {"cpu": 1}, attributes={"pool": "even"}))
    held = site.submit("rival_2", terms={"pool": "even"})
    expect(fact(site.visit("allocation", id=held), "Policy")).to_have_text("spread")


def test_a_recorded_decision_from_one_replica_leaves_no_stale_banner(site):
    decision = allocator_pb2.ExplainResponse(decision={"event": "Granted", "policy": "spread"})
    body = encode({"data": decision, "stale": True, "age_ms": 0, "lifetime_ms": 0})
    with site.page.route("**/query/explain", lambda route: route.fulfill(body=body)):
        expect(fact(site.visit("allocation", id=site.urgent), "Policy")).to_have_text("spread")
        expect(site.page.locator(".banner")).to_have_count(0)


def test_recurring_bookings_are_not_administrative_changes(site):
    series = {"duration": "1m", "resources": {"cpu": 1}, "cron": "0 */6 * * *"}
    assert site.run(site.manager.reserve_resources("sync", **series)).success
    expect(site.visit("audit", kind="reservation")).to_contain_text("ExtendSeries")
    main = site.visit("audit")
    expect(main).to_contain_text("SetRateLimit")
    expect(main).not_to_contain_text("ExtendSeries")


def test_no_page_clips_a_number_or_overprints_text(site):
    links = site.page.locator("nav a").evaluate_all("all => all.map(a => a.pathname.slice(1))")
    pages = [
        *((path, {}) for path in links),
        ("allocations", {"state": "ended"}),
        ("node", {"id": LONG}),
        ("quota", {"name": LONG}),
        ("workflow", {"id": FLOW}),
        ("workflow", {"id": LONG}),
    ]
    for path, params in pages:
        expect(site.visit(path, **params).locator(".problem")).to_have_count(0)
        for width in (1440, 390, 1280):
            site.page.set_viewport_size({"width": width, "height": 720})
            assert site.page.evaluate(FIND_CLIPPED) == [], (path, width)
            assert site.page.evaluate(FIND_OVERPRINTED) == [], (path, width)
    site.page.locator(".tile strong").first.evaluate("each => each.style.translate = '900px'")
    assert site.page.evaluate(FIND_CLIPPED), "the check must find a number outside its box"
    site.page.locator(".tile small").first.evaluate("each => each.style.translate = '0 -60px'")
    assert site.page.evaluate(FIND_OVERPRINTED), "the check must find a text on top of another"


def test_a_full_provider_is_named_and_leads_to_its_holders_and_waiters(site):
    name = "<img src=x>"
    site.run(site.manager.register_node(name, {"db_connections.orders": 2}, provider=True))
    for agent in ("holder", "waiter"):
        waiter = site.submit(agent, resources={"db_connections.orders": 2000}, wait_ms=HOUR_MS)
    for path, params in (
        ("", {}),
        ("queue", {}),
        ("allocation", {"id": waiter}),
        ("node", {"id": name}),
    ):
        main = site.visit(path, **params)
        line = main.locator(".shortage", has_text=f"{name}: 2 of 2 connections")
        expect(line).to_contain_text("; held by holder")
    line.get_by_role("link").click()
    expect(main.locator("tbody tr")).to_contain_text(["holder", "waiter"])
    expect(main.locator("tbody tr")).to_have_count(2)


@pytest.mark.parametrize(("node_part", "sections"), [({}, 0), ({"cpu": 1000}, 1)])
def test_nodes_are_discussed_only_for_a_request_that_needs_one(site, node_part, sections):
    # The workflow of the fixture still holds some of the 100 connections.
    request = site.submit(
        "late", resources={"db_connections": 100_000} | node_part, wait_ms=HOUR_MS
    )
    main = site.visit("allocation", id=request)
    expect(main.get_by_role("heading", name="Why it waits")).to_be_visible()
    expect(main.get_by_role("heading", name="Nodes")).to_have_count(sections)


@pytest.mark.parametrize(
    ("period", "percents", "drawn"),
    [
        ("6h", [9, 1, 8, 2, 7, 3, 6, 4, 5, 10], "02456789"),
        ("24h", [0, 0, 0, 5, 0, 0, 0, 0, 0, 100], "39"),
    ],
)
def test_overview_draws_the_busiest_kinds_in_different_colors(site, period, percents, drawn):
    trends = [
        {"metric": metric, "kind": f"disk.d{number}", "values": [value, value]}
        for number, percent in enumerate(percents)
        for metric, value in (("capacity", 100), ("allocated", percent))
    ]
    data = {"start_ms": 0, "step_ms": 60_000, "trends": trends, "warnings": []}
    body = encode({"data": data, "age_ms": 0, "lifetime_ms": 0})
    with site.page.route("**/query/trends", lambda route: route.fulfill(body=body)):
        chart = panel(site.visit("", range=period), "Utilization")
        expect(chart.locator(".u-label")).to_have_text(["Time", *(f"disk.d{n}" for n in drawn)])
        expect(chart).to_contain_text(f"{len(drawn)} of 10 kinds")
        markers = chart.locator(".u-series:not(:first-child) .u-marker")
        colors = markers.evaluate_all("all => all.map(each => each.style.borderColor)")
    assert len(set(colors)) == len(drawn)


POD = "pods/resnet-finetune-imagenet-7d9f8c6b5-worker-"


@pytest.fixture(scope="module")
def pods(running_site):
    """Two pods on a draining node, and five waiting requests, of which the last needs that node."""
    site, manager = running_site, running_site.manager
    site.run(manager.client.fleet.uncordon(fleet_pb2.UncordonRequest(node_id="a100-2")))
    for name in ("leaving", "staying"):
        site.run(manager.register_node(name, {"seats": 2}, attributes={"host": name}))
    site.run(manager.register_node("licences", {"licences": 1}, provider=True))

    def submit(name, resources, host="", **fields):
        constraints = parse_constraints([f"host={host}"] if host else [])
        return site.submit(POD + name, resources=resources, constraints=constraints, **fields)

    seat, licence = {"seats": 1000}, {"licences": 1000}
    running = [submit(str(n), seat, "leaving", duration_ms=n * 6 * HOUR_MS) for n in (0, 1)]
    submit("2", {"seats": 2000, **licence}, "staying")
    deadline_ms = site.run(manager.client.admin.status()).clock_ms + 3 * HOUR_MS
    site.run(
        manager.client.fleet.drain(
            fleet_pb2.DrainRequest(node_id="leaving", deadline_ms=deadline_ms)
        )
    )
    for number, resources in enumerate((seat, seat, licence, licence), 3):
        submit(str(number), resources, wait_ms=HOUR_MS)
    submit("7", seat, "leaving", wait_ms=HOUR_MS)
    return running


@pytest.mark.parametrize(("width", "rows"), [(390, 1), (1280, 5)])
def test_waiting_requests_are_on_the_first_screen_with_one_reason_each(site, pods, width, rows):
    site.visit("nothing")
    site.page.set_viewport_size({"width": width, "height": 800})
    main = site.visit("queue", q=POD)
    expect(main.locator(".cause")).to_have_count(5)
    expect(main.locator("tbody tr").nth(rows - 1)).to_be_in_viewport(ratio=1)
    expect(main.locator(".note:visible")).to_have_count(1)
    cause = main.get_by_role("row", name=f"{POD}7").locator(".cause")
    expect(cause).to_have_text("Its only node, leaving, is draining")


def test_back_keeps_the_scroll_position(site, pods):
    site.page.set_viewport_size({"width": 390, "height": 800})
    cause = site.visit("queue").locator(".cause").last
    cause.evaluate("each => each.scrollIntoView()")
    position = site.page.evaluate("scrollY")
    assert position > 0
    cause.click()
    expect(site.page.locator("main .verdict")).to_be_visible()
    site.page.go_back()
    site.page.wait_for_selector(SETTLED)
    assert site.page.evaluate("scrollY") == pytest.approx(position, abs=50)
    site.page.set_viewport_size({"width": 1280, "height": 720})


def test_a_drain_deadline_is_the_end_of_the_work_that_stays(site, pods):
    ends = cells(site.visit("allocations", node_id="leaving"), "Ends")
    expect(ends).to_have_text([re.compile(r"in 2h 5\dmdrain")] * 2)
    for each in pods:
        end = fact(site.visit("allocation", id=each), "Ends")
        expect(end).to_have_text(re.compile(r"UTC \(in 2h 5\dm\), for the drain of leaving"))


def test_a_long_name_is_shown_whole(site, pods):
    for path, params in (("allocations", {"node_id": "leaving"}), ("allocation", {"id": pods[0]})):
        name = site.visit(path, **params).get_by_role("link", name=f"{POD}0")
        assert name.evaluate("each => each.scrollWidth - each.clientWidth") == 0


def test_maintenance_is_booked_in_the_zone_that_the_form_names(site):
    site.run(site.manager.register_node("serviced", {"seats": 1}, attributes={"host": "serviced"}))
    page = site.sign_in(site.issue_token("keeper", "operator")[0], timezone_id="Asia/Kolkata")
    expect(page.locator(".user")).to_contain_text("keeper")
    main, dialog = site.visit("node", page, id="serviced"), page.get_by_role("dialog")
    expect(page.locator(".time-control")).to_contain_text("GMT+5:30")
    day = page.evaluate("new Date(Date.now() + 30 * 86_400_000).toISOString().slice(0, 10)")
    main.get_by_role("button", name="Maintenance").click()
    expect(dialog).to_contain_text(re.compile("Asia/(Kolkata|Calcutta)"))
    dialog.get_by_label("Start").fill(f"{day}T08:00")
    dialog.get_by_label("Duration").fill("1h")
    dialog.get_by_role("button", name="Schedule").click()
    expect(page.locator("#toast")).to_contain_text("08:00:00 GMT+5:30")
    expect(fact(main, "Maintenance").last).to_contain_text("08:00:00 GMT+5:30")
    page.context.close()


def test_search_finds_requests_that_never_ran_and_reservations_by_name(site):
    manager = site.manager
    site.run(manager.register_node("desk", {"desks": 1}))
    desk = {"desks": 1000}
    site.submit("sitter", resources=desk)
    site.submit("sweep-late", resources=desk, wait_ms=50)
    site.run(
        manager.client.allocator.allocate(
            allocator_pb2.AllocateRequest(agent_id="sweep-hasty", resources=desk)
        )
    )
    site.run(manager.reserve_resources("other", "+2h", "1h", {"desks": 1}, name="sweep-booking"))
    expect(site.visit("allocations", agent_id="sweep-late")).to_contain_text("Nothing live")
    for path, params in (("allocations", {"state": "ended"}), ("search", {})):
        main = site.visit(path, q="SWEEP", **params)
        expect(main.get_by_role("row", name="sweep-late")).to_contain_text("timed out")
        expect(main.get_by_role("row", name="sweep-hasty")).to_contain_text("rejected")
    expect(panel(main, "Reservations")).to_contain_text("sweep-booking")
