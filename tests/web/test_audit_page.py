"""The Audit page names the right caller, keeps reasons, and finds a part of a name."""

import json
import os
import subprocess
import sys

import httpx2
import pytest
from playwright.sync_api import expect

from raftalloc.api.v1 import access_pb2, allocator_pb2, audit_pb2
from raftalloc.client.model.access import generate_token
from tests.web.locators import cells
from tests.web.support import open_site
from tools.support.waiting import WAIT_TIMEOUT_S

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

ZONE = "America/Los_Angeles"
ANONYMOUS = "(anonymous)"
RAFTALLOC = [sys.executable, "-c", "from raftalloc.cli.main import main; main()"]
as_each_user = pytest.mark.parametrize("quota", ["", "team"], ids=["administrator", "tenant"])


@pytest.fixture(scope="module")
def running_site(tmp_path_factory, program):
    with open_site(tmp_path_factory.mktemp("ui"), program("chromium"), replicas=1) as site:
        site.run(site.manager.register_node("box", {"cpu": 8}))
        site.run(site.manager.set_quota("team", {"cpu": 4}, budgets={"gpu": "100h/month"}))
        site.ui.next_link()
        site.page = site.sign_in(site.issue_token("auditor", "admin")[0], timezone_id=ZONE)
        expect(site.page.locator("main")).to_be_visible()
        yield site


def read_denials(site):
    request = audit_pb2.AuditReadRequest(filter={"kinds": ["denial"]}, page_size=1000)
    return site.run(site.manager.client.audit.read(request)).records


@pytest.fixture
def expect_denial(site):
    """Check that the page lists a new denial for a principal, and none for the UI's certificate."""
    start = max((each.index for each in read_denials(site)), default=0)

    def check(principal):
        for _ in range(int(WAIT_TIMEOUT_S * 10)):
            found = {each.principal for each in read_denials(site) if each.index > start}
            if found & {principal, "local"}:
                break
            site.page.wait_for_timeout(100)
        assert principal in found
        assert "local" not in found
        main = site.visit("audit", kind="denial", principal=principal)
        expect(cells(main, "Principal").first).to_have_text(principal)

    return check


def issue_expired_token(site, principal, quota=""):
    site.issue_token(principal, "admin", quota=quota)
    request = access_pb2.IssueTokenRequest(principal=principal, token=generate_token(), ttl_ms=1000)
    site.run(site.manager.client.access.issue_token(request))
    site.page.wait_for_timeout(1500)
    return request.token


def environment(site, **variables):
    return {
        **os.environ,
        "RAFTALLOC_ENDPOINTS": ",".join(site.cluster.endpoints),
        "RAFTALLOC_TLS_DIRECTORY": str(site.cluster.config.tls.directory),
        **variables,
    }


def test_wrong_token_is_anonymous(site, expect_denial):
    page = site.sign_in(generate_token(), timezone_id=ZONE)
    expect(page.locator(".problem")).to_contain_text("unknown, expired or revoked")
    page.context.close()
    expect_denial(ANONYMOUS)


@as_each_user
def test_expired_token_is_recorded_under_its_principal(site, expect_denial, quota):
    page = site.sign_in(issue_expired_token(site, f"late{quota}", quota), timezone_id=ZONE)
    expect(page.locator(".problem")).to_contain_text("unknown, expired or revoked")
    page.context.close()
    expect_denial(f"late{quota}")


@as_each_user
def test_revoked_token_of_an_open_page_is_recorded_under_its_principal(site, expect_denial, quota):
    token, issued = site.issue_token(f"gone{quota}", "admin", quota=quota)
    page = site.sign_in(token, timezone_id=ZONE)
    expect(page.locator(".user")).to_contain_text(f"gone{quota}")
    revocation = access_pb2.RevokeTokenRequest(token_id=issued.id)
    site.run(site.manager.client.access.revoke_token(revocation))
    expect(page.locator(".sign-in")).to_contain_text("revoked")
    page.context.close()
    expect_denial(f"gone{quota}")


def test_cli_is_recorded_under_its_token(site, expect_denial):
    variables = environment(site, RAFTALLOC_TOKEN=issue_expired_token(site, "script"))
    command = [*RAFTALLOC, "node", "list"]
    result = subprocess.run(command, env=variables, capture_output=True, text=True, check=False)
    assert "unknown, expired or revoked" in result.stderr
    expect_denial("script")


def test_proxy_is_not_blamed_for_a_key(site, expect_denial, free_ports):
    (unused_port,) = free_ports(1)
    upstream = f"openai=http://127.0.0.1:{unused_port}"
    command = [*RAFTALLOC, "proxy", upstream, "--port", "0", "--json"]
    variables = environment(site, OPENAI_API_KEY="unused")
    with subprocess.Popen(command, env=variables, stdout=subprocess.PIPE) as proxy:
        try:
            url = json.loads(proxy.stdout.readline())["url"]
            for key in (generate_token(), issue_expired_token(site, "app")):
                response = httpx2.post(
                    f"{url}/openai/v1/chat/completions",
                    headers={"Authorization": f"Bearer {key}"},
                    json={"model": "m", "messages": []},
                    trust_env=False,
                    timeout=WAIT_TIMEOUT_S,
                )
                assert response.status_code == 401
        finally:
            proxy.terminate()
    expect_denial(ANONYMOUS)
    expect_denial("app")


def test_default_view_has_the_reason_for_a_terminated_reservation(site):
    reservation = site.run(site.manager.reserve_resources("train", "+2h", "1h", {"cpu": 2}))
    request = allocator_pb2.TerminateRequest(allocation_id=reservation.id, reason="rack repair")
    site.run(site.manager.client.allocator.terminate(request))
    expect(site.visit("audit")).to_contain_text('operator_reason="rack repair"')


def test_part_of_a_name_finds_a_quota_whose_details_have_the_budgets_period(site):
    main = site.visit("audit", name="EA", kind="quota")
    expect(cells(main, "Object").locator(".name")).to_have_text(["team"])
    main.get_by_role("button", name="Details").click()
    expect(site.page.get_by_role("dialog")).to_contain_text('"period": "MONTH"')
    site.page.get_by_role("button", name="Close").click()
