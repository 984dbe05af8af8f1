"""Chromium visits every page and takes every action, against three real replicas."""

import csv
import json
import re
from datetime import UTC, datetime

import pytest
from playwright.sync_api import expect

from raftalloc.api.v1 import (
    access_pb2,
    admin_pb2,
    allocator_pb2,
    analytics_pb2,
    fleet_pb2,
    ledger_pb2,
    throttle_pb2,
)
from raftalloc.client.client import Client
from raftalloc.web.encoding import encode
from tests.web.locators import figure
from tests.web.support import call_llm, open_site
from tools.support.waiting import WAIT_TIMEOUT_S

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

MARKUP = '<img src=x onerror="alert(1)">'
NODE, POOL, QUOTA, AGENT, FLOW, PROVIDER = (
    f"{prefix}{MARKUP}" for prefix in ("n/&#", "p", "q", "a", "w", "l")
)


@pytest.fixture(scope="module")
def running_site(tmp_path_factory, program):
    with open_site(tmp_path_factory.mktemp("ui"), program("chromium")) as site:
        site.open_first_page()
        site.empty_states = {
            path: site.visit(path).locator(".empty code").all_inner_texts()
            for path in ("", "fleet", "queue", "allocations", "quotas", "reservations", "limits")
        }
        populate(site)
        yield site


def populate(site):
    manager, run = site.manager, site.run
    gpus = {"devices": ["A100", MARKUP], "attributes": {"pool": POOL, MARKUP: MARKUP}}
    run(manager.register_node(NODE, {"cpu": 8, "memory": 32}, **gpus))
    for name in ("plain", "spare"):
        run(manager.register_node(name, {"cpu": 16, "memory": 64}))
    run(manager.register_node("gateway", {"api_quota": 1000}, provider=True))
    run(manager.set_quota("lender", {}, nominal={"cpu": 8}))
    run(manager.set_quota(QUOTA, {"cpu": 4}, nominal={"cpu": 1}, budgets={"gpu": "100h/month"}))
    run(manager.set_quota("other", {"cpu": 2}))
    run(manager.set_rate_limit(PROVIDER, requests="600/min"))
    run(manager.reserve_resources(FLOW, "+2h", "1h", {"cpu": 2}, agent_type="lender"))
    run(manager.reserve_resources("nightly", None, "1h", {"cpu": 1}, cron="0 */6 * * *"))
    prices = analytics_pb2.PriceList(
        rates=[ledger_pb2.Rate(kind="cpu", micros_per_hour=10**9)], currency="USD"
    )
    run(manager.client.analytics.set_prices(analytics_pb2.SetPricesRequest(prices=prices)))
    owner = {"agent_type": QUOTA, "workflow_id": FLOW}
    site.held = site.submit(AGENT, resources={"cpu": 3000, "gpu": 1000}, **owner)
    site.waiting = site.submit(AGENT, resources={"cpu": 2000}, wait_ms=7_200_000, **owner)
    run(call_llm(manager.client, "lender_1", FLOW, PROVIDER, input_tokens=10))
    site.submit("other_1", resources={"cpu": 2000})
    report = analytics_pb2.ReportUseRequest(
        allocation_id=site.held, fencing_token=1, agent_id=AGENT, used={"cpu": 500}
    )
    run(manager.client.analytics.report_use(report))


def test_empty_pages_give_the_next_command(site):
    for path, commands in site.empty_states.items():
        assert commands, path
        assert all(command.startswith("raftalloc ") for command in commands)


