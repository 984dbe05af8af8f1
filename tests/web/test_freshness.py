"""Pages show a hung replica and its return, and give the age of any old figure."""

import re
import signal
from contextlib import contextmanager

import pytest
from playwright.sync_api import expect

from tests.web.locators import figure
from tests.web.support import open_site
from tools.support.browser import SETTLED

pytestmark = [pytest.mark.cluster, pytest.mark.heavy]


@pytest.fixture(scope="module")
def running_site(tmp_path_factory, program):
    with open_site(tmp_path_factory.mktemp("ui"), program("chromium")) as site:
        site.open_first_page()
        site.visit("nothing")
        site.run(site.manager.register_node("box", {"cpu": 8}))
        site.run(site.manager.set_quota("team", {"cpu": 4}))
        yield site


@pytest.fixture(params=["", "team"], ids=["administrator", "tenant"])
def page(site, request):
    token, _ = site.issue_token(request.param or "boss", "admin", quota=request.param)
    page = site.sign_in(token, timezone_id="Asia/Kolkata")
    expect(figure(page, "Replicas healthy")).to_have_text("3 of 3")
    page.wait_for_selector(SETTLED)
    yield page
    page.context.close()


@contextmanager
def paused(cluster, *replica_ids):
    for replica_id in replica_ids:
        cluster.signal(replica_id, signal.SIGSTOP)
    try:
        yield
    finally:
        for replica_id in replica_ids:
            cluster.signal(replica_id, signal.SIGCONT)


def is_health_reply(response):
    return response.url.endswith("/query/replicas")


@pytest.mark.parametrize("role", ["follower", "leader"])
def test_hung_replica_shows_and_does_not_make_the_checks_rarer(site, page, role):
    cluster = site.cluster
    leader = site.run(cluster.wait_leader())
    hung = leader if role == "leader" else min(set(cluster.replica_ids) - {leader})
    with paused(cluster, hung):
        expect(figure(page, "Replicas healthy")).to_have_text("2 of 3")
        expect(page.locator("tr", has_text="unreachable")).to_contain_text(hung)
        for _ in range(2):  # Only repeated slow runs extend a lifetime.
            reply = page.wait_for_event("response", is_health_reply).json()
            assert reply.get("lifetime_ms", 0) <= 2000
    expect(figure(page, "Replicas healthy")).to_have_text("3 of 3")


def test_no_replica_is_healthy_when_none_answers(site, page):
    with paused(site.cluster, *site.cluster.replica_ids):
        expect(figure(page, "Replicas healthy")).to_have_text("0 of 3")
        expect(page.locator(".banner")).to_contain_text(re.compile(r"up to \d+s old"))
    expect(figure(page, "Replicas healthy")).to_have_text("3 of 3")


def test_queries_that_hang_leave_a_connection_for_the_health_check(page):
    held = []
    with page.route(re.compile(r"/query/(?!replicas)"), lambda route: held.append(route)):
        expect(page.locator(".banner")).to_contain_text("slow to respond")
        page.wait_for_event("response", is_health_reply)
        assert len(held) <= 5


@pytest.mark.parametrize(
    ("path", "name", "subject"),
    [("", "replicas", "replica health"), ("queue", "shortages", "shortages"), ("tokens", "tokens", "API use")],
)  # fmt: skip
def test_old_result_shows_its_age_until_a_new_one_arrives(site, page, path, name, subject):
    def make_old(route):
        route.fulfill(json={**route.fetch().json(), "age_ms": 120_000, "lifetime_ms": 1000})

    label = page.locator(".age")
    site.visit("nothing", page)
    with page.route(f"**/query/{name}", make_old):
        site.visit(path, page)
        expect(label).to_contain_text(re.compile(rf"2m( \d+s)? old: {subject}"))
        expect(page.locator(".live")).to_be_hidden()
        if name == "replicas":
            expect(page.locator(".tile", has_text="Replicas healthy")).to_contain_text("as of 2m")
    expect(label).not_to_contain_text(subject)


def test_a_menu_does_not_make_its_page_old(site, page):
    def make_old(route):
        route.fulfill(json={**route.fetch().json(), "age_ms": 120_000})

    site.visit("nothing", page)
    with page.route("**/query/quotas", make_old):
        site.visit("quotas", page)
        expect(page.locator(".age")).to_contain_text("quotas")
        expect(site.visit("cost", page).get_by_label("Quota")).to_be_visible()
        assert "quotas" not in "".join(page.locator(".age").all_text_contents())
