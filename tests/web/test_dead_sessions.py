"""A session whose token is refused ends with its reason, in Chromium."""

import pytest
from playwright.sync_api import expect

from raftalloc.api.v1 import access_pb2
from tests.web.support import open_site
from tools.support.browser import SETTLED

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

ASK = """([name, session]) => fetch(`/api/query/${name}`, {
  method: "POST", headers: { Authorization: `Session ${session}` }, body: "{}",
}).then(response => response.json())"""


@pytest.fixture(scope="module")
def running_site(tmp_path_factory, program):
    with open_site(tmp_path_factory.mktemp("ui"), program("chromium"), replicas=1) as site:
        site.run(site.manager.register_node("n", {"cpu": 8}))
        site.run(site.manager.set_quota("red", {"cpu": 4}))
        site.open_first_page()
        yield site


@pytest.mark.parametrize(("role", "quota"), [("admin", ""), ("viewer", "red")])
def test_revoked_session_loses_its_cached_pages_and_a_new_token_signs_in(site, role, quota):
    token, issued = site.issue_token(f"{role}1", role, quota)
    page = site.sign_in(token, timezone_id="Asia/Kolkata")
    page.wait_for_selector(SETTLED)
    session = page.evaluate("localStorage.session")
    assert "data" in page.evaluate(ASK, ["history_start", session])

    revocation = access_pb2.RevokeTokenRequest(token_id=issued.id)
    site.run(site.manager.client.access.revoke_token(revocation))
    expect(page.locator(".sign-in")).to_contain_text("revoked")
    assert "revoked" in page.evaluate(ASK, ["history_start", session])["error"]["message"]

    page.get_by_label("Token").fill(site.issue_token(f"{role}1", role, quota)[0])
    page.get_by_role("button", name="Sign in").click()
    expect(page.locator(".user")).to_contain_text(f"{role}1")
    page.context.close()