def test_every_page_shows_names_as_text_and_fits_a_narrow_window(site):
    pages = [
        ("", {}, AGENT),
        ("fleet", {}, NODE),
        ("node", {"id": NODE}, AGENT),
        ("queue", {}, AGENT),
        ("allocations", {"workflow_id": FLOW}, NODE),
        ("allocation", {"id": site.held}, NODE),
        ("allocation", {"id": site.waiting}, QUOTA),
        ("workflows", {}, FLOW),
        ("workflow", {"id": FLOW}, AGENT),
        ("tokens", {"by": "workflow"}, FLOW),
        ("try", {"gpu": "1"}, NODE),
        ("quotas", {}, QUOTA),
        ("quota", {"name": QUOTA}, "per month"),
        ("reservations", {}, FLOW),
        ("limits", {}, PROVIDER),
        ("trends", {"by": "agent_type"}, QUOTA),
        ("bottlenecks", {}, QUOTA),
        ("efficiency", {}, QUOTA),
        ("forecast", {}, QUOTA),
        ("cost", {}, QUOTA),
        ("audit", {"kind": "quota"}, QUOTA),
        ("search", {"q": "<img"}, POOL),
        ("nothing", {}, "no page"),
    ]
    for path, params, text in pages:
        main = site.visit(path, **params)
        # The quota menu also lists the name.
        expect(main.locator(".panel").filter(has_text=text).first).to_be_visible()
        assert main.locator("img, .problem").count() == 0, path
        site.page.set_viewport_size({"width": 380, "height": 700})
        if site.page.evaluate("document.documentElement.scrollWidth") > 380:
            site.problems.append(f"/{path} is too wide")
        site.page.set_viewport_size({"width": 1280, "height": 720})


def test_a_forecast_is_drawn_with_its_interval(site):
    """A forecast needs days of history, so this reply is made up."""
    kind = analytics_pb2.KindForecast(
        kind="gpu",
        history=[1, 2],
        mean=[3, 5],
        lower=[2, 3],
        upper=[4, 7],
        capacity=4,
        exhausted_ms=1,
    )
    reply = analytics_pb2.ForecastResponse(start_ms=10**12, step_ms=3_600_000, kinds=[kind])
    body = encode({"data": reply, "age_ms": 0, "lifetime_ms": 60_000})
    with site.page.route("**/query/forecast", lambda route: route.fulfill(body=body)):
        main = site.visit("forecast", range="24h")
        expect(main.locator(".u-value")).to_have_text(["latest", "2", "5", "7", "3", "4"])
        expect(main.locator(".badge.bad")).to_contain_text("runs out")


def test_a_present_shortage_is_shown_without_a_forecast(site):
    short = analytics_pb2.KindForecast(
        kind="gpu", pool="train", gpu_model="A100", capacity=2, shortages=["A100 gpu capacity"]
    )
    reply = analytics_pb2.ForecastResponse(kinds=[short], pools=[short])
    body = encode({"data": reply, "age_ms": 0, "lifetime_ms": 60_000})
    with site.page.route("**/query/forecast", lambda route: route.fulfill(body=body)):
        main = site.visit("forecast", range="30d")
        expect(main).to_contain_text("A100 gpu capacity")
        expect(main.get_by_role("row").filter(has_text="train")).to_contain_text("short now")


def test_overview_shows_recovery_mode(site):
    status = admin_pb2.StatusResponse(role="leader", paused_index=19)
    replicas = [{"member": admin_pb2.Replica(replica_id="n1"), "status": status}]
    body = encode({"data": replicas, "age_ms": 0, "lifetime_ms": 1000})
    with site.page.route("**/query/replicas", lambda route: route.fulfill(body=body)):
        banner = site.visit("").locator(".banner")
        expect(banner).to_contain_text("paused since log index 19")
    expect(banner).to_have_count(0)


def test_overview_shows_wrong_clocks_and_damage(site):
    status = admin_pb2.StatusResponse(
        replica_id="n1", wall_clock_offset_ms=-60_000, store_problems={"events": "checksum"}
    )
    replicas = [{"member": admin_pb2.Replica(replica_id="n1"), "status": status}]
    body = encode({"data": replicas, "age_ms": 0, "lifetime_ms": 1000})
    with site.page.route("**/query/replicas", lambda route: route.fulfill(body=body)):
        banner = site.visit("").locator(".banner")
        expect(banner).to_contain_text("n1 is wrong. n1 has a problem with its events")
    expect(banner).to_have_count(0)


