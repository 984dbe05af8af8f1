"""The Drain and Maintenance dialogs do what they previewed, in a browser whose zone is not UTC."""

import re
import time
from datetime import UTC, datetime
from itertools import count

import pytest
from playwright.sync_api import expect

from raftalloc.api.v1 import access_pb2, fleet_pb2
from tests.web.locators import cells, fact
from tests.web.support import open_site

pytestmark = [pytest.mark.cluster, pytest.mark.heavy]

ZONE = "America/Los_Angeles"
HOUR_MS = 3_600_000
_numbers = count()


@pytest.fixture(scope="module")
def running_site(tmp_path_factory, program):
    with open_site(tmp_path_factory.mktemp("ui"), program("chromium"), replicas=1) as site:
        site.open_first_page()
        site.run(site.manager.set_quota("vision", {"cpu": 2}))
        roles = {
            "boss": ("admin", ""),
            "keeper": ("viewer", "vision"),
            "lead": ("operator", "vision"),
        }
        tokens = {name: site.issue_token(name, *role)[0] for name, role in roles.items()}
        for name, role in (("keeper", "operator"), ("lead", "viewer")):
            binding = access_pb2.Binding(principal=name, role=role, pool="lab")
            site.run(site.manager.client.access.bind(access_pb2.BindRequest(binding=binding)))
        site.pages = {name: site.sign_in(tokens[name], timezone_id=ZONE) for name in roles}
        for name, page in site.pages.items():
            expect(page.locator(".user")).to_contain_text(name)
        site.page = site.pages["boss"]
        yield site


@pytest.fixture(params=["boss", "keeper"])
def page(site, request):
    """The page of an administrator, or of a tenant that may manage the pool's nodes."""
    site.page = site.pages[request.param]
    yield site.page
    site.page.keyboard.press("Escape")


@pytest.fixture
def node(site):
    """A node with one allocation, which cannot move. It offers a kind of the same name."""
    name = f"disk.n{next(_numbers)}"
    site.run(site.manager.register_node(name, {name: 2}, attributes={"pool": "lab"}))
    site.submit("vision_1", resources={name: 1024})
    return name


def open_dialog(site, node, button):
    site.visit("node", id=node).get_by_role("button", name=button).click()
    return site.page.get_by_role("dialog")


def read(site, node):
    request = fleet_pb2.ListNodesRequest(node_id=node)
    return site.run(site.manager.client.fleet.list_nodes(request)).nodes[0]


def test_duration_counts_from_the_confirmation(site, page, node):
    dialog = open_dialog(site, node, "Drain")
    dialog.get_by_label("Deadline").fill("30m")
    effect = dialog.locator(".effect")
    expect(effect).to_contain_text(re.compile("end 30m after you confirm, at about .* P[SD]T"))
    expect(effect).not_to_have_text(effect.text_content())  # The operator hesitates.
    before_ms = time.time_ns() // 10**6
    site.confirm("Drain", "0 moving, 1 staying, 0 ended. Allocations that remain end at")
    assert read(site, node).drain_deadline_ms >= before_ms + HOUR_MS // 2


def test_result_says_what_moves(site, page, node):
    site.run(site.manager.register_node(f"{node}-spare", {node: 2}, attributes={"pool": "lab"}))
    open_dialog(site, node, "Drain")
    site.confirm("Drain", "1 moving, 0 staying, 0 ended", Deadline="30m")


def test_result_says_what_ended(site, page, node):
    dialog = open_dialog(site, node, "Drain")
    dialog.get_by_label("Deadline").fill("now")
    expect(dialog.locator(".effect")).to_contain_text("end as soon as you confirm")
    site.confirm("Drain", "0 moving, 0 staying, 1 ended.")
    assert read(site, node).allocations_count == 0


def test_deadline_that_passes_in_the_open_dialog_is_refused(site, page, node):
    dialog = open_dialog(site, node, "Drain")
    soon = page.evaluate("new Date(Date.now() + 2000).toISOString()")
    dialog.get_by_label("Deadline").fill(soon)
    expect(dialog.locator(".problem")).to_contain_text("deadline: is in the past")
    expect(dialog.get_by_role("button", name="Drain")).to_be_disabled()
    assert read(site, node).state == fleet_pb2.Node.STATE_READY


