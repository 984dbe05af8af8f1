"""Rate limits for each agent, through the managers and the set-up file. Daily rates keep refill out of the counts."""

import pytest

from raftalloc import ConfigError, InvalidRequest, RateLimited
from raftalloc.core.state.throttle.meters import Meters
from raftalloc.core.throttle import agent_buckets

EACH = {"quota": "customer", "each_agent": True}
SETUP = """
quotas: {customer: {}}
rate_limits:
  search: {each_agent: {requests: 1/day}}
  maps:
    quotas:
      customer: {requests: 3/day, each_agent: {requests: 2/day}}
"""


@pytest.fixture
def manager(embedded):
    with embedded().sync as manager:
        manager.set_quota("customer", {})
        yield manager


def admitted(manager, name, agent_id):
    limiter = manager.rate_limiter(name, agent_id=agent_id, agent_type="customer")
    for count in range(9):
        try:
            with limiter.acquire(timeout=0):
                pass
        except RateLimited:
            return count
    raise AssertionError("no limit applies")


def test_limit_is_set_read_and_deleted_apart_from_the_quotas_own(manager):
    manager.set_rate_limit("crm", requests="9/day", quota="customer")
    assert manager.set_rate_limit("crm", requests="2/day", **EACH).each_agent
    assert [admitted(manager, "crm", name) for name in ("acme", "bolt")] == [2, 2]
    assert manager.get_rate_limit("crm", **EACH).buckets[0].rate == "2/day"
    assert [each.each_agent for each in manager.list_rate_limits()] == [True, False]

    manager.delete_rate_limit("crm", **EACH)
    assert [each.each_agent for each in manager.list_rate_limits()] == [False]


@pytest.mark.parametrize("each_agent", [True, False])
def test_closing_confirms_the_bill_only_under_this_limit(embedded, monkeypatch, each_agent):
    stored, put = [], Meters.put
    monkeypatch.setattr(Meters, "put", lambda self, meter: stored.append(meter) or put(self, meter))
    with embedded().sync as manager:
        manager.set_rate_limit("crm", requests="9/day", each_agent=each_agent)
        with manager.rate_limiter("crm", agent_id="acme").acquire():
            pass
    assert stored[-1].reported_total == (("requests", 1),)
    assert stored[-1].confirmed == each_agent


@pytest.mark.parametrize("options", [{"each_agent": True, "agent_id": "a"}, {"each_agent": "yes"}])
def test_bad_option_is_named(manager, options):
    with pytest.raises(InvalidRequest, match="each_agent"):
        manager.set_rate_limit("crm", requests="1/s", **options)


def test_setup_file_declares_and_exports_it(manager, tmp_path):
    (tmp_path / "setup.yaml").write_text(SETUP)
    manager.apply_config(tmp_path / "setup.yaml")
    assert [admitted(manager, "search", name) for name in ("acme", "bolt")] == [1, 1]
    assert [admitted(manager, "maps", name) for name in ("acme", "bolt")] == [2, 1]
    (tmp_path / "export.yaml").write_text(manager.export_config())
    assert not manager.apply_config(tmp_path / "export.yaml")
    assert not manager.apply_config(tmp_path / "setup.yaml")


def test_setup_file_refuses_a_flag_in_place_of_the_table(manager, tmp_path):
    (tmp_path / "setup.yaml").write_text("rate_limits: {crm: {requests: 1/s, each_agent: true}}")
    with pytest.raises(ConfigError, match="each_agent"):
        manager.apply_config(tmp_path / "setup.yaml")


def test_nested_limit_stays_nested_until_that_is_changed_explicitly(manager, tmp_path):
    def apply(settings):
        path = tmp_path / "setup.yaml"
        path.write_text(f"rate_limits:\n crm:\n  quotas:\n   customer:\n    each_agent: {settings}")
        return manager.apply_config(path)

    manager.set_rate_limit("crm", requests="2/day", each_agent=True)
    manager.set_rate_limit("crm", requests="8/day", nested=True, **EACH)
    assert manager.set_rate_limit("crm", requests="7/day", **EACH).nested
    assert not apply("{requests: 7/day}")
    apply("{requests: 6/day}")
    assert admitted(manager, "crm", "acme") == 2
    assert "nested: true" in manager.export_config()
    apply("{requests: 6/day, nested: false}")
    assert admitted(manager, "crm", "bolt") == 6


@pytest.mark.parametrize("options", [{"nested": True}, {"nested": "yes", "each_agent": True}])
def test_bad_nested_option_is_named(manager, options):
    with pytest.raises(InvalidRequest, match="nested"):
        manager.set_rate_limit("crm", requests="1/s", **options)


def test_limit_reports_that_it_rejects_new_agents(manager, monkeypatch):
    monkeypatch.setattr(agent_buckets, "AGENT_BUCKETS_MAX", 2)
    assert not manager.set_rate_limit("crm", requests="2/day", **EACH).rejects_new_agents
    assert admitted(manager, "crm", "acme") == 2
    assert manager.get_rate_limit("crm", **EACH).rejects_new_agents
