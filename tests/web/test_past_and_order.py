"""A sort covers the whole list, and a past time shows no later event, in Chromium."""

from datetime import UTC, datetime

import pytest
from playwright.sync_api import expect

from raftalloc.api.v1 import allocator_pb2
from tests.web.locators import cells, panel
from tests.web.support import open_site
from tools.support.browser import SETTLED

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


@pytest.fixture(scope="module")
def running_site(tmp_path_factory, program):
    with open_site(tmp_path_factory.mktemp("ui"), program("chromium"), replicas=1) as site:
        site.run(site.manager.register_node("n", {"cpu": 2000}))
        site.run(site.manager.set_quota("red", {"cpu": 4}))
        site.open_first_page()
        yield site


def test_sort_covers_every_page_of_allocations(site):
    site.submit("sorted_old", count=72)
    site.submit("sorted_zebra")
    main = site.visit("allocations", q="sorted")
    main.get_by_role("link", name="Next page").click()
    expect(cells(main, "Agent")).to_have_count(23)
    main.get_by_role("link", name="Agent", exact=True).click()
    expect(main.locator(".pager")).to_contain_text("50 of 73")
    main.get_by_role("link", name="Agent", exact=True).click()
    expect(cells(main, "Agent").first).to_have_text("sorted_zebra")
    main.get_by_role("link", name="Next page").click()
    expect(cells(main, "Agent")).to_have_text(["sorted_old"] * 23)


def test_part_of_a_list_cannot_be_sorted(site):
    site.submit("many", count=1001)
    main = site.visit("allocations", q="many", sort="-ID")
    expect(main).to_contain_text("More than 1,000 allocations match")
    expect(main.locator("th a, th[aria-sort]")).to_have_count(0)
    for number in range(26):
        site.submit(f"waiter{number}", resources={"cpu": 2_000_000}, wait_ms=3_600_000)
    main = site.visit("queue", sort="-#")
    expect(cells(main, "#").first).to_have_text("1")
    expect(cells(main, "Why it waits").first).to_contain_text("cpu")
    expect(main.locator("th a")).to_have_count(0)
    expect(site.visit("queue", q="waiter1").locator("th a").first).to_be_visible()


@pytest.mark.parametrize(("role", "quota"), [("admin", ""), ("viewer", "red")])
def test_past_shows_no_later_preemption_and_its_links_keep_the_time(site, role, quota):
    page = site.sign_in(site.issue_token(f"{role}1", role, quota)[0])
    page.wait_for_selector(SETTLED)
    site.run(site.manager.register_node("db", {"db_connections": 99}, provider=True))
    allocator = site.manager.client.allocator

    def grant(workflow_id=""):
        owner = {"agent_type": "red", "workflow_id": workflow_id}
        granted_id = site.submit("lab", resources={"db_connections": 1000}, **owner)
        return site.run(allocator.get(allocator_pb2.GetRequest(id=granted_id))).allocation

    held = grant(f"{role}_flow")
    while grant().granted_ms == held.granted_ms:
        pass
    at = datetime.fromtimestamp(held.granted_ms / 1000, UTC).isoformat(timespec="milliseconds")
    end = allocator_pb2.TerminateRequest(allocation_id=held.id, reason="swap", grace_ms=1_800_000)
    site.run(allocator.terminate(end))

    main = site.visit("allocation", page, id=held.id)
    expect(panel(main, "Decision")).to_contain_text("Granted")
    expect(panel(main, "Preemption")).to_contain_text("Preempting")
    main = site.visit("allocation", page, id=held.id, at=at)
    expect(panel(main, "Decision")).to_contain_text("Granted")
    expect(main).not_to_contain_text("Preempt")
    main.get_by_role("link", name=f"{role}_flow").click()
    expect(cells(main, "ID")).to_have_text([str(held.id)])
    assert "at=" in page.url
    main = site.visit("allocations", page, state="idle", at=at)
    expect(main).to_contain_text("Idle times are known only for the present")

    end.grace_ms = 0
    site.run(allocator.terminate(end))
    main = site.visit("allocation", page, id=held.id)
    expect(panel(main, "Details")).to_contain_text("End reason")
    expect(panel(main, "Decision")).to_contain_text("Granted")
    page.context.close()