def test_queue_shows_the_reason_and_estimate_and_links_to_the_remedy(site):
    row = site.visit("queue", q="A<IMG").locator("tbody tr")
    expect(row).to_have_count(1)
    expect(row.locator(".wide")).to_contain_text(QUOTA)
    expect(row.locator("time")).to_have_text(re.compile(r"in (5\dm|1h)"))
    row.locator(".cause").click()
    expect(site.page.locator(".remedy")).to_have_text(re.compile("by 1 core$"))


def test_queue_names_a_possible_deadlock(site):
    client = site.manager.client
    site.run(site.manager.register_node("postgres", {"db_connections": 1}, provider=True))
    job = {"resources": {"db_connections": 1000}, "duration_ms": 0, "wait_ms": 7_200_000}
    held = site.submit("nested_1", **job)
    waiting = site.submit("nested_1", **job)
    row = site.visit("queue", q="nested_1").locator("tbody tr")
    expect(row).to_contain_text("Possible deadlock")
    expect(site.visit("allocation", id=waiting)).to_contain_text("request both parts at once")
    for each in (waiting, held):
        request = allocator_pb2.TerminateRequest(allocation_id=each, reason="done")
        site.run(client.allocator.terminate(request))
    site.run(client.fleet.remove_node(fleet_pb2.RemoveNodeRequest(node_id="postgres")))


def test_queue_names_no_deadlock_if_the_holder_has_an_end_time(site):
    row = site.visit("queue", q="A<IMG").locator("tbody tr")
    expect(row.locator(".cause")).to_contain_text(QUOTA)
    expect(row).not_to_contain_text("deadlock")


def test_trying_a_request_is_linkable_and_explains_bad_input(site):
    main = site.visit("try")
    for amount, answer in (("2", "can start now"), ("999", "never"), ("lots", "resources.cpu")):
        main.get_by_label("cpu").fill(amount)
        main.get_by_label("cpu").press("Enter")
        expect(main).to_contain_text(answer)
    site.page.go_back()
    site.page.reload()
    expect(main).to_contain_text("never")
    expect(main.get_by_label("cpu")).to_have_value("999")


def test_a_tenant_gets_a_likely_start_every_cause_and_no_foreign_ids(site):
    manager, allocator = site.manager, site.manager.client.allocator
    site.run(manager.register_node("store", {"disk": 1, "network": 1}))
    site.run(manager.set_quota("crawl", {}))
    job = {"resources": {"disk": 1024, "network": 1000}, "duration_ms": 0, "wait_ms": 7_200_000}

    def submit(agent_id):
        return site.submit(agent_id, **job)

    for _ in range(3):
        site.submit("crawl_1", **{**job, "duration_ms": 500})
    holder = submit("crawl_1")
    expect(site.visit("queue", q="crawl")).to_contain_text("No waiting request matches")
    foreign = site.submit("rival_1", priority="PRIORITY_HIGH", **{**job, "duration_ms": 500})
    own = submit("crawl_2")
    page = site.sign_in(site.issue_token("crawler", "viewer", quota="crawl")[0])
    expect(page.locator(".user")).to_contain_text("crawler")

    row = site.visit("queue", page).locator("tbody tr")
    expect(row.locator(".range")).to_contain_text("likely", timeout=WAIT_TIMEOUT_S * 1000)
    main = site.visit("allocation", page, id=own)
    expect(main.locator(".section").first.locator("li")).to_contain_text(["disk", "network"])
    expect(main.locator(".remedy")).to_contain_text("(the holders or an operator can do this)")
    expect(main.locator(".caveat")).to_have_text(
        "Caveat: 1 request ahead of it could take the resources first."
    )
    main = site.visit("try", page, disk="1")
    expect(main.get_by_label("Quota", exact=True)).to_have_attribute("placeholder", "crawl")
    expect(main).to_contain_text(f"could take the resources first (ID {own} and 1 more)")
    expect(main.locator(".range")).to_contain_text("likely", timeout=WAIT_TIMEOUT_S * 1000)

    page.context.close()
    for each in (own, foreign, holder):
        site.run(
            allocator.terminate(allocator_pb2.TerminateRequest(allocation_id=each, reason="done"))
        )
    site.run(manager.client.fleet.remove_node(fleet_pb2.RemoveNodeRequest(node_id="store")))


