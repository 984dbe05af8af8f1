"""A number that no protobuf field can hold raises `InvalidRequest`."""

import math

import pytest

from raftalloc import GangRole, InvalidRequest, Spread, SyncResourceManager, Terms

CALLS = {
    "adjust_spending": lambda manager, n: manager.adjust_spending("q", "cpu", n, reason="r"),
    "allocations_max": lambda manager, n: manager.update_quota("root", allocations_max=n),
    "at": lambda manager, n: manager.get_utilization_metrics(at=n),
    "backfill_depth": lambda manager, n: manager.set_queue(backfill_depth=n),
    "cpu_threshold": lambda manager, n: manager.set_queue(cpu_threshold=n),
    "delegate_budget": lambda manager, n: manager.delegate_budget("a", {"cpu": n}),
    "explain": lambda manager, n: manager.explain(n),
    "gang_min": lambda _, n: Terms(gang_min=n).to_message(),
    "get_reservation": lambda manager, n: manager.get_reservation(n),
    "level": lambda manager, n: manager.usage_report(level=n),
    "max_skew": lambda _, n: Terms(spread=[Spread("z", ("a", "b"), max_skew=n)]).to_message(),
    "migrate": lambda manager, n: manager.migrate(n),
    "nodes": lambda manager, n: manager.reserve_resources("w", "+1h", 60, nodes=n),
    "preemptions_per_hour": lambda manager, n: manager.set_queue(preemptions_per_hour=n),
    "return_budget": lambda manager, n: manager.return_budget(n),
    "revoke_token": lambda manager, n: manager.revoke_token(n),
    "role": lambda _, n: Terms(roles=[GangRole(n, {"cpu": 1})]).to_message(),
    "scorers": lambda _, n: Terms(scorers={"fgd": n}).to_message(),
    "subpriority": lambda _, n: Terms(subpriority=n).to_message(),
    "terminate": lambda manager, n: manager.terminate(n, reason="r"),
    "until": lambda manager, n: manager.usage_report(until=n),
}


@pytest.fixture(scope="module")
def shared_manager(tmp_path_factory):
    with SyncResourceManager(data_dir=tmp_path_factory.mktemp("numbers")) as manager:
        yield manager


@pytest.mark.parametrize("name", CALLS)
def test_number_beyond_its_field_is_refused(shared_manager, name):
    for number in (1 << 63, 10**5_000, -(10**5_000), math.nan, math.inf):
        with pytest.raises(InvalidRequest):
            CALLS[name](shared_manager, number)


def test_huge_timeout_is_refused(shared_manager):
    with pytest.raises(InvalidRequest):
        shared_manager.usage_report(timeout=10**400)
