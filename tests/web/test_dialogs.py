"""The dialogs that end work or create a quota, in a browser whose zone is not UTC."""

import re

import pytest
from playwright.sync_api import expect

from raftalloc.api.v1 import allocator_pb2
from tests.web.locators import cells, fact, panel
from tests.web.support import open_site

pytestmark = [pytest.mark.cluster, pytest.mark.heavy]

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
    site.confirm("Drain", "replaces the deadline Mar 1, 2099", Deadline="30m")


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


def review(dialog, **fields):
    for label, text in fields.items():
        dialog.get_by_label(label, exact=True).fill(text)
    dialog.get_by_role("button", name="Review changes").click()
    return dialog.locator(".problem")


@pytest.mark.parametrize("user", ["page", "tenant"])
def test_quota_form_adds_kinds_that_the_fleet_lacks(site, user):
    page = getattr(site, user)
    site.visit("quotas", page).get_by_role("button", name="New quota").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("Name").fill(f"early-{user}")
    for kind in ("gpu:H100", "matlab", "CPU"):
        dialog.get_by_label("Another kind").fill(kind)
        dialog.get_by_label("Another kind").press("Enter")
    expect(dialog.get_by_label("Limit of cpu", exact=True)).to_be_focused()
    dialog.get_by_label("Another kind").fill("network")
    dialog.get_by_role("button", name="Add kind").click()
    limits = {"Limit of gpu:H100": "2", "Limit of network": "5", "Limit of matlab": "1"}
    expect(review(dialog, **limits)).to_contain_text("no node or provider has offered it")
    review(dialog, **{"Limit of matlab": "", "Budget of cost": "5/month"})
    dialog.get_by_role("button", name="Apply changes").click()
    expect(page.locator("#toast")).to_have_text(f"Quota early-{user} is created.")
    usage = site.run(site.manager.get_quota_usage(f"early-{user}"))
    assert (usage["gpu:h100"].limit, usage["network"].limit) == (2, 5)


@pytest.mark.parametrize("user", ["page", "tenant"])
def test_quota_preview_refuses_a_bad_parent_and_a_duration_without_a_unit(site, user):
    page, name = getattr(site, user), f"moved-{user}"
    site.run(site.manager.set_quota(name, {"cpu": 1}, parent="vision"))
    site.visit("quota", page, name=name).get_by_role("button", name="Edit").click()
    dialog = page.get_by_role("dialog")
    expect(review(dialog, Parent="visoin")).to_contain_text("no quota that you can see is named")
    expect(review(dialog, Parent=name)).to_contain_text("would be below itself")
    expect(review(dialog, Parent="vision", **{"Maximum duration": "4"})).to_contain_text("a unit")
    dialog.get_by_role("button", name="Discard").click()


@pytest.mark.parametrize("user", ["page", "tenant"])
def test_dialogs_that_end_something_show_what_it_holds_and_its_owner(site, user):
    page, name = getattr(site, user), f"vision_{user}"
    site.run(site.manager.register_node(f"{user}-box", {f"disk.{user}": 8}))
    resources = {f"disk.{user}": 3}
    booking = site.manager.reserve_resources(name, "+1h", "2h", resources, agent_type="vision")
    site.run(booking)
    allocation_id = site.submit(name, resources={f"disk.{user}": 3072}, duration_ms=600_000)
    dialog = page.get_by_role("dialog")
    for path, params, button in (
        ("reservations", {"q": name}, "Cancel"),
        ("allocation", {"id": allocation_id}, "End"),
    ):
        site.visit(path, page, **params).get_by_role("button", name=button).click()
        expect(fact(dialog, "Owner")).to_have_text("local")
        expect(fact(dialog, "Quota")).to_have_text("vision")
        expect(fact(dialog, "Resources")).to_have_text(f"disk.{user} 3")
        expect(dialog).to_contain_text(f"{user}-box")
        dialog.get_by_role("button", name="Go back").click()


def test_search_finds_a_gpu_model_and_one_gpu_is_singular(site):
    site.run(site.manager.register_node("card", {"cpu": 1}, devices=["A100"]))
    site.submit("vision_card", resources={"gpu": 1000})
    for page in (site.page, site.tenant):
        found = panel(site.visit("search", page, q="a10"), "GPU models")
        expect(found.get_by_role("link")).to_have_text(re.compile("a100", re.IGNORECASE))
        main = site.visit("try", page, gpu="1", agent_type="vision")
        expect(cells(main, "Holds")).to_have_text("1 GPU")


def test_try_page_needs_a_unit_for_a_duration(site):
    expect(site.visit("try", cpu="1", duration="4").locator(".problem")).to_contain_text("a unit")


def test_time_control_does_not_keep_a_time_in_the_future(site):
    site.visit("fleet", at="2020-01-01T11:00:00Z")
    field = site.page.get_by_label("Show the state at this time")
    field.fill("2099-01-01T03:00")
    field.blur()
    expect(field).to_have_value("2020-01-01T03:00")
    site.page.get_by_role("link", name="Back to live").first.click()


def test_times_in_messages_are_converted_except_in_names_and_commands(site):
    utc = "2099-03-01T16:00:00Z"
    kept = f"run-{utc} and `raftalloc node drain n --start {utc}` at"
    convert = "text => import('/static/format.js').then(format => format.localTimes(text))"
    assert site.page.evaluate(convert, f"{kept} {utc}.") == f"{kept} Mar 1, 2099, 08:00:00 PST."


@pytest.mark.parametrize("path", ["trends", "efficiency"])
def test_reports_name_the_zone(site, path):
    site.submit("speech_2")
    expect(site.visit(path).locator(".summary")).to_contain_text(ZONE)


@pytest.mark.parametrize("user", ["page", "tenant"])
@pytest.mark.parametrize("cause", ["duration", "notice"])
def test_end_names_the_earlier_time_that_stands(site, user, cause):
    page, kind = getattr(site, user), f"disk.{user}-{cause}"
    allocator = site.manager.client.allocator
    site.run(site.manager.register_node(kind, {kind: 1}))
    minutes = 20 if cause == "duration" else 60
    subject = site.submit("vision_late", resources={kind: 1024}, duration_ms=minutes * 60_000)

    def read():
        return site.run(allocator.get(allocator_pb2.GetRequest(id=subject))).allocation

    def terminate(reason, grace_ms):
        request = allocator_pb2.TerminateRequest(
            allocation_id=subject, reason=reason, grace_ms=grace_ms
        )
        site.run(allocator.terminate(request))

    if cause == "notice":
        terminate("first", 20 * 60_000)
    show = "ms => import('/static/format.js').then(format => format.time(ms))"
    ending = f"ends by {page.evaluate(show, read().preempt_ms or read().ends_ms)}"
    site.visit("allocation", page, id=subject).get_by_role("button", name="End").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("Grace period").select_option("30 minutes")
    dialog.get_by_label("Reason").fill("second")
    expect(dialog.locator(".effect")).to_contain_text(ending)
    dialog.get_by_role("button", name="End allocation").click()
    expect(page.locator("#toast")).to_contain_text(ending)
    assert read().termination_reason == "second"
    terminate("last", 0)
    assert read().termination_reason == "last"