def test_the_keyboard_reaches_a_gpu_and_the_theme_is_remembered(site):
    page = site.page
    site.visit("")
    page.keyboard.type("gf")
    page.wait_for_selector("heat-map")
    page.keyboard.type("fn/&")
    expect(page.locator("heat-map")).to_have_count(1)
    page.locator("heat-map").focus()
    page.keyboard.press("ArrowRight")
    expect(page.locator("heat-map .tip")).to_contain_text("gpu 50%")
    page.keyboard.press("Enter")
    expect(page.locator(".device").first).to_contain_text(AGENT)
    page.keyboard.type(f"/{site.held}\n")
    expect(page.locator("main tbody tr")).to_contain_text([AGENT])
    page.get_by_role("button", name="Dark theme").click()
    page.reload()
    expect(page.locator("html")).to_have_attribute("data-theme", "dark")


def test_node_actions_need_confirmation_and_the_time_control_shows_the_past(site):
    main, page = site.visit("node", id="spare"), site.page
    state = main.locator("h1 .badge")
    main.get_by_role("button", name="Cordon").click()
    page.keyboard.press("Escape")
    expect(state).to_have_text("ready")
    main.get_by_role("button", name="Cordon").click()
    site.confirm("Cordon", "is cordoned")
    expect(state).to_have_text("cordoned")
    cordoned_ms = site.run(site.manager.client.admin.status()).clock_ms
    main.get_by_role("button", name="Drain").click()
    page.get_by_label("Deadline").fill("soon")
    page.keyboard.press("Enter")
    expect(page.locator("dialog .problem")).to_contain_text("deadline")
    site.confirm("Drain", "is draining", Deadline="10m")
    main.get_by_role("button", name="Uncordon").click()
    site.confirm("Uncordon", "accepts allocations again")
    expect(state).to_have_text("ready")
    main.get_by_role("button", name="Maintenance").click()
    site.confirm("Schedule", "is booked as reservation", Start="2099-01-09T08:00", Duration="4h")
    site.visit("reservations")
    main.get_by_role("row", name="maintenance").get_by_role("button", name="Cancel").click()
    site.confirm("Cancel reservation", "is cancelled")

    at = datetime.fromtimestamp(cordoned_ms / 1000, UTC).isoformat(timespec="milliseconds")
    expect(site.visit("fleet", at=at).locator(".summary")).to_contain_text("1 cordoned")
    main.get_by_role("link", name="spare").click()
    expect(state).to_have_text("cordoned")
    expect(main.get_by_role("button", name="Uncordon")).to_be_disabled()
    for name in ("Queue", "Quotas"):
        page.get_by_role("navigation").get_by_role("link", name=name).click()
        expect(main.locator("tbody")).to_contain_text(QUOTA)
        assert "at=" in page.url
    page.get_by_label("Show the state at this time").fill("2020-01-01T03:00")
    expect(main).not_to_contain_text(QUOTA)
    page.get_by_role("link", name="Back to live").click()
    expect(main.locator("tbody")).to_contain_text(QUOTA)


