"""Chromium serves scoped teams that only call LLMs, beside a team that uses the fleet."""

import csv
import re

import pytest
from playwright.sync_api import expect

from raftalloc.api.v1 import analytics_pb2, throttle_pb2
from raftalloc.errors import Rejected
from raftalloc.web.encoding import encode
from tests.web.locators import cells, fact, figure, panel
from tests.web.support import call_llm, open_site
from tools.support.browser import FIND_CLIPPED, FIND_OVERPRINTED, SETTLED

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


@pytest.fixture(scope="module")
def running_site(tmp_path_factory, program):
    with open_site(tmp_path_factory.mktemp("ui"), program("chromium"), replicas=1) as site:
        site.run(spend(site.manager))
        site.run(exhaust_a_workflow(site.manager))
        fill_the_fleet(site)
        site.token, _ = site.issue_token("alice", "viewer", "research")
        site.ui.next_link()
        site.page = site.sign_in(site.token)
        site.page.wait_for_selector(SETTLED)
        yield site


@pytest.fixture(scope="module")
def support(running_site):
    """The page of a team whose workflow `runaway` was refused."""
    page = running_site.sign_in(running_site.issue_token("bob", "agent", "support")[0])
    page.wait_for_selector(SETTLED)
    return page


async def spend(manager):
    await manager.set_rate_limit("openai", requests="600/min")
    await manager.set_prices({}, token_rates={"openai": {"tokens": 1000}}, currency="USD")
    await manager.set_quota("company", {}, budgets={"cost": "10/month"})
    await manager.set_quota("research", {}, parent="company", budgets={"tokens": "1000000/day"})
    await manager.set_quota("evals", {}, parent="research")
    await call_llm(manager.client, "research_1", "small", input_tokens=4)
    await call_llm(manager.client, "evals_1", "large", input_tokens=9000)
    caller = throttle_pb2.ThrottleCaller(name="openai", agent_id="evals_1")
    request = throttle_pb2.AcquireRequest(caller=caller, cost={"tokens": 5000})
    with pytest.raises(Rejected, match="company"):
        await manager.client.throttle.acquire(request)


async def exhaust_a_workflow(manager):
    budgets = {"budgets": {"cost": "200/month"}, "workflow_budgets": {"cost": "80"}}
    await manager.set_quota("support", {}, **budgets)
    client = manager.client
    usage = {"input_tokens": 70_000, "output_tokens": 8_000, "cache_read_tokens": 1_000}
    await call_llm(client, "support_1", "runaway", model="large", **usage)
    await call_llm(client, "support_1", "triage", model="small", input_tokens=5_000)
    caller = throttle_pb2.ThrottleCaller(name="openai", agent_id="support_1", workflow_id="runaway")
    with pytest.raises(Rejected, match="workflow"):
        await client.throttle.acquire(
            throttle_pb2.AcquireRequest(caller=caller, cost={"tokens": 5000})
        )


def fill_the_fleet(site):
    site.run(site.manager.register_node("box", {"cpu": 1}))
    site.run(site.manager.set_quota("train", {}))
    for _ in range(3):
        site.submit("train_1", wait_ms=3_600_000)


def serve(page, name, data):
    body = encode({"data": data, "age_ms": 0, "lifetime_ms": 60_000})
    return page.route(f"**/query/{name}", lambda route: route.fulfill(body=body))


def test_the_overview_leads_with_every_budget_that_binds_the_team(site):
    main = site.visit("")
    expect(main.locator(".note")).to_contain_text("The cost budget of company refused work")
    expect(cells(panel(main, "Budgets"), "Quota")).to_have_text(["company", "research"])
    expect(figure(main, "Cost this month")).to_have_text("9.00")
    expect(figure(main, "Tokens")).to_have_text("9,004")
    expect(main).not_to_contain_text("node register")
    main = site.visit("quota", name="evals")
    expect(cells(panel(main, "Budgets"), "Quota")).to_have_text(["research", "company"])


def test_a_parent_that_the_team_cannot_open_is_not_a_link(site):
    parent = fact(site.visit("quota", name="research"), "Parent")
    expect(parent).to_have_text("company")
    expect(parent.get_by_role("link")).to_have_count(0)


@pytest.mark.parametrize(
    ("by", "name"), [("team", "research"), ("agent_type", "research"), ("agent", "research_1")]
)
def test_a_link_leads_to_the_amount_that_was_clicked(site, by, name):
    main = site.visit("cost", by=by)
    main.get_by_role("link", name=name, exact=True).click()
    expect(figure(main, "Charged to tenants")).to_have_text("0.004")


