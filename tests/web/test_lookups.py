"""Chromium finds the right object at the right time, for an administrator and for a tenant."""

import json
import time
from datetime import UTC, datetime

import pytest
from playwright.sync_api import expect

from raftalloc.api.v1 import allocator_pb2, reservations_pb2
from raftalloc.errors import Rejected
from tests.web.locators import cells, panel
from tests.web.support import call_llm, open_site
from tools.support.browser import SETTLED

pytestmark = [pytest.mark.cluster, pytest.mark.heavy]

ZONE = {"timezone_id": "America/Los_Angeles"}
HOUR_MS = 3_600_000


@pytest.fixture(scope="module")
def running_site(tmp_path_factory, program):
    with open_site(tmp_path_factory.mktemp("ui"), program("chromium"), replicas=1) as site:
        site.run(configure(site.manager))
        submit_around_a_moment(site)
        array = {"resources": {"memory": 4096}, "count": 4, "wait_ms": HOUR_MS}
        site.array = site.submit("vision_array", workflow_id="sweep", **array)
        site.page = site.new_page(**ZONE)
        site.page.goto(site.ui.next_link())
        site.tenant_page = site.sign_in(site.issue_token("ana", "admin", "vision")[0], **ZONE)
        for page in (site.page, site.tenant_page):
            page.wait_for_selector(".user")
        yield site


@pytest.fixture(params=["page", "tenant_page"])
def visit(site, request):
    return lambda path, **params: site.visit(path, getattr(site, request.param), **params)


async def configure(manager):
    for name, memory in (("one", 8), ("two", 4)):
        await manager.register_node(name, {"cpu": 16, "memory": memory})
    await manager.set_quota("vision", {"cpu": 64, "memory": 16})
    await manager.set_rate_limit("maps", requests="2/day")
    await manager.set_rate_limit("openai", requests="600/min")
    for _ in range(2):
        await call_llm(manager.client, "vision_caller", "atlas", "maps", input_tokens=10)
    series = {"cron": "0 3 1 * *", "nodes": 2, "agent_type": "vision"}
    await manager.reserve_resources("parts", None, "1h", {"cpu": 4}, **series)
    await manager.reserve_resources("whole", None, "1h", {}, **series | {"cron": "0 3 2 * *"})


def submit_around_a_moment(site):
    """Each of `early` and `late` ends an allocation and is rejected. `long` spans the moment."""
    allocator = site.manager.client.allocator

    def end(allocation_id):
        request = allocator_pb2.TerminateRequest(allocation_id=allocation_id, reason="done")
        site.run(allocator.terminate(request))

    def end_and_reject(name):
        owner = {"agent_id": f"vision_job_{name}", "workflow_id": f"job-{name}"}
        allocation_id = site.submit(**owner)
        cancel = {"request_id": allocation_id, "agent_id": owner["agent_id"]}
        with pytest.raises(Rejected, match="not in the queue"):
            site.run(allocator.cancel(allocator_pb2.CancelRequest(**cancel)))
        end(allocation_id)
        request = allocator_pb2.AllocateRequest(resources={"cpu": 99_000}, **owner)
        assert site.run(allocator.allocate(request)).HasField("rejected")

    end_and_reject("early")
    long = site.submit("vision_job_long")
    found = site.run(allocator.get(allocator_pb2.GetRequest(id=long))).allocation
    site.moment = datetime.fromtimestamp(found.granted_ms / 1000, UTC).isoformat()
    time.sleep(0.002)  # Later work must not share the millisecond.
    end_and_reject("late")
    end(long)


def test_the_past_has_no_later_work_or_rejections(site, visit):
    main = visit("search", q="job", at=site.moment)
    expect(cells(panel(main, "Never ran"), "Agent")).to_have_text(["vision_job_early"])
    expect(cells(panel(main, "Ended"), "Agent")).to_contain_text(["vision_job_early"])
    expect(cells(panel(main, "Ended"), "Agent")).to_have_count(1)
    expect(main).not_to_contain_text("late")
    main = visit("allocations", q="job", state="ended", at=site.moment)
    expect(cells(main, "Agent")).to_have_count(2)
    main = visit("allocations", agent_id="vision_job_late", state="ended", at=site.moment)
    expect(main.locator("tbody tr")).to_have_count(0)
    expect(cells(visit("allocations", q="job", state="ended"), "Agent")).to_have_count(5)


def test_a_partly_started_request_and_its_first_member_have_their_own_pages(site, visit):
    main = visit("queue")
    main.get_by_role("link", name=str(site.array), exact=True).click()
    expect(main.locator("h1")).to_contain_text(f"Request {site.array}")
    expect(main).to_contain_text("This request has to wait")
    for name, count in (("Cancel", 1), ("Priority", 1), ("End", 0)):
        expect(main.get_by_role("button", name=name, exact=True)).to_have_count(count)
    main = visit("allocation", id=site.array)
    expect(panel(main, "Decision")).to_contain_text("Chosen node")
    main.get_by_role("link", name="Waiting members").click()
    expect(main.locator("h1 .badge")).to_have_text("waiting")
    expect(cells(visit("search", q=site.array), "State")).to_have_text(["live", "waiting"])


def test_a_series_shows_its_nodes_and_is_found_by_id(site, visit):
    main = visit("reservations")
    assert sorted(cells(main, "Resources").all_text_contents()) == ["cpu 4per node", "whole nodes"]
    expect(cells(main, "Where")).to_have_text(["any 2 nodes"] * 2)
    request = reservations_pb2.ListReservationsRequest()
    series = site.run(site.manager.client.reservations.list(request)).reservations[0]
    panel(visit("search", q=series.id), "Reservations").get_by_role("link").click()
    expect(main.locator("tbody tr").filter(has_text=series.workflow_id)).to_be_visible()


def test_only_a_used_up_limit_is_marked(visit):
    main = visit("limits")
    expect(cells(main, "Dimension")).to_have_text(["requestsexhausted", "requests"])
    expect(panel(main, "maps").locator("h2")).to_contain_text("limit exhausted")


def test_a_workflow_says_that_its_waits_exclude_rate_limits(visit):
    for name in ("atlas", "sweep"):
        expect(visit("workflow", id=name)).to_contain_text("Waits for rate limits are not included")


def test_audit_details_are_in_display_units(site):
    main = site.visit("audit", kind="quota", name="vision")
    main.get_by_role("button", name="Details").last.click()
    value = json.loads(site.page.get_by_role("dialog").locator("pre").last.inner_text())
    assert (value["limits"], value["weight"]) == ({"cpu": 64, "memory": 16}, 1)
    site.page.keyboard.press("Escape")


def test_a_denied_query_is_sent_once_for_each_visit(site):
    page, sent = site.tenant_page, []
    page.clock.install()
    page.reload()
    page.wait_for_selector(SETTLED)
    page.on("request", lambda request: request.url.endswith("query/audit") and sent.append(1))
    for visits in (1, 2):
        main = site.visit("audit", page)
        expect(main.locator(".forbidden")).to_be_visible()
        expect(main.get_by_label("Principal")).to_have_count(0)
        with page.expect_response("**/query/identity"):
            page.clock.fast_forward(60_000)
        site.visit("limits", page)
        assert len(sent) == visits