def test_requests_of_any_principal_can_be_cancelled_and_allocations_ended(site):
    token, _ = site.issue_token("robot", "agent")
    robot = Client(site.cluster.endpoints, tls=site.cluster.tls, token=token)
    foreign = site.submit("other_2", robot, wait_ms=600_000)
    site.run(robot.close())
    own, live = site.submit("other_3", wait_ms=600_000), site.submit("brief")
    for subject, button, verb, fields, reason in (
        (own, "Cancel", "Cancel request", {}, "cancelled"),
        (foreign, "Cancel", "Cancel request", {"Reason": MARKUP}, "cancelled"),
        (live, "End", "End allocation", {"Reason": "stuck"}, "terminated"),
    ):
        main = site.visit("allocation", id=subject)
        main.get_by_role("button", name=button).click()
        site.confirm(verb, f" {subject} ", **fields)
        expect(main.locator("h1 .badge")).to_have_text("ended")
        expect(main).to_contain_text(reason)


def test_priority_of_a_pending_request_can_be_changed(site):
    request_id = site.submit("other_4", wait_ms=600_000)
    main = site.visit("allocation", id=request_id)
    main.get_by_role("button", name="Priority").click()
    site.page.get_by_role("dialog").get_by_label("Priority").select_option(label="critical")
    site.confirm("Change priority", f" {request_id} ")
    expect(main).to_contain_text("critical", ignore_case=True)
    site.run(site.manager.terminate(request_id, reason="done"))


def test_a_quota_edit_limits_a_gpu_model_and_a_custom_kind(site):
    site.run(site.manager.register_node("licences", {"matlab": 2}, provider=True))
    site.run(site.manager.set_quota("by_model", {"matlab": 1}))
    site.visit("quota", name="by_model")
    site.page.reload()  # The fleet's models may be cached from an earlier page.
    main = site.visit("quota", name="by_model")
    dialog = site.page.get_by_role("dialog")
    main.get_by_role("button", name="Edit").click()
    expect(dialog).to_contain_text("gpu:a100")
    dialog.get_by_label("Limit of gpu:a100", exact=True).fill("1")
    dialog.get_by_label("Limit of matlab", exact=True).fill("2")
    dialog.get_by_role("button", name="Review changes").click()
    site.confirm("Apply changes", "is updated")
    expect(main.locator("tbody tr", has_text="gpu:a100")).to_contain_text("GPUs")
    usage = site.run(site.manager.get_quota_usage("by_model"))
    assert (usage["gpu:a100"].limit, usage["matlab"].limit) == (1, 2)
    site.run(site.manager.client.fleet.remove_node(fleet_pb2.RemoveNodeRequest(node_id="licences")))


def test_a_quota_edit_shows_its_diff_and_detects_a_conflict(site):
    site.run(
        site.manager.set_quota(
            "edited", {"cpu": 4, "memory": 8}, burst_allowance=2, burst_period="1h"
        )
    )
    main, dialog = site.visit("quota", name="edited"), site.page.get_by_role("dialog")

    def review(**fields):
        for label, text in fields.items():
            dialog.get_by_label(label, exact=True).fill(text)
        dialog.get_by_role("button", name="Review changes").click()

    main.get_by_role("button", name="Edit").click()
    review(**{"Limit of cpu": "many"})
    expect(dialog.locator(".problem")).to_contain_text("limits.cpu")
    review(**{"Limit of cpu": "6", "Limit of memory": ""})
    expect(dialog.locator(".diff tbody tr")).to_have_text(["limit cpu46", "limit memory8not set"])
    site.confirm("Apply changes", "is updated")
    expect(main.locator("tbody tr")).to_have_count(1)
    expect(main).to_contain_text("Burst period")

    main.get_by_role("button", name="Edit").click()
    review(Weight="3")
    expect(dialog.locator(".diff")).to_be_visible()
    site.run(site.manager.update_quota("edited", {"cpu": 7}))
    dialog.get_by_role("button", name="Apply changes").click()
    expect(dialog.locator(".problem")).to_contain_text("has changed")
    site.page.keyboard.press("Escape")