def test_workflows_have_calls_and_search_finds_a_caller(site):
    main = site.visit("workflows")
    expect(cells(main, "Tokens")).to_have_text(["9,000", "4"])
    expect(cells(main, "Cost")).to_have_text(["9.00 USD", "0.004 USD"])
    expect(panel(site.visit("search", q="evals_"), "API callers")).to_contain_text("evals_1")


def test_the_overview_leaves_out_a_fleet_that_the_team_does_not_use(site, support):
    main = site.visit("", support)
    expect(figure(main, "Cost this month")).to_have_text("84.00")
    expect(figure(main, "Waiting")).to_have_count(0)
    expect(main).not_to_contain_text("no history")


def test_a_team_on_the_fleet_gets_counts_that_match_its_lists(site):
    site.run(site.manager.set_quota("idle", {}))
    for quota, waiting in (("train", 2), ("idle", 0)):
        page = site.sign_in(site.issue_token(quota, "viewer", quota)[0])
        page.wait_for_selector(SETTLED)
        main = page.locator("main")
        expect(figure(main, "Waiting")).to_have_text(str(waiting))
        expect(panel(main, "Next in the queue").locator("tbody tr")).to_have_count(waiting)
        expect(panel(main, "Utilization")).to_contain_text("Your role does not show")
        page.context.close()


@pytest.mark.parametrize(
    ("path", "text"),
    [
        ("queue", "None of your requests is waiting"),
        ("allocations", "You have no allocations"),
        ("reservations", "You have no reservations"),
        ("efficiency", "No resources were allocated to you"),
    ],
)
def test_an_empty_page_speaks_only_for_the_team_and_suggests_nothing_forbidden(site, path, text):
    main = site.visit(path)
    expect(main.locator(".empty")).to_contain_text(text)
    expect(main.locator(".empty code")).to_have_count(0)


def test_callers_that_wait_for_a_rate_limit_are_shown_beside_the_empty_queue(site):
    status = throttle_pb2.RateLimitStatus(limit={"name": "openai"}, waiters=5)
    site.visit("nothing")
    with serve(site.page, "limits", throttle_pb2.ListLimitsResponse(limits=[status])):
        expect(site.visit("queue").locator(".note")).to_contain_text(
            "openai: 5 callers are waiting"
        )
        site.visit("nothing")


def test_a_refused_workflow_is_named_although_its_quota_has_budget_left(site, support):
    notice = "The cost budget of workflow runaway refused work"
    expect(site.visit("quota", support, name="support").locator(".note")).to_contain_text(notice)
    main = site.visit("", support)
    expect(main.locator(".note")).to_contain_text(notice)
    expect(cells(panel(main, "Fullest workflow budgets"), "Spent").first).to_have_text("79.00")
    cause = cells(site.visit("bottlenecks", support), "Cause")
    expect(cause).to_contain_text("Cost budget of workflow runaway in quota support")
    cause.get_by_role("link", name="runaway").click()
    expect(figure(main, "Cost")).to_have_text("79.00")


@pytest.mark.parametrize("page", ["Cost", "Tokens"])
def test_a_quota_links_to_its_cost_and_tokens(site, page):
    main = site.visit("quota", name="evals")
    main.get_by_role("link", name=page, exact=True).click()
    expect(main.locator("h1")).to_have_text(page)
    expect(figure(main, "Tokens")).to_have_text("9,000")


@pytest.mark.parametrize(
    ("params", "costs"),
    [
        ({"by": "agent_type"}, ["9.00", "0.004"]),
        ({"by": "workflow", "provider": "openai"}, ["9.00", "0.004"]),
        ({"by": "team"}, ["9.00"]),
        ({"by": "agent_type", "team": "research"}, ["9.00", "0.004"]),
        ({"by": "provider"}, ["9.00"]),
    ],
    ids=str,
)
def test_tokens_have_their_cost_beside_them(site, params, costs):
    expect(cells(site.visit("tokens", **params), "Cost")).to_have_text(costs)


def test_api_usage_has_one_row_with_a_cost_for_each_model(site, support):
    usage = panel(site.visit("cost", support), "API usage")
    expect(cells(usage, "Model")).to_contain_text(["large", "small"])
    expect(cells(usage, "Tokens")).to_have_text(["79,000", "5,000"])
    expect(cells(usage, "Cost")).to_have_text(["79.00", "5.00"])


