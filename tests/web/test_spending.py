"""Chromium serves a scoped team that only calls LLMs, on a cluster without nodes."""

import re

import pytest
from playwright.sync_api import expect

from raftalloc.api.v1 import throttle_pb2
from raftalloc.errors import Rejected
from tests.web.locators import cells, figure, panel
from tests.web.support import call_llm, open_site
from tools.support.browser import SETTLED

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


@pytest.fixture(scope="module")
def running_site(tmp_path_factory, program):
    with open_site(tmp_path_factory.mktemp("ui"), program("chromium"), replicas=1) as site:
        site.run(spend(site.manager))
        site.token, _ = site.issue_token("alice", "viewer", "research")
        site.ui.next_link()
        site.page = site.sign_in(site.token)
        site.page.wait_for_selector(SETTLED)
        yield site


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


def test_the_overview_leads_with_every_budget_that_binds_the_team(site):
    main = site.visit("")
    expect(main.locator(".note")).to_contain_text("The cost budget of company refused work")
    expect(cells(panel(main, "Budgets"), "Quota")).to_have_text(["company", "research"])
    expect(figure(main, "Cost this month")).to_have_text("9.00")
    expect(figure(main, "Tokens")).to_have_text("9,004")
    expect(main).not_to_contain_text("node register")
    main = site.visit("quota", name="evals")
    expect(cells(panel(main, "Budgets"), "Quota")).to_have_text(["research", "company"])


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


def test_the_export_follows_the_name_filter(site):
    main = site.visit("cost", by="agent", q="EVALS")
    with site.page.expect_download() as download:
        main.get_by_role("button", name="Export CSV").click()
    lines = download.value.path().read_text().splitlines()
    assert [each.partition(",")[0] for each in lines] == ["agent", "evals_1"]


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
