"""Recovery mode on an embedded replica under every rules version, and restores that meet a fault."""

import shutil
from contextlib import asynccontextmanager

import pytest
from typer.testing import CliRunner

from raftalloc import SyncResourceManager
from raftalloc.api.v1 import admin_pb2, allocator_pb2, reservations_pb2
from raftalloc.cli.main import app
from raftalloc.client.client import Client
from raftalloc.core.model import required_rules
from raftalloc.core.model.rules import PREVIOUS_RULES, RULES
from raftalloc.errors import Rejected, ReplicaFailed
from raftalloc.runtime.system import SystemClock
from raftalloc.server.embedded import open_embedded
from raftalloc.server.wiring import components
from tests.server.support.embedded import allocate, register
from tests.server.support.restore import restore_embedded
from tests.service.recovery.faults import plant_faults
from tests.service.rollups.support import used
from tools.support.waiting import until

pytestmark = pytest.mark.slow

OPTION = "RAFTALLOC_RECOVERY_PAUSE_AT"


class JumpingClock(SystemClock):
    """Starts a minute in the past, and jumps to the present when `lag_s` is cleared."""

    lag_s = 60

    def monotonic(self):
        return super().monotonic() - self.lag_s

    def wall_ms(self):
        return super().wall_ms() - 1000 * self.lag_s


@pytest.fixture(autouse=True)
def faults(monkeypatch):
    plant_faults(monkeypatch.setattr)


@asynccontextmanager
async def connect(directory, clock=None):
    replica = await open_embedded(directory, clock=clock)
    try:
        async with Client(transport=replica.transport) as client:
            yield replica, client
    finally:
        await replica.close()


async def crash(directory):
    """Stop a replica that has one allocation. Return the failed index and the reservation's ID."""
    clock = JumpingClock()
    async with connect(directory, clock) as (replica, client):
        for node_id in ("a", "b"):
            await register(client, node_id, static=True)
        await allocate(client, "holder", lease_ttl_ms=600_000)
        request = reservations_pb2.ReserveRequest(
            workflow_id="nightly",
            agent_id="owner",
            resources={"cpu": 1000},
            start_ms=clock.wall_ms() + 50_000,
            duration_ms=3_600_000,
        )
        reservation = (await client.reservations.reserve(request)).reservation
        clock.lag_s = 0
        await until(lambda: replica.failure)
        assert f"reservation {reservation.id}" in str(replica.failure)
        return replica.failure.index, reservation.id


def remove_cause_and_resume(directory, reservation_id):
    with SyncResourceManager(data_dir=directory) as manager:
        with pytest.raises(Rejected, match=f"reservation {reservation_id}"):
            manager.resume_scheduling()
        manager.terminate(reservation_id, reason="bug")
        assert manager.resume_scheduling()
        assert not manager.resume_scheduling()


async def check_serving(directory):
    async with connect(directory) as (_, client):
        await allocate(client, "later")
        status = await client.admin.status(admin_pb2.StatusRequest(with_digest=True))
    assert (status.paused_index, status.allocations_live, status.invariants) == (0, 2, "ok")
    return status


@pytest.mark.parametrize("rules", RULES)
def test_pause_survives_restarts_and_does_not_recur(run, tmp_path, monkeypatch, rules):
    async def check_paused():
        async with connect(tmp_path) as (_, client):
            status, response = await client.admin.status(), await allocate(client, "new")
            assert (status.paused_index, response.rejected.code) == (index, "SCHEDULING_PAUSED")
            assert status.rules_version == max(rules, PREVIOUS_RULES)
            await client.admin.snapshot()

    with monkeypatch.context() as older_release:
        older_release.setattr(components, "RULES_VERSION", rules)
        older_release.setattr(required_rules, "PREVIOUS_RULES", rules)
        index, reservation_id = run(crash(tmp_path))
    monkeypatch.setenv(OPTION, str(index))
    run(check_paused())
    monkeypatch.delenv(OPTION)
    run(check_paused())
    remove_cause_and_resume(tmp_path, reservation_id)
    monkeypatch.setenv(OPTION, str(index))
    assert run(check_serving(tmp_path)).rules_version == max(RULES)


def test_history_is_rebuilt_from_the_raft_log_across_a_pause(run, tmp_path, monkeypatch):
    async def explain_at(index):
        request = allocator_pb2.AllocateRequest(agent_id="a", resources={"cpu": 1})
        async with connect(tmp_path) as (_, client):
            _, usage = await used(client)
            assert usage["holder"] >= 4000 * 60_000
            return await client.allocator.explain(
                allocator_pb2.ExplainRequest(request=request, at_index=index)
            )

    index, reservation_id = run(crash(tmp_path))
    monkeypatch.setenv(OPTION, str(index))
    remove_cause_and_resume(tmp_path, reservation_id)
    monkeypatch.delenv(OPTION)
    shutil.rmtree(tmp_path / "events")
    run(check_serving(tmp_path))
    assert [blocker.code for blocker in run(explain_at(index)).blockers] == ["SCHEDULING_PAUSED"]


def test_wrong_index_discards_nothing_and_the_error_gives_the_right_one(run, tmp_path, monkeypatch):
    index, _ = run(crash(tmp_path))
    shutil.rmtree(tmp_path / "events")
    monkeypatch.setenv(OPTION, str(index - 1))
    with pytest.raises(ReplicaFailed, match=f"{OPTION}={index},"):
        run(check_serving(tmp_path))


def test_offline_mark_pauses_a_replica_that_recorded_no_failure(run, tmp_path):
    index, reservation_id = run(crash(tmp_path))
    (tmp_path / "stopped.json").unlink()
    words = ["log", "skip", str(tmp_path), str(index), "--pause", "--force", "--reason", "hang"]
    assert CliRunner().invoke(app, words).exit_code == 0
    remove_cause_and_resume(tmp_path, reservation_id)
    run(check_serving(tmp_path))


@pytest.mark.parametrize("missing", [None, "raft", "events"])
def test_restore_of_a_failing_directory_starts_paused(run, tmp_path, missing):
    source = tmp_path / "source"
    _, reservation_id = run(crash(source))
    if missing:
        shutil.rmtree(source / missing)
    result, restored = restore_embedded(source, tmp_path / "restored")
    assert any(f"reservation {reservation_id}" in warning for warning in result.warnings)
    assert "recovery mode" in result.warnings[-1]
    remove_cause_and_resume(restored, reservation_id)
    run(check_serving(restored))