def test_an_unused_kind_is_no_warning_on_the_forecast(site):
    unused = analytics_pb2.KindForecast(kind="disk", unused=True, note="no demand")
    with serve(site.page, "forecast", analytics_pb2.ForecastResponse(kinds=[unused])):
        main = site.visit("forecast", range="24h")
        expect(main).to_contain_text("No forecast for disk: no demand")
        expect(main.locator(".note")).to_have_count(0)
        expect(cells(main, "Quota")).to_have_text(["company"])


def test_a_phone_shows_the_current_page_and_a_menu_of_all(site, support):
    support.set_viewport_size({"width": 390, "height": 800})
    site.visit("cost", support)
    menu = support.locator(".menu")
    expect(menu).to_contain_text("Cost")
    menu.click()
    support.get_by_role("navigation").get_by_role("link", name="Forecast").click()
    expect(menu).to_contain_text("Forecast")
    expect(support.get_by_role("navigation")).to_be_hidden()
    for path in ("", "workflows", "tokens", "cost", "bottlenecks", "limits"):
        site.visit(path, support)
        assert support.evaluate(FIND_OVERPRINTED) == [], path
        assert support.evaluate(FIND_CLIPPED) == [], path
    support.set_viewport_size({"width": 1280, "height": 720})


def test_the_export_follows_the_name_filter(site):
    main = site.visit("cost", by="agent", q="EVALS")
    with site.page.expect_download() as download:
        main.get_by_role("button", name="Export CSV").click()
    lines = download.value.path().read_text().splitlines()
    assert [each.partition(",")[0] for each in lines] == ["agent", "evals_1"]


def test_a_tenant_sees_and_exports_only_its_own_lines(site):
    def export(main):
        with site.page.expect_download() as download:
            main.get_by_role("button", name="Export CSV").click()
        rows = csv.DictReader(download.value.path().read_text().splitlines())
        return [(each["quota"], each["item"], each["quantity"], each["amount"]) for each in rows]

    main = site.visit("cost", by="line_item")
    amounts = cells(panel(main, "By line item"), "Amount")
    expect(amounts).to_have_text(["9.00", "0.00", "0.004", "0.00"])
    assert export(main) == [
        ("evals", "openai:input_tokens", "9000", "9.00"),
        ("evals", "openai:requests", "1", "0.00"),
        ("research", "openai:input_tokens", "4", "0.004"),
        ("research", "openai:requests", "1", "0.00"),
    ]
    assert len(export(site.visit("cost", by="line_item", q="INPUT"))) == 2


def test_the_ui_works_under_a_path_prefix(site):
    def strip_prefix(route):
        assert "/tools/ra/" in route.request.url
        route.continue_(url=route.request.url.replace("/tools/ra/", "/"))

    page = site.new_page()
    page.route("**", strip_prefix)
    page.goto(f"{site.ui.origin.rstrip('/')}/tools/ra/cost")
    page.get_by_label("Token").fill(site.token)
    page.get_by_role("button", name="Sign in").click()
    page.locator("nav").get_by_role("link", name="Overview").click()
    expect(figure(page.locator("main"), "Cost this month")).to_have_text("9.00")
    expect(page).to_have_url(re.compile("/tools/ra/$"))
    page.close()


def test_a_team_whose_model_has_no_price_is_told_the_remedy(site):
    site.run(site.manager.set_quota("lab", {}, budgets={"cost": "5/day"}))
    caller = throttle_pb2.ThrottleCaller(name="azure", agent_id="lab_1", model="prod-chat")
    request = throttle_pb2.AcquireRequest(caller=caller, cost={"tokens": 10})
    with pytest.raises(Rejected, match="no price"):
        site.run(site.manager.client.throttle.acquire(request))
    page = site.sign_in(site.issue_token("carol", "agent", "lab")[0])
    page.wait_for_selector(SETTLED)
    notice = page.locator("main .note")
    expect(notice).to_contain_text("no price for azure (model prod-chat)")
    expect(site.visit("quota", page, name="lab").locator(".note")).to_contain_text("no price")
    expect(cells(site.visit("bottlenecks", page), "Suggestion")).to_contain_text(
        "--model prod-chat"
    )
    page.set_viewport_size({"width": 390, "height": 800})
    site.visit("", page)
    assert page.evaluate(FIND_CLIPPED) == []
    page.context.close()
