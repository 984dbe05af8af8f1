"""The blocking manager, `SyncResourceManager`."""

import asyncio
import inspect
import signal
import threading
from annotationlib import Format, get_annotations
from typing import TYPE_CHECKING

import pytest

from raftalloc import (
    Allocation,
    InvalidRequest,
    Reservation,
    ResourceManager,
    ResourceRequest,
    SyncResourceManager,
)
from raftalloc.errors import ConfigError
from raftalloc.manager.sync_handles import SyncAllocation, SyncReservation
from tests.manager.fleet import START, gpu_request, list_allocations, register_fleet, until_pending

if TYPE_CHECKING:
    from collections.abc import Iterator


def test_wrapped_manager_can_be_awaited_on_the_programs_loops(make):
    async def scenario():
        await manager.asynchronous.set_quota("mixed", {"gpu": 2})
        async with await manager.asynchronous.allocate_resources(gpu_request("mixed")) as held:
            assert [each.id for each in manager.allocations_of("mixed")] == [held.id]
        assert manager.run(manager.asynchronous.client.fleet.list_nodes()).nodes

    with make().sync as manager:
        manager.run(register_fleet(manager.asynchronous))
        for _ in range(2):
            asyncio.run(scenario(), debug=True)  # This raises if a loop is used across threads.
        assert manager.allocations_of("mixed") == []


def test_sync_manager_works_without_an_event_loop(make):
    with make().sync as manager:
        manager.run(register_fleet(manager.asynchronous))
        with pytest.raises(InvalidRequest, match="devices: must be a list, not str"):
            manager.register_node("gpu-2", {"cpu": 1}, devices="A100")
        with manager.allocate_resources(gpu_request("plain", lease_ttl=5)) as allocation:
            assert allocation.success, allocation.reason
            allocation.renew()
            assert [each.id for each in manager.allocations_of("plain")] == [allocation.id]
            assert manager.get_utilization_metrics().gpu.used >= 1
        assert manager.allocations_of("plain") == []
        manager.set_quota("plain", {"gpu": 2})
        assert manager.get_quota_usage("plain").gpu.limit == 2
        window = manager.reserve_resources("w", START, 60, {"gpu": 1})
        assert window.success, window.reason
        window.cancel()
        assert len(manager.get_allocation_history("1h", agent_id="plain")) >= 1


def test_timeline_lists_the_events_of_a_workflow_in_order(embedded):
    with embedded().sync as manager:
        manager.register_node("box", {"cpu": 2})
        held, *_ = (
            manager.allocate_resources(
                ResourceRequest(agent_id=agent, workflow_id=workflow, resources={"cpu": 2})
            )
            for agent, workflow in (("a", "w"), ("b", "w"), ("b", "other"))
        )
        held.release()
        events = manager.get_timeline("w")
        assert [each.type for each in events] == ["Granted", "Refused", "Ended"]
        assert (events[0].subject, events[0].at) == (held.id, held.granted_at)
        assert events[-1].detail["reason"] == "RELEASED"
        assert (events.truncated, events.complete_from) == (False, None)
        latest = manager.get_timeline("w", limit=2)
        assert (latest, latest.truncated, latest.complete_from) == (events[1:], True, events[0].at)
        assert manager.get_timeline("w", agent_id="b") == [events[1]]
        with pytest.raises(InvalidRequest, match="workflow_id: is required"):
            manager.get_timeline()
        with pytest.raises(InvalidRequest, match="limit"):
            manager.get_timeline("w", limit=0)


@pytest.mark.slow
def test_queue_settings_can_be_changed_and_read(embedded):
    with embedded().sync as manager:
        manager.set_queue(order="fifo")
        assert manager.get_queue().order == "fifo"


HANDLES = [(Allocation, SyncAllocation), (Reservation, SyncReservation)]


def public_members(cls, predicate):
    return {
        name: member
        for name, member in inspect.getmembers(cls, predicate)
        if not name.startswith("_")
    }


def parameters(function):
    return list(inspect.signature(function).parameters.values())


@pytest.mark.parametrize(
    ("async_class", "sync_class"), [(ResourceManager, SyncResourceManager), *HANDLES]
)
def test_every_method_has_a_blocking_equivalent(async_class, sync_class):
    for name, method in public_members(async_class, inspect.isfunction).items():
        if method is Allocation.keep:  # Only the manager calls it.
            continue
        blocking = getattr(sync_class, name)
        assert blocking.__name__ == name
        assert not inspect.iscoroutinefunction(blocking), name
        assert parameters(blocking) == parameters(method), name


@pytest.mark.parametrize(("async_class", "sync_class"), HANDLES)
def test_forwarded_properties_are_declared_with_the_same_type(async_class, sync_class):
    for name, member in public_members(
        async_class, lambda each: isinstance(each, property)
    ).items():
        declared = get_annotations(sync_class, format=Format.STRING)[name]
        assert declared == get_annotations(member.fget, format=Format.STRING)["return"], name


@pytest.fixture
def _ctrl_c() -> Iterator[None]:
    """Restore the default SIGINT handler, because a shell's background jobs ignore the signal."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


@pytest.mark.usefixtures("_ctrl_c")
def test_ctrl_c_during_a_synchronous_wait_withdraws_the_request(tmp_path):
    with SyncResourceManager(data_dir=str(tmp_path / "data")) as manager:
        manager.run(register_fleet(manager.asynchronous))
        manager.allocate_resources(ResourceRequest(agent_id="s_1", resources={"gpu": 4}))

        def press_when_waiting() -> None:
            manager.run(until_pending(manager.asynchronous, "s_2"))
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)

        presser = threading.Thread(target=press_when_waiting)
        presser.start()
        with pytest.raises(KeyboardInterrupt):
            manager.allocate_resources(gpu_request("s_2", wait=60))
        presser.join()
        assert manager.run(list_allocations(manager.asynchronous, "s_2")) == []


def test_sync_is_unavailable_once_bound_to_a_loop(run, embedded):
    async def scenario():
        async with embedded() as manager:
            with pytest.raises(InvalidRequest, match="already bound to an event loop"):
                _ = manager.sync

    run(scenario())


def test_failed_enter_stops_the_thread(tmp_path):
    before = set(threading.enumerate())
    with pytest.raises(ConfigError), SyncResourceManager(config_path=str(tmp_path / "none.toml")):
        pass
    assert set(threading.enumerate()) <= before


def test_positional_config_path_is_rejected_with_a_remedy():
    with pytest.raises(InvalidRequest, match="config_path="):
        SyncResourceManager("cluster.toml")