def test_dialog_asks_again_if_another_drain_came_first(site, page, node):
    dialog = open_dialog(site, node, "Drain")
    dialog.get_by_label("Deadline").fill("30m")
    expect(dialog.locator(".effect")).to_contain_text("after you confirm")
    site.run(site.manager.drain(node, deadline="2099-03-01T16:00:00Z"))
    theirs_ms = read(site, node).drain_deadline_ms
    dialog.get_by_role("button", name="Drain").click()
    expect(dialog.locator(".problem")).to_contain_text("changed since the preview")
    replaces = "replaces the deadline Mar 1, 2099, 08:00:00 PST"
    expect(dialog.locator(".effect")).to_contain_text(replaces)
    assert read(site, node).drain_deadline_ms == theirs_ms
    site.confirm("Drain", replaces)
    assert read(site, node).drain_deadline_ms < theirs_ms


def test_maintenance_needs_a_real_future_time_and_a_unit(site, page, node):
    dialog = open_dialog(site, node, "Maintenance")
    expect(dialog.get_by_label("Start")).to_have_attribute("type", "datetime-local")
    for start, duration, problem in (
        ("2020-01-09T08:00", "4h", "start: is in the past"),
        ("2099-03-08T02:30", "4h", f"start: does not exist in {ZONE}"),
        ("2099-03-01T08:00", "4", "needs a unit"),
    ):
        dialog.get_by_label("Start").fill(start)
        dialog.get_by_label("Duration").fill(duration)
        expect(dialog.locator(".problem")).to_contain_text(problem)
        expect(dialog.get_by_role("button", name="Schedule")).to_be_disabled()
    site.confirm("Schedule", "from Mar 1, 2099, 08:00:00 PST is booked", Duration="4h")
    (window,) = read(site, node).maintenance
    assert datetime.fromtimestamp(window.start_ms / 1000, UTC) == datetime(
        2099, 3, 1, 16, tzinfo=UTC
    )
    assert window.end_ms - window.start_ms == 4 * HOUR_MS


def test_maintenance_without_a_start_begins_at_the_confirmation(site, page, node):
    dialog = open_dialog(site, node, "Maintenance")
    dialog.get_by_label("Duration").fill("4h")
    expect(dialog.locator(".effect")).to_contain_text("starts when you confirm, and lasts 4h")
    site.confirm("Schedule", "from now is booked")
    expect(fact(page.locator("main"), "Maintenance")).to_contain_text("ago) for 4h")


def test_queue_gives_a_window_in_the_zone_of_the_browser(site, page, node):
    site.run(site.manager.drain(node, start_time="+1h", duration="4h"))
    waiter = {"resources": {node: 1024}, "duration_ms": 2 * HOUR_MS, "wait_ms": 9 * HOUR_MS}
    site.submit(f"vision_{node}", **waiter)
    cause = cells(site.visit("queue", q=f"vision_{node}"), "Why it waits")
    expect(cause).to_contain_text(re.compile(r"maintenance.* P[SD]T to .* P[SD]T"))
    cause.get_by_role("link").click()
    expect(page.locator(".explanation")).to_contain_text(re.compile("maintenance.* P[SD]T to"))
    expect(page.locator("main")).not_to_contain_text(re.compile(r"\dZ"))


def test_tenant_that_only_sees_the_pool_cannot_drain(site, node):
    main = site.visit("node", site.pages["lead"], id=node)
    for name in ("Drain", "Maintenance"):
        button = main.get_by_role("button", name=name)
        expect(button).to_have_attribute("title", re.compile("Not allowed"))
        expect(button).to_be_disabled()


@pytest.mark.parametrize("deadline", ["2099-03-03 08:00", ""])
def test_drain_names_the_maintenance_that_ends_the_work_first(site, page, node, deadline):
    site.run(site.manager.drain(node, start_time="2099-03-01T16:00:00Z", duration="4h"))
    dialog = open_dialog(site, node, "Drain")
    dialog.get_by_label("Deadline").fill(deadline)
    ending = "remain end at Mar 1, 2099, 08:00:00 PST"
    expect(dialog.locator(".effect")).to_contain_text(ending)
    expect(dialog.locator(".effect")).to_contain_text("Maintenance is booked")
    site.confirm("Drain", ending)


def test_maintenance_names_the_drain_that_ends_the_work_first(site, page, node):
    site.run(site.manager.drain(node, deadline="2099-03-01T16:00:00Z"))
    dialog = open_dialog(site, node, "Maintenance")
    dialog.get_by_label("Start").fill("2099-03-05T08:00")
    dialog.get_by_label("Duration").fill("4h")
    expect(dialog.locator(".effect")).to_contain_text("remain end at Mar 1, 2099, 08:00:00 PST")
