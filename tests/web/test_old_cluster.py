"""The reports of a cluster with 45 days of work."""

import asyncio
import re
import subprocess
import sys
from datetime import UTC, datetime, timedelta

import pytest
from playwright.sync_api import expect

from raftalloc.api.v1 import allocator_pb2, reservations_pb2
from tests.web.locators import cells, figure, panel
from tests.web.support import serve_site
from tools.company.history import DAYS, create_company

pytestmark = [pytest.mark.cluster, pytest.mark.long, pytest.mark.timeout(900)]

RAFTALLOC = [sys.executable, "-c", "from raftalloc.cli.main import main; main()"]
MONEY = r"[0-9,]+\.[0-9]+"
HAS_CURVE = """canvas => {
  const { data } = canvas.getContext("2d").getImageData(0, 0, canvas.width, canvas.height);
  const columns = new Set();
  for (let at = 0; at < data.length; at += 4) {
    const color = [...data.subarray(at, at + 3)];
    if (data[at + 3] > 200 && Math.max(...color) - Math.min(...color) > 80) columns.add((at / 4) % canvas.width);
  }
  return columns.size > canvas.width / 2;
}"""
"""Whether colored lines cross most of a chart. Its axes and grid are gray."""


@pytest.fixture(scope="module")
def running_site(tmp_path_factory, program):
    async def create():
        cluster, _ = await create_company(tmp_path_factory.mktemp("company"))
        await cluster.close()
        return cluster

    with serve_site(asyncio.run(create()), program("chromium")) as site:
        site.page = site.new_page(timezone_id="America/Los_Angeles")
        site.page.goto(site.ui.next_link())
        expect(site.page.locator("main")).to_be_visible()
        yield site


def end_all_work(site):
    """Stop the current month's bill from growing."""
    client = site.manager.client
    listed = site.run(client.reservations.list(reservations_pb2.ListReservationsRequest()))
    for each in listed.reservations:
        if not each.template_id:
            site.run(
                client.reservations.cancel(reservations_pb2.CancelReservationRequest(id=each.id))
            )
    ids = [each.request_id for each in site.run(site.manager.list_queue())]
    for allocation_id in ids:
        site.run(site.manager.terminate(allocation_id, reason="test"))
    live = site.run(client.allocator.list(allocator_pb2.ListRequest()))
    for each in live.allocations:
        site.run(site.manager.terminate(each.id, reason="test"))


def test_cost_page_of_each_month_equals_the_command(site):
    end_all_work(site)
    # The days in between are in the period in every zone, and their months have usage.
    today = datetime.fromtimestamp(
        site.run(site.manager.client.usage.utilization()).at_ms / 1000, UTC
    )
    months = sorted({f"{today - timedelta(days):%Y-%m}" for days in range(2, DAYS - 2)})
    assert len(months) >= 2
    for month in months:
        options = ["--month", month, "--config", site.cluster.config.path, "--timeout", "120"]
        printed = subprocess.check_output([*RAFTALLOC, "analyze", "cost", *options], text=True)
        main = site.visit("cost", month=month)
        total = re.search(rf"Total: ({MONEY})", printed)[1]
        expect(figure(main, "Charged to tenants")).to_have_text(total)
        rows = panel(main, "By team").locator("tbody tr").all()
        assert len(rows) == 4
        for row in rows:
            team = cells(row, "Team").inner_text()
            line = re.search(rf"^\W*{team}\b.*", printed, re.MULTILINE)[0]
            assert re.findall(MONEY, row.inner_text()) == re.findall(MONEY, line)
        if month == months[0]:
            fleet, _, idle, _ = re.findall(MONEY, printed.partition("Fleet: ")[2])[:4]
            expect(figure(main, "Whole fleet")).to_have_text(fleet)
            expect(figure(main, "Idle capacity")).to_have_text(idle)


def test_administrative_changes_are_not_buried_by_automatic_ones(site):
    main = site.visit("audit", range="90d")
    expect(main).to_contain_text("24000 -> 28000")
    expect(main).not_to_contain_text("BudgetReached")
    expect(main).not_to_contain_text("reason=COMPLETED")


def test_forecast_draws_its_curves(site):
    charts = site.visit("forecast").locator("time-chart canvas")
    expect(charts.nth(2)).to_be_visible()
    for canvas in charts.all():
        site.page.wait_for_function(HAS_CURVE, arg=canvas.element_handle())


def test_trends_zoom(site):
    chart = site.visit("trends", range="30d").locator("time-chart").first
    plot, mouse = chart.locator(".u-over"), site.page.mouse
    box = plot.bounding_box()

    def move_to(share):
        mouse.move(box["x"] + share * box["width"], box["y"] + box["height"] / 2, steps=3)

    def read_day(share):
        plot.hover(position={"x": share * box["width"], "y": 20})
        expect(chart.locator(".u-value").first).not_to_have_text("latest")
        day = chart.locator(".u-value").first.inner_text().partition(",")[0]
        mouse.move(0, 0)
        expect(chart.locator(".u-value").first).to_have_text("latest")
        return datetime.strptime(f"{day} 2024 +0000", "%b %d %Y %z")

    def count_days():
        return (read_day(0.98) - read_day(0.02)).days % 366

    assert count_days() > 25
    move_to(0.4)
    mouse.down()
    move_to(0.6)
    mouse.up()
    mouse.move(0, 0)
    expect(chart.get_by_role("button")).to_be_visible()
    assert 4 <= count_days() <= 8
    assert "/trends" in site.page.url
