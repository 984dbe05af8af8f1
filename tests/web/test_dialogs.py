"""The dialogs that end work or create a quota, in a browser whose zone is not UTC."""

from __future__ import annotations

import re

import pytest
from playwright.sync_api import expect

from raftalloc.api.v1 import allocator_pb2, fleet_pb2
from tests.web.support import open_site

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

ZONE = "America/Los_Angeles"


@pytest.fixture(scope="module")
def running_site(tmp_path_factory, program):
    with open_site(tmp_path_factory.mktemp("ui"), program("chromium"), replicas=1) as site:
        site.open_first_page()
        site.page = site.sign_in(site.issue_token("boss", "admin")[0], timezone_id=ZONE)
        expect(site.page.locator(".user")).to_contain_text("boss")
        site.run(site.manager.register_node("box", {"cpu": 4}))
        site.run(site.manager.set_quota("vision", {"cpu": 2}))
        site.issue_token("lead", "quota-admin", "vision")
        site.tenant = site.sign_in(
            site.issue_token("lead", "operator", "vision")[0], timezone_id=ZONE
        )
        expect(site.tenant.locator(".user")).to_contain_text("lead")
        yield site


def test_drain_shows_the_instant_that_it_applies_and_the_one_that_it_replaces(site):
    site.run(site.manager.register_node("old", {"seats": 1}))
    main, dialog = site.visit("node", id="old"), site.page.get_by_role("dialog")
    main.get_by_role("button", name="Drain").click()
    dialog.get_by_label("Deadline").fill("18:00")
    expect(dialog.locator(".problem")).to_contain_text("ambiguous")
    expect(dialog.get_by_role("button", name="Drain")).to_be_disabled()
    dialog.get_by_label("Deadline").fill("2099-03-01 08:00")
    expect(dialog.locator(".effect")).to_contain_text("end at Mar 1, 2099, 08:00:00 PST")
    site.confirm("Drain", "is draining")
    main.get_by_role("button", name="Drain").click()
    expect(dialog.locator(".effect")).to_contain_text("removes the deadline Mar 1, 2099, 08:00:00")
    with site.page.expect_response("**/preview_drain") as shown:
        dialog.get_by_label("Deadline").fill("30m")
    site.confirm("Drain", "replaces the deadline Mar 1, 2099")
    listed = site.run(
        site.manager.client.fleet.list_nodes(fleet_pb2.ListNodesRequest(node_id="old"))
    )
    assert listed.nodes[0].drain_deadline_ms == shown.value.json()["data"]["deadline_ms"]


def test_tenant_ends_only_its_own_work_of_a_workflow(site):
    site.submit("vision_1", workflow_id="train", count=3, wait_ms=600_000)
    site.submit("vision_2", workflow_id="train", wait_ms=600_000)
    foreign = site.submit("speech_1", workflow_id="train")
    site.visit("workflow", site.tenant, id="train").get_by_role("button", name="End all").click()
    dialog = site.tenant.get_by_role("dialog")
    expect(dialog.locator(".effect")).to_contain_text(re.compile("P[SD]T"))
    dialog.get_by_label("Reason").fill("wrong data")
    dialog.get_by_role("button", name="End all work").click()
    expect(site.tenant.locator("#toast")).to_have_text(
        "2 allocations ended and 2 requests cancelled."
    )
    listed = site.run(site.manager.client.allocator.list(allocator_pb2.ListRequest()))
    assert [each.id for each in listed.allocations] == [foreign]


def test_tenant_creates_a_quota_below_its_own(site):
    site.visit("quotas", site.tenant).get_by_role("button", name="New quota").click()
    dialog = site.tenant.get_by_role("dialog")
    dialog.get_by_label("Name").fill("vision")
    dialog.get_by_label("Limit of cpu", exact=True).fill("1")
    dialog.get_by_role("button", name="Review changes").click()
    expect(dialog.locator(".problem")).to_contain_text("already exists")
    dialog.get_by_label("Name").fill("ocr")
    dialog.get_by_role("button", name="Review changes").click()
    dialog.get_by_role("button", name="Apply changes").click()
    expect(site.tenant.locator("#toast")).to_have_text("Quota ocr is created.")
    listed = site.run(site.manager.client.quotas.list_quotas()).quotas
    (created,) = (each for each in listed if each.agent_type == "ocr")
    assert created.parent == "vision"
    assert [(each.kind, each.limit) for each in created.kinds if each.limited] == [("cpu", 1000)]


@pytest.mark.parametrize("path", ["trends", "efficiency"])
def test_reports_name_the_zone(site, path):
    site.submit("speech_2")
    expect(site.visit(path).locator(".summary")).to_contain_text(ZONE)