def test_a_reservation_is_cancelled_and_a_blocked_provider_resumed(site):
    main = site.visit("reservations", q="nightly")
    assert main.locator(".track i.reserved").count() >= 3
    main.get_by_role("button", name="Cancel").click()
    site.confirm("Cancel reservation", "is cancelled")
    expect(main).to_contain_text("No reservation matches")

    feedback = throttle_pb2.Feedback(billing_error=MARKUP)
    request = throttle_pb2.SettleRequest(name=PROVIDER, permit_id="p", feedback=feedback)
    site.run(site.manager.client.throttle.settle(request))
    expect(site.visit("limits").locator(".note")).to_contain_text(MARKUP)
    main.get_by_role("button", name="Resume").click()
    site.confirm("Resume", "is resumed")
    expect(main.locator(".note")).to_have_count(0)


def test_the_audit_log_exports_what_the_filter_selects(site):
    main = site.visit("audit", kind="quota", name=QUOTA)
    main.get_by_role("button", name="Details").first.click()
    expect(site.page.get_by_role("dialog")).to_contain_text("After")
    site.page.keyboard.press("Escape")
    texts = []
    for button in ("Export CSV", "Export signed log"):
        with site.page.expect_download() as download:
            main.get_by_role("button", name=button).click()
        texts.append(download.value.path().read_text().splitlines())
    assert {row["name"] for row in csv.DictReader(texts[0])} == {QUOTA}
    assert QUOTA in [json.loads(line).get("name") for line in texts[1]]


def test_a_tenant_sees_only_its_own_data_and_cannot_act(site):
    token, issued = site.issue_token("guest", "viewer", quota="other")
    page = site.sign_in(token)
    expect(page.locator(".user")).to_contain_text("guest")
    for path in ("allocations", "queue", "quotas", "reservations", "cost", "trends", ""):
        site.visit(path)  # Fills the administrator's cache with the same queries.
        text = site.visit(path, page).text_content()
        assert [name for name in (AGENT, QUOTA, FLOW) if name in text] == [], path
    main = site.visit("allocations", page)
    expect(main).to_contain_text("other_1")
    expect(main.get_by_role("button", name="End")).to_be_disabled()
    expect(
        site.visit("node", page, id="plain").get_by_role("button", name="Drain")
    ).to_be_disabled()
    expect(site.visit("audit", page)).to_contain_text("Your role does not allow")
    reply = page.evaluate(
        "import('/static/api.js').then(api => api.call('action/cordon', {node_id: 'plain'}))"
    )
    assert reply["error"]["code"] == "Forbidden"

    revocation = access_pb2.RevokeTokenRequest(token_id=issued.id)
    site.run(site.manager.client.access.revoke_token(revocation))
    expect(page.locator(".sign-in")).to_contain_text("revoked")
    page.goto(site.first_link)
    expect(page.locator(".sign-in")).to_contain_text("has been used")
    page.context.close()


def test_page_survives_a_failover_and_marks_stale_data(site):
    cluster, main = site.cluster, site.visit("")
    leader = site.run(cluster.wait_leader())
    site.run(cluster.kill(leader))
    site.run(site.manager.register_node("late", {"cpu": 1}))
    expect(figure(main, "Nodes ready")).to_have_text("4")
    expect(main.locator("tr").filter(has_text="unreachable")).to_contain_text(leader)
    expect(site.page.locator(".banner")).to_have_count(0)

    site.run(cluster.kill(site.run(cluster.wait_leader(other_than=leader))))
    expect(site.page.locator(".banner")).to_contain_text("Stale data")
    expect(figure(main, "Nodes ready")).to_have_text("4")
    cluster.start()
    expect(main).to_contain_text("3 of 3", timeout=WAIT_TIMEOUT_S * 1000)
    expect(site.page.locator(".banner")).to_have_count(0)
