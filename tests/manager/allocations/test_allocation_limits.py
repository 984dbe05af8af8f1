"""An allocation's limiter obeys the limit named after its provider node."""

import pytest

from raftalloc import ResourceRequest, SyncResourceManager
from raftalloc.errors import Rejected

pytestmark = pytest.mark.slow


def test_plain_api_quota_draws_from_the_limit_of_its_provider(tmp_path):
    with SyncResourceManager(data_dir=str(tmp_path)) as manager:
        manager.register_node("openai", {"api_quota": 10**8}, provider=True)
        manager.set_rate_limit("openai", requests="3/day")
        request = ResourceRequest(agent_id="a", resources={"api_quota": 10**7})
        with manager.allocate_resources(request) as allocation:
            assert manager.rate_limiter("openai").try_acquire() is None
            limiter = allocation.rate_limiter()
            assert [bool(limiter.try_acquire()) for _ in range(4)] == [True, True, True, False]


def test_a_refused_call_is_reported_under_the_quota_of_its_allocation(tmp_path):
    with SyncResourceManager(data_dir=str(tmp_path)) as manager:
        manager.register_node("openai", {"api_quota.openai": 600}, provider=True)
        manager.set_quota("lab", {}, budgets={"tokens": "100/day"})
        resources = {"api_quota.openai": 600}
        request = ResourceRequest(agent_id="worker", agent_type="lab", resources=resources)
        with manager.allocate_resources(request) as allocation:
            with pytest.raises(Rejected, match="budget"):
                allocation.rate_limiter().acquire(tokens=101)
            (found,) = manager.analyze_bottlenecks(quota="lab").bottlenecks
        assert found.description == "tokens budget of quota lab"
