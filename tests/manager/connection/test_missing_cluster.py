"""An allocator that is embedded for lack of a cluster says so when set-up is missing."""

import pytest

from raftalloc import InvalidRequest, Rejected, ResourceRequest, SyncResourceManager
from raftalloc.manager.missing_cluster import ADVICE

REQUEST = ResourceRequest(agent_id="a", resources={"cpu": 1})
CALLS = {
    "provider": lambda manager: manager.acquire(db_connections=1, wait=True),
    "local": lambda manager: manager.acquire(db_connections=1, cpu=0.25, local=True, wait=True),
    "quota": lambda manager: manager.get_quota_usage("team"),
    "limiter": lambda manager: manager.rate_limiter("api").acquire().__enter__(),
}


@pytest.fixture
def manager(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("RAFTALLOC_ENDPOINTS", raising=False)
    with SyncResourceManager() as opened:
        yield opened


@pytest.mark.parametrize("name", CALLS)
def test_traceback_has_the_advice_once(manager, name):
    with pytest.raises(Rejected) as caught:
        CALLS[name](manager)
    assert "".join(caught.value.__notes__).count(ADVICE) == 1


@pytest.mark.parametrize(
    "call",
    [
        lambda manager: manager.acquire({"geocode": 1}),
        lambda manager: manager.acquire(geocode=1, wait=True, local=True),
        lambda manager: manager.requires({"geocode": 1})(print)(),
        lambda manager: manager.set_quota("team", {"geocode": 1}),
        lambda manager: manager.allocate_many(
            [ResourceRequest(agent_id="a", resources={"geocode": 1})], largest_first=True
        ),
    ],
)
def test_unregistered_kind_has_the_advice(manager, call):
    with pytest.raises(InvalidRequest) as caught:
        call(manager)
    assert ADVICE in str(caught.value)


def test_unknown_reservation_has_the_advice(manager):
    with pytest.raises(Rejected) as caught:
        manager.acquire(cpu=1, reservation="nightly")
    assert ADVICE in caught.value.remedy


def test_malformed_request_has_no_advice(manager):
    with pytest.raises(InvalidRequest) as caught:
        manager.acquire(cpu=1, lease_ttl=0.01)
    assert ADVICE not in str(caught.value)


def test_error_that_is_rebuilt_from_its_args_has_the_advice(manager):
    with pytest.raises(Rejected) as caught:
        CALLS["local"](manager)
    assert ADVICE in Rejected(*caught.value.args).remedy


@pytest.mark.parametrize("largest_first", [False, True])
def test_reason_has_the_advice(manager, largest_first):
    (rejected,) = manager.allocate_many([REQUEST], largest_first=largest_first)
    assert ADVICE in rejected.reason


def test_shortage_has_no_advice(manager):
    manager.register_node("box", {"cpu": 1})
    with manager.acquire(cpu=1), pytest.raises(Rejected) as caught:
        manager.acquire(cpu=1)
    assert ADVICE not in caught.value.remedy


@pytest.mark.usefixtures("manager")
@pytest.mark.parametrize("name", ["provider", "local"])
def test_manager_that_names_the_same_directory_has_no_advice(name):
    private = SyncResourceManager(data_dir="raftalloc-data/local")
    with private, pytest.raises(Rejected) as caught:
        CALLS[name](private)
    assert ADVICE not in caught.value.remedy
