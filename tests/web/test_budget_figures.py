"""Every interface shows what a budget has spent, committed and available, and who holds the commitment."""

import os
import re
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest
from playwright.sync_api import expect

from raftalloc.api.v1 import allocator_pb2, quotas_pb2
from raftalloc.client.client import Client
from raftalloc.integrations.proxy.balance import read_balance
from raftalloc.runtime.system import SystemClock
from tests.web.locators import cells, figure, panel
from tests.web.support import call_llm, open_site
from tools.support.browser import FIND_CLIPPED, FIND_OVERPRINTED, SETTLED
from tools.support.metrics import fetch_metrics

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

HOUR_MS = 3_600_000
BROWSER_ZONE = "Asia/Kolkata"
PAGES = [("", {}), ("quota", {"name": "vision"}), ("forecast", {})]


def now_in(zone):
    return datetime.fromtimestamp(SystemClock().wall_ms() / 1000, zone)


def billing_zone():
    """Return a zone other than UTC in which a job of ten hours ends on the day that it starts."""
    zones = map(ZoneInfo, ("Asia/Tokyo", "Europe/Istanbul", "America/Bogota", "Pacific/Honolulu"))
    return next(zone for zone in zones if 1 <= now_in(zone).hour < 13)


@pytest.fixture(scope="module")
def running_site(tmp_path_factory, program):
    with open_site(tmp_path_factory.mktemp("ui"), program("chromium"), replicas=1) as site:
        site.zone = billing_zone()
        site.run(configure(site.manager, site.zone))
        job = {"resources": {"gpu": 1000}, "duration_ms": 10 * HOUR_MS}
        site.job = site.submit("vision_1", workflow_id="train", **job)
        site.submit("speech_1", workflow_id="train", **job)
        for hours in range(1, 13):
            site.submit(f"batch_{hours}", duration_ms=hours * HOUR_MS)
        second = allocator_pb2.AllocateRequest(agent_id="vision_2", **job)
        assert site.run(site.manager.client.allocator.allocate(second)).HasField("rejected")
        site.token, _ = site.issue_token("lead", "viewer", "vision")
        site.ui.next_link()
        tokens = {"admin": site.issue_token("boss", "admin")[0], "tenant": site.token}
        site.pages = {
            role: site.sign_in(token, timezone_id=BROWSER_ZONE) for role, token in tokens.items()
        }
        for page in site.pages.values():
            page.wait_for_selector(SETTLED)
        site.page = site.pages["admin"]
        yield site


@pytest.fixture(params=["admin", "tenant"])
def page(request, site):
    return site.pages[request.param]


async def configure(manager, zone):
    await manager.register_node("box", {"cpu": 64}, devices=["h100"] * 4)
    await manager.set_rate_limit("openai", requests="600/min")
    await manager.set_prices(
        {"gpu": 360}, token_rates={"openai": {"tokens": 1000}}, currency="USD", timezone=zone.key
    )
    await manager.set_quota("org", {}, budgets={"cost": "20000/30d"})
    budgets = {"budgets": {"cost": "4000/month"}, "workflow_budgets": {"cost": "5000"}}
    await manager.set_quota("vision", {}, parent="org", **budgets)
    await manager.set_quota("speech", {}, parent="org")
    await manager.set_quota("batch", {}, budgets={"cpu": "100h/7d"})


def amount(text):
    return float(re.search(r"[\d,.]+", text)[0].replace(",", ""))


def budget_row(main, quota):
    rows = panel(main, re.compile("^Budgets")).locator("tr")
    return rows.filter(has=cells(main.page, "Quota").get_by_text(quota, exact=True))


def shown(row):
    return [amount(cells(row, title).inner_text()) for title in ("Spent", "Committed", "Available")]


def cli(site, *arguments):
    environment = {
        **os.environ,
        "RAFTALLOC_ENDPOINTS": ",".join(site.cluster.endpoints),
        "RAFTALLOC_TLS_DIRECTORY": str(site.cluster.config.tls.directory),
        "RAFTALLOC_TOKEN": site.token,
    }
    command = [sys.executable, "-c", "from raftalloc.cli.main import main; main()", *arguments]
    return subprocess.check_output(command, env=environment, text=True)


