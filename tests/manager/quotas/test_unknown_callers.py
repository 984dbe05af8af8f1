"""`refuse_unknown` rejects calls as it does allocations."""

import httpx
import pytest

from raftalloc import Rejected
from raftalloc.integrations.llm import rate_limited
from tests.integrations.llm.support import PROMPT


def configure(manager):
    manager.set_quota("team", {})
    manager.set_rate_limit("llm", requests="100/s")
    manager.set_quota("default", {}, refuse_unknown=True)
    return manager


@pytest.fixture
def manager(embedded):
    with embedded().sync as manager:
        yield configure(manager)


def rejection_code(limiter):
    try:
        limiter.acquire(tokens=1).settle()
    except Rejected as error:
        return error.code
    return None


def test_caller_without_a_quota_is_rejected(manager):
    for caller in ({"agent_type": "nobody"}, {"agent_id": "taem-7d9f8b6c5d-x2k4p"}, {}):
        assert rejection_code(manager.rate_limiter("llm", **caller)) == "UNKNOWN_QUOTA", caller


def test_caller_with_a_quota_is_admitted(manager):
    for caller in ({"agent_id": "team-7d9f8b6c5d-x2k4p"}, {"agent_type": "default"}):
        assert rejection_code(manager.rate_limiter("llm", **caller)) is None, caller


def test_deleting_a_quota_rejects_its_limiter_until_it_is_created_again(manager):
    limiter = manager.rate_limiter("llm", agent_type="team")
    assert rejection_code(limiter) is None
    manager.delete_quota("team")
    assert rejection_code(limiter) == "UNKNOWN_QUOTA"
    manager.set_quota("team", {})
    assert rejection_code(limiter) is None


def test_wrapper_tells_the_sdk_not_to_retry(manager):
    inner = httpx.Client(transport=httpx.MockTransport(lambda _: httpx.Response(200)))
    client = rate_limited(inner, manager.rate_limiter("llm", agent_type="nobody"))
    response = client.post("http://provider.test/v1/messages", json=PROMPT)
    assert response.json()["error"]["code"] == "UNKNOWN_QUOTA"
    assert response.status_code == 400
    assert response.headers["x-should-retry"] == "false"
