"""Forms take what people type, and pages show the whole of a figure or a booking."""

import pytest
from playwright.sync_api import expect

from raftalloc.api.v1 import audit_pb2, fleet_pb2
from raftalloc.client.model.access import generate_token
from tests.web.locators import cells, fact
from tests.web.support import open_site

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

ZONE = "America/Los_Angeles"
HOUR_MS = 3_600_000
as_each_user = pytest.mark.parametrize("user", ["administrator", "tenant"])


@pytest.fixture(scope="module")
def running_site(tmp_path_factory, program):
    with open_site(tmp_path_factory.mktemp("ui"), program("chromium"), replicas=1) as site:
        manager, labels = site.manager, {"zone": "eu", "role": "batch"}
        site.run(manager.register_node("box", {"cpu": 8}, devices=["L4"], attributes=labels))
        site.run(manager.set_quota("team", {"cpu": 4}, budgets={"tokens": "1234567/day"}))
        site.run(manager.set_prices({"cpu": 1}, timezone="Europe/Berlin"))
        site.ui.next_link()
        tokens = {
            "administrator": site.issue_token("alice", "admin")[0],
            "tenant": site.issue_token("bob", "agent", "team")[0],
        }
        site.pages = {
            user: site.sign_in(token, timezone_id=ZONE, locale="en-US")
            for user, token in tokens.items()
        }
        for page in site.pages.values():
            expect(page.locator("main")).to_be_visible()
        site.page = site.pages["administrator"]
        yield site


@as_each_user
@pytest.mark.parametrize(
    ("part", "keys", "date", "start"),
    [
        (1, "08", "2024-01-08", "Jan 8, 2024"),
        (1, "18", "2024-01-18", "Jan 18, 2024"),
        (0, "01082024", "2024-01-08", "Jan 8, 2024"),
        (0, "12312023", "2023-12-31", "Dec 31, 2023"),
    ],
)
def test_typing_over_a_date_sets_the_period(site, user, part, keys, date, start):
    page = site.pages[user]
    main = site.visit("cost", page, **{"from": "2024-01-05", "to": "2024-02-01"})
    first = main.get_by_label("First day")
    main.get_by_label("Month").focus()
    for key in ["Tab", *["ArrowRight"] * part, *keys]:
        page.keyboard.press(key)
    expect(first).to_have_value(date)
    expect(main.locator(".summary")).to_contain_text(f"From {start}, 00:00 to Feb 2, 2024, 00:00")


@as_each_user
def test_half_typed_date_keeps_the_period_and_an_emptied_one_drops_it(site, user):
    page = site.pages[user]
    main = site.visit("cost", page, **{"from": "2024-01-05", "to": "2024-02-01"})
    first, month = main.get_by_label("First day"), main.get_by_label("Month")
    month.focus()
    for key in ("Tab", "Backspace"):
        page.keyboard.press(key)
    month.focus()
    expect(first).to_have_value("2024-01-05")
    assert "from=2024-01-05" in page.url
    for key in ("Tab", "Backspace") * 3:
        page.keyboard.press(key)
    month.focus()
    page.wait_for_url(lambda url: "from=" not in url)


@as_each_user
def test_try_takes_spaces_between_constraints_and_in_unused_amounts(site, user):
    main = site.visit("try", site.pages[user])
    typed = {"cpu": "1", "memory": " ", "Quota": "team ", "Constraints": "zone=eu role=batch"}
    for label, text in typed.items():
        main.get_by_label(label, exact=True).fill(text)
    main.get_by_role("button", name="Explain").click()
    expect(main.get_by_role("link", name="box").first).to_be_visible()
    expect(main).not_to_contain_text("never")


@pytest.mark.parametrize(("part", "principal"), [("OCA", "local"), ("ali", "alice")])
def test_audit_log_finds_a_part_of_a_principal(site, part, principal):
    site.visit("node", id="box").get_by_role("button", name="Cordon", exact=True).click()
    site.confirm("Cordon", "box")
    site.run(site.manager.uncordon("box"))
    main = site.visit("audit", principal=part)
    expect(cells(main, "Principal").first).to_have_text(principal)
    assert set(cells(main, "Principal").all_inner_texts()) == {principal}


def test_budget_warning_is_exported_and_the_audit_page_says_where_it_is(site):
    site.run(site.manager.set_quota("thrifty", budgets={"cost": "10/7d"}))
    site.run(site.manager.adjust_spending("thrifty", "cost", 9, reason="invoice"))
    expect(site.visit("audit", kind="all", name="thrifty")).to_contain_text("BudgetReached")
    main = site.visit("audit", name="thrifty")
    expect(main).to_contain_text("ApplyQuotas")
    expect(main).not_to_contain_text("BudgetReached")
    expect(main.locator(".summary")).to_contain_text("choose Everything")
    with site.page.expect_download() as started:
        main.get_by_role("button", name="Export CSV").click()
    assert "BudgetReached" in started.value.path().read_text()


def test_token_budget_is_shown_exactly(site):
    main = site.visit("quota", name="team")
    expect(cells(main, "Available")).to_have_text("1,234,567")


def test_reservation_names_its_gpu_model(site):
    booking = site.manager.reserve_resources(
        "eval", "+30h", "1h", {"gpu": 1}, agent_type="team", gpu_models=["L4"]
    )
    site.run(booking)
    main = site.visit("reservations", q="eval")
    expect(cells(main, "Resources")).to_contain_text("L4")
    main.get_by_role("button", name="Cancel").click()
    expect(fact(site.page.get_by_role("dialog"), "Resources")).to_contain_text("L4")
    site.confirm("Cancel reservation", "is cancelled", Reason="moved")


def test_maintenance_is_cancelled_on_the_page_of_its_node(site):
    client = site.manager.client
    start_ms = site.run(client.usage.utilization()).at_ms + 10 * HOUR_MS
    window = fleet_pb2.DrainRequest(node_id="box", start_ms=start_ms, duration_ms=4 * HOUR_MS)
    site.run(client.fleet.drain(window))
    denials = audit_pb2.AuditReadRequest(filter={"kinds": ["denial"], "principal": "bob"})
    site.visit("node", site.pages["tenant"], id="box")
    assert not site.run(client.audit.read(denials)).records
    maintenance = fact(site.visit("node", id="box"), "Maintenance")
    maintenance.get_by_role("button", name="Cancel").click()
    site.confirm("Cancel reservation", "is cancelled", Reason="moved")
    expect(maintenance).to_have_count(0)


def test_error_at_sign_in_does_not_name_the_replica(site):
    form = site.sign_in(generate_token()).locator("form")
    expect(form.get_by_role("alert")).to_contain_text("token")
    expect(form).not_to_contain_text(site.cluster.endpoints[0])
