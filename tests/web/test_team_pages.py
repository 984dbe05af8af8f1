"""A team's pages explain its budgets, its refused models and its workflows, in a zone that is not UTC."""

import json
import re

import pytest
from playwright.sync_api import expect

from raftalloc.api.v1 import audit_pb2
from raftalloc.errors import Rejected
from tests.web.locators import cells, fact, panel
from tests.web.support import call_llm, open_site

pytestmark = [pytest.mark.cluster, pytest.mark.heavy]

USERS = {"boss": ("admin",), "lead": ("operator", "vision")}


@pytest.fixture(scope="module")
def running_site(tmp_path_factory, program):
    with open_site(tmp_path_factory.mktemp("ui"), program("chromium"), replicas=1) as site:
        site.run(configure(site.manager))
        site.ui.next_link()
        site.issue_token("lead", "quota-admin", "vision")
        site.pages = {
            name: site.sign_in(site.issue_token(name, *role)[0], timezone_id="Asia/Kolkata")
            for name, role in USERS.items()
        }
        for name, page in site.pages.items():
            expect(page.locator(".user")).to_contain_text(name)
        site.page = site.pages["boss"]
        yield site
        assert not read_audit(site, "denial")


@pytest.fixture(params=USERS)
def user(site, request):
    site.page = site.pages[request.param]
    yield request.param
    site.page.keyboard.press("Escape")


async def configure(manager):
    await manager.register_node("box", {"cpu": 64})
    await manager.set_rate_limit("openai", requests="600/min")
    await manager.set_prices({"cpu": 36}, token_rates={"openai": {"tokens": 1000}})
    await manager.set_quota("org", {}, models="gpt-5*")
    await manager.set_quota("vision", {}, parent="org")


def call(site, agent_id, workflow_id="", model="gpt-5", tokens=1000):
    site.run(call_llm(site.manager.client, agent_id, workflow_id, model=model, tokens=tokens))


def read_audit(site, kind):
    request = audit_pb2.AuditReadRequest(filter=audit_pb2.AuditFilter(kinds=[kind]))
    return site.run(site.manager.client.audit.read(request)).records


def review(site, name, label, text):
    site.visit("quota", name=name).get_by_role("button", name="Edit").click()
    dialog = site.page.get_by_role("dialog")
    dialog.get_by_label(label, exact=True).fill(text)
    dialog.get_by_role("button", name="Review changes").click()
    return dialog.get_by_role("alert")


def test_review_warns_of_a_new_budget_that_is_already_spent(site, user):
    name = f"spent-{user}"
    site.run(site.manager.set_quota(name, {}, parent="vision"))
    call(site, f"{name}_1", tokens=12_500)
    warning = review(site, name, "Budget of cost", "5/30d")
    expect(warning).to_contain_text("already spent in this period (12.5 so far), so it refuses")


def test_both_budgets_are_projected_from_one_demand(site, user):
    name = f"capped-{user}"
    budgets = {"cost": ["50/24h,refuse", "300/30d"]}
    site.run(site.manager.set_quota(name, {}, parent="vision", budgets=budgets))
    for _ in range(2):
        site.submit(f"{name}_1", duration_ms=1_800_000)
    for path, params in (("quota", {"name": name}), ("forecast", {"quota": name})):
        rows = site.visit(path, **params).locator("tr")
        for amount, when in (("50", r"in \d+m"), ("300", r"in [56]d")):
            row = rows.filter(has=cells(site.page, "Budget").get_by_text(re.compile(f"^{amount}")))
            expect(cells(row, "Runs out")).to_contain_text(re.compile(when))


def test_refused_model_is_shown_with_the_list_above(site, user):
    name = f"chat-{user}"
    site.run(site.manager.set_quota(name, {}, parent="vision"))
    with pytest.raises(Rejected, match="not on the list"):
        call(site, f"{name}_1", "review", model="o3")
    cause = re.compile("odel o3 is not on the list of quota org")
    main = site.visit("quota", name=name)
    expect(main.locator(".note")).to_contain_text(cause)
    expect(fact(main, "Models allowed above")).to_have_text("org: gpt-5*")
    expect(cells(site.visit("bottlenecks", quota=name), "Cause")).to_contain_text(cause)
    expect(review(site, name, "Models", "claude-*")).to_contain_text("no model to call")
    caller = {"model": "o3", "agent_id": f"{name}_1", "agent_type": name, "workflow_id": "review"}
    values = (json.loads(each.value_json) for each in read_audit(site, "rejection"))
    assert any(caller.items() <= each.items() for each in values)


def test_workflow_that_calls_is_live_after_its_work_has_ended(site, user):
    name, over = f"train-{user}", f"over-{user}"
    for workflow_id in (name, name, over):
        site.submit("vision_1", workflow_id=workflow_id)
    call(site, "vision_1", name)
    for workflow_id, held, state in ((name, 2, "live"), (over, 1, "ended")):
        main = site.visit("workflow", id=workflow_id)
        expect(panel(main, "Holds now")).to_contain_text(f"cpu {held}")
        main.get_by_role("button", name="End all").click()
        expect(site.page.get_by_role("dialog")).to_contain_text("API calls go on")
        site.confirm("End all work", f"{held} allocation", Reason="wrong data")
        expect(panel(main, "Holds now")).to_have_count(0)
        expect(site.page.locator("h1 .badge")).to_have_text(state)
    call(site, "vision_1", name)
    names = cells(site.visit("workflows"), "Workflow")
    expect(names.filter(has_text=name)).to_have_text(f"{name}live")
    expect(names.filter(has_text=over)).to_have_text(over)