def printed(text, start):
    """Return the spent, committed and available amounts in the row that matches `start`."""
    without_bars = re.sub("[\u2580-\u259f]", "", text)  # Their column has no heading.
    lines = [re.split(r"\s{2,}", line.strip()) for line in without_bars.splitlines()]
    header = next(line for line in lines if "AVAILABLE" in line)
    row = dict(zip(header, next(line for line in lines if line[:2] == start), strict=True))
    return [amount(row[title]) for title in ("SPENT", "COMMITTED", "AVAILABLE")]


@pytest.mark.parametrize(("path", "params"), PAGES)
def test_a_refused_team_sees_its_commitment_and_that_of_its_parent(site, page, path, params):
    main = site.visit(path, page, **params)
    for quota, taken, available in (("vision", 3600, "400.00"), ("org", 7200, "12,800.00")):
        row = budget_row(main, quota)
        expect(cells(row, "Available")).to_have_text(available)
        spent, committed, _ = shown(row)
        assert spent < committed
        assert spent + committed == pytest.approx(taken, abs=1)
    row = budget_row(main, "vision")
    expect(cells(row, "Taken")).to_have_text("90%")
    expect(cells(row, "Runs out").locator("time")).to_have_count(0)
    today = now_in(site.zone).replace(hour=0, minute=0, second=0)
    renewal = (today.replace(day=1) + timedelta(32)).replace(day=1)
    local = renewal.astimezone(ZoneInfo(BROWSER_ZONE))
    expect(cells(row, "Renews").locator("time")).to_have_attribute(
        "title", re.compile(f"{local:%b} {local.day}, .*{local:%H:%M}:00 GMT\\+5:30")
    )


def test_the_notice_the_tree_and_the_workflow_show_the_commitment(site, page):
    notice = site.visit("quota", page, name="vision").locator(".note")
    expect(notice).to_contain_text(re.compile(r"refused work.* committed, 400.00 available"))
    expect(site.visit("quotas", page)).to_contain_text("cost per month: 400.00 available")
    budget = panel(site.visit("workflow", page, id="train"), "Budget")
    expect(cells(budget, "Available")).to_have_text("1,400.00")
    expect(cells(budget, "Runs out").locator("time")).to_have_count(0)


def test_a_team_sees_its_own_jobs_under_every_budget_that_binds_it(site, page):
    main = site.visit("quota", page, name="vision")
    for owner in ("vision", "org", "workflow train"):
        holders = panel(main, f"Committed cost of {owner}")
        expect(cells(holders, "Holder")).to_have_text([str(site.job)])
    expect(main).not_to_contain_text("speech")
    text = cli(site, "quota", "show", "vision")
    assert text.count("vision_1") == 3
    assert "speech" not in text


def test_the_largest_holders_are_listed_and_the_rest_counted(site):
    main = site.visit("quota", name="org")
    expect(cells(panel(main, "Committed cost"), "Agent")).to_have_text(["speech_1", "vision_1"])
    holders = panel(site.visit("quota", name="batch"), "Committed cpu")
    expect(cells(holders, "Agent")).to_have_text([f"batch_{hours}" for hours in range(12, 2, -1)])
    expect(holders).to_contain_text("2 more holders")


