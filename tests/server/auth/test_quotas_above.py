"""Over gRPC too, only a principal that can do more than call learns which quota above refused it."""

import pytest

from raftalloc.api.v1 import quotas_pb2
from raftalloc.api.v1 import throttle_pb2 as pb
from raftalloc.errors import Rejected
from tests.server.auth.support import apply, run


@pytest.mark.parametrize(("role", "is_shown"), [("caller", False), ("agent", True)])
def test_replies_name_a_quota_above_only_to_a_tenant_that_may_see_it(role, is_shown):
    async def scenario(harness):
        await apply(harness.admin, "company", budgets={"tokens": "777/day"}, models=["a"])
        await harness.add_quota("acme", "company")
        rate = pb.BucketRate(dimension="requests", amount=777, period_ms=86_400_000)
        limit = pb.RateLimit(name="api", quota="company", rates=[rate])
        await harness.admin.throttle.set_limit(pb.SetLimitRequest(limit=limit))
        client = await harness.as_principal("acme", role, quota="acme")

        async def acquire(model="a", **cost):
            caller = pb.ThrottleCaller(name="api", model=model)
            request = pb.AcquireRequest(caller=caller, cost=pb.Cost(**cost), hold_ms=600_000)
            try:
                return str((await client.throttle.acquire(request)).throttled)
            except Rejected as error:
                return f"{error.code} {error} {error.numbers}"

        assert await acquire(tokens=500) == ""
        replies = {
            "BUDGET_HELD": await acquire(tokens=500),
            "BUDGET_EXCEEDED": await acquire(tokens=800),
            "COST_EXCEEDS_BURST": await acquire(requests=800),
            "MODEL_NOT_ALLOWED": await acquire("b"),
            "models": str((await client.quotas.get_balance(quotas_pb2.GetBalanceRequest())).quotas),
        }
        for expected, reply in replies.items():
            assert expected in reply
            assert ("company" in reply or "777" in reply) == is_shown, reply

    run(scenario)
