"""The rollups of a real replica, across retention, restarts, upgrades and failures."""

import asyncio
import shutil

import pytest

from raftalloc.api.v1 import allocator_pb2, fleet_pb2, ledger_pb2
from raftalloc.errors import Rejected, ReplicaFailed, Unavailable
from raftalloc.service.rollups import follower
from raftalloc.storage.key_usage import key_ids
from raftalloc.storage.rollups import key_ids as rollup_key_ids
from tests.keys import FIRST, MARK, SECOND, files_with_plaintext, joined
from tests.service.rollups.support import (
    DAY_MS,
    HOUR_MS,
    age,
    allocate,
    history,
    opened,
    used,
    worker_of,
)
from tools.support.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def template(tmp_path_factory):
    directory = tmp_path_factory.mktemp("aged") / "data"
    asyncio.run(age(directory))
    return directory


@pytest.fixture
def aged(template, tmp_path):
    return shutil.copytree(template, tmp_path / "data")


def test_reports_and_history_outlive_the_events(aged, run):
    async def scenario() -> None:
        async with opened(aged) as client:
            report, usage = await used(client)
            assert (report.complete_from_ms, list(report.warnings)) == (0, [])
            assert (usage["early"], usage["recent"]) == (2 * 20_000, 4 * HOUR_MS)
            [live] = (await history(client, "longrun")).rows
            assert usage["longrun"] == 2 * (report.until_ms - live.granted_ms)
            with pytest.raises(Rejected, match="is live"):
                await client.allocator.explain(
                    allocator_pb2.ExplainRequest(request_id=live.allocation_id)
                )
            held = (
                await client.allocator.get(allocator_pb2.GetRequest(id=live.allocation_id))
            ).allocation
            await client.allocator.release(
                allocator_pb2.ReleaseRequest(
                    allocation_id=held.id, fencing_token=held.fencing_token, agent_id="longrun"
                )
            )
            page = await history(client)
            assert [row.agent_id for row in page.rows] == [
                "today",
                "today",
                "recent",
                "early",
                "longrun",
            ]
            assert page.rows[-1].end_reason == "RELEASED"
            assert page.complete_from_ms == pytest.approx(
                page.to_ms - 7 * DAY_MS, abs=HOUR_MS + 60_000
            )

    run(scenario(), timeout=120)


def test_an_upgrade_builds_the_rollups_from_the_events_that_are_left(aged, run):
    shutil.rmtree(aged / "rollups")
    shutil.rmtree(min(aged.glob("events/snapshots/*")))  # Earlier releases kept no base.

    async def scenario() -> None:
        for _ in range(2):  # The second start reads the result of the first.
            async with opened(aged) as client:
                report, usage = await used(client)
                assert report.complete_from_ms == pytest.approx(
                    report.until_ms - 4 * DAY_MS, abs=HOUR_MS
                )
                assert "complete only from" in report.warnings[0]
                assert (usage.get("early"), usage["recent"]) == (None, 4 * HOUR_MS)
                recent, usage = await used(client, report.until_ms - DAY_MS, report.until_ms)
                assert (recent.complete_from_ms, usage["longrun"]) == (recent.from_ms, 2 * DAY_MS)
                assert len((await history(client, "longrun")).rows) == 1

    run(scenario(), timeout=120)


def test_a_stalled_worker_is_reported_and_a_killed_one_loses_nothing(aged, run):
    async def scenario() -> None:
        async with opened(aged) as client:
            await allocate(client, "uncommitted", 1)
            before, expected = await used(client)
            worker = worker_of(aged)
            worker.suspend()
            try:
                await allocate(client, "unaffected", 1)
                with pytest.raises(Unavailable, match="still being updated, at log index"):
                    await client.usage.report(ledger_pb2.ReportRequest(by="team"), timeout=1)
                progress = await client.usage.rollup_progress()
                assert 0 < progress.index < progress.head_index
            finally:
                worker.kill()
            assert (await used(client, 0, before.until_ms))[1] == expected
            assert len((await history(client, "unaffected")).rows) == 1

    run(scenario(), timeout=120)


def test_a_damaged_store_fails_reports_but_not_allocations(aged, run, monkeypatch):
    monkeypatch.delenv("RAFTALLOC_STRICT_OBSERVERS", raising=False)
    (aged / "rollups" / "rollups-plain.db").write_bytes(b"not a database" * 100)

    async def scenario() -> None:
        async with opened(aged) as client:
            with pytest.raises(ReplicaFailed, match="move rollups/ away"):
                await used(client)
            assert (await allocate(client, "still", 1)).id

    run(scenario(), timeout=120)


def test_encryption_covers_the_rollups_and_follows_rotation(aged, tmp_path, run):
    async def scenario() -> None:
        async with opened(aged) as client:
            await allocate(client, MARK, 1)
            before, expected = await used(client)
        for keyring in (FIRST, joined(SECOND, FIRST), SECOND):
            (tmp_path / "keys").write_text(keyring.export())
            async with opened(aged, RAFTALLOC_ENCRYPTION_KEY_FILE=str(tmp_path / "keys")) as client:
                assert rollup_key_ids(str(aged)) == key_ids(aged) == {keyring.active_id}
                if keyring is SECOND:
                    assert (await used(client, 0, before.until_ms))[1] == expected
        assert not files_with_plaintext(aged)

    run(scenario(), timeout=120)


def test_a_short_log_starts_no_worker(tmp_path, run, monkeypatch):
    catch_ups = []

    async def catch_up(self) -> None:
        catch_ups.append(self)

    monkeypatch.setattr(follower.RollupFollower, "_catch_up", catch_up)
    monkeypatch.setattr(follower, "START_SECONDS", 0.0)

    async def scenario() -> None:
        async with opened(tmp_path) as client:
            assert not catch_ups
            monkeypatch.setattr(follower, "START_INDEX", 1)
            node = fleet_pb2.RegisterNodeRequest(node_id="n", capacity={"cpu": 100})
            await client.fleet.register_node(node)
            await until(lambda: catch_ups)

    run(scenario())


def test_a_large_backlog_starts_the_worker_without_a_query(tmp_path, run, monkeypatch):
    monkeypatch.setattr(follower, "START_EVENTS", 20)
    monkeypatch.setattr(follower, "START_SECONDS", 3600.0)

    async def scenario() -> None:
        async with opened(tmp_path) as client:
            node = fleet_pb2.RegisterNodeRequest(node_id="n", capacity={"cpu": 100})
            await client.fleet.register_node(node)
            assert not (tmp_path / "rollups").exists()
            for number in range(20):
                await allocate(client, f"agent{number}", 1)
            await until((tmp_path / "rollups").exists)

    run(scenario())