@pytest.mark.heavy
def test_all_interfaces_give_the_same_figures(site):
    def from_python():
        (status,) = site.run(site.manager.get_quota_usage("vision")).budgets
        return status

    before = from_python()
    key, _ = site.issue_token("key", "caller", quota="vision")
    tenant = Client(site.cluster.endpoints, tls=site.cluster.tls, token=key)
    balance = site.run(read_balance(tenant, "vision", ""))["budgets"][0]
    site.run(tenant.close())
    (forecast,) = site.run(site.manager.analyze_forecast(quota="vision")).budgets
    metrics = fetch_metrics(site.cluster.config, site.cluster.replica_ids[0])

    def gauge(name):
        return float(re.search(rf'raftalloc_budget_{name}{{.*"vision".*}} (.*)', metrics)[1])

    names = "spent", "committed", "available"
    found = {
        "balance": [balance[name] for name in names],
        "forecast": [getattr(forecast, f"{name}_hours") for name in names],
        "metrics": [4000 * gauge(f"{name}_ratio") for name in names],
        **{
            command: printed(cli(site, *command.split()), ["vision", "cost"])
            for command in ("quota show vision", "quota list", "analyze forecast")
        },
        "page": shown(budget_row(site.visit("quota", name="vision"), "vision")),
    }
    after = from_python()
    for interface, (spent, committed, available) in found.items():
        assert available == pytest.approx(before.available) == 400, interface
        assert spent + committed == pytest.approx(3600, abs=1), interface
        if interface != "page":  # The UI may have kept its answer.
            assert before.spent - 0.5 <= spent <= after.spent + 0.5, interface
    assert balance["renews_at"] == before.renews_at.isoformat()
    assert forecast.next_renewal_ms == before.renews_at.timestamp() * 1000
    seconds_left = (before.renews_at - now_in(UTC)).total_seconds()
    assert gauge("renewal_seconds") == pytest.approx(seconds_left, abs=600)
    runs_out = [
        before.spent_by,
        balance["runs_out_at"] and datetime.fromisoformat(balance["runs_out_at"]),
    ]
    for at in runs_out:
        assert (at.timestamp() * 1000 if at else 0) == pytest.approx(
            forecast.exhausted_ms, abs=1000
        )


def test_the_piped_forecast_keeps_the_positions_of_its_columns(site):
    lines = cli(site, "analyze", "forecast").splitlines()
    header = next(line for line in lines if "AVAILABLE" in line)
    earlier = "QUOTA KIND PERIOD LEFT OF RUNS OUT EARLIEST RENEWS BASIS"
    assert " ".join(header.split()).startswith(earlier)


def test_a_past_state_has_its_holders(site):
    client = site.manager.client
    request = quotas_pb2.GetQuotaUsageRequest(agent_type="vision", with_commitments=True)
    request.at_index = site.run(client.quotas.get_quota_usage(request)).index
    quota = site.run(client.quotas.get_quota_usage(request)).quota
    for budget in (*quota.budgets, *quota.budgets_above):
        assert [each.allocation_id for each in budget.holders] == [site.job]


@pytest.mark.parametrize("width", [1280, 390])
def test_no_figure_is_cut_off(site, width):
    site.page.set_viewport_size({"width": width, "height": 800})
    for path, params in (*PAGES, ("quotas", {}), ("workflow", {"id": "train"})):
        site.visit(path, **params)
        assert site.page.evaluate(FIND_CLIPPED) == [], path
        assert site.page.evaluate(FIND_OVERPRINTED) == [], path
    site.page.set_viewport_size({"width": 1280, "height": 720})


def test_the_cost_page_and_a_new_budget_agree_on_work_from_before_the_quota(site):
    site.run(call_llm(site.manager.client, "early_1", "", input_tokens=7000))
    site.run(site.manager.set_quota("early", {}, parent="org", budgets={"cost": "10/day"}))
    today = now_in(site.zone).date()
    dates = {"from": today.isoformat(), "to": today.isoformat()}
    main = site.visit("cost", **dates)
    row = panel(main, "By team").locator("tr").filter(has_text="early")
    expect(cells(row, "Total")).to_have_text("7.00")
    expect(figure(site.visit("cost", quota="early", **dates), "Charged to tenants")).to_have_text(
        "7.00"
    )
    expect(main).to_contain_text(re.compile(rf"From {today:%b} {today.day}, .*\({site.zone.key}\)"))
    expect(cells(budget_row(site.visit("quota", name="early"), "early"), "Spent")).to_have_text(
        "7.00"
    )
