"""The Redis exporter, between an embedded replica and a real server."""

import asyncio
import json
import shutil

import pytest
from redis.asyncio.client import Pipeline

from raftalloc.errors import InvalidRequest
from raftalloc.integrations.export import log
from raftalloc.integrations.export.runner import CONFLICT, DestinationUnavailable
from raftalloc.integrations.redis import exporter as redis_module
from scripts.reference import DOCS
from tests.doc_examples import code_blocks
from tests.integrations.export.scenarios import (
    HOSTILE_NAMES,
    allocate,
    check_stream,
    export,
    positions,
    prune,
    read_log,
    redis_exporter,
    register,
    release,
    replica,
    set_quota,
    until,
)


def document(redis, key, name):
    return json.loads(redis.client.hget(f"raftalloc:{key}", name))


def test_availability_follows_the_cluster(run, tmp_path, redis):
    async def scenario():
        async with replica(tmp_path) as client:
            await register(client, pool="batch")
            await set_quota(client, "team", cpu=3000)
            await set_quota(client, "etl", "team", cpu=8000)
            held = await allocate(client, resources={"cpu": 2500, "memory": 512})
            await export(redis_exporter(client, redis))
            memory = {"unit": "GB", "capacity": 64, "used": 0.5, "reserved": 0, "available": 63.5}
            assert document(redis, "pools", "batch")["resources"]["memory"] == memory
            assert json.loads(redis.client.get("raftalloc:fleet"))["resources"]["memory"] == memory
            cpu = document(redis, "quotas", "etl")["resources"]["cpu"]
            assert (cpu["max"], cpu["used"], cpu["available"]) == (8, 2.5, 0.5)

            await release(client, held)
            await register(client, pool="other")
            assert await export(redis_exporter(client, redis)) == []
            assert redis.client.hkeys("raftalloc:pools") == ["other"]
            assert document(redis, "quotas", "etl")["resources"]["cpu"]["available"] == 3
            await check_stream(client, redis)

    run(scenario())


def test_the_stream_is_capped_and_keeps_the_latest_events(run, tmp_path, redis):
    async def scenario():
        async with replica(tmp_path) as client:
            await register(client)
            for count in (20, 3, 30):
                await allocate(client, count=count)
                await export(redis_exporter(client, redis, events_max=10))
                assert len(redis.events()) == 10
                exported = positions(redis.events())
                assert (
                    exported
                    == [(e.index, e.sequence) for e in await read_log(client)][-len(exported) :]
                )

    run(scenario())


def test_the_fresh_key_expires_without_an_exporter(run, tmp_path, redis, monkeypatch):
    async def scenario():
        async with replica(tmp_path) as client:
            await export(redis_exporter(client, redis, interval=100))
            assert redis.client.get("raftalloc:fresh") == redis.client.hget(
                "raftalloc:status", "index"
            )
            assert 0 < redis.client.ttl("raftalloc:fresh") <= 300
            monkeypatch.setattr(redis_module, "FRESH_SECONDS_MIN", 0.1)
            await export(redis_exporter(client, redis, interval=0.1))
        await until(lambda: not redis.client.exists("raftalloc:fresh"))
        assert redis.client.hexists("raftalloc:quotas", "root")

    run(scenario())


@pytest.mark.parametrize(
    "loss",
    [
        "FLUSHALL",
        "DEL raftalloc:events",
        "DEL raftalloc:status",
        "HSET raftalloc:status events_index x",
    ],
)
def test_lost_keys_are_rebuilt(run, tmp_path, redis, loss):
    async def scenario():
        async with replica(tmp_path) as client:
            await register(client, pool="batch")
            await allocate(client, count=3)
            exporter = redis_exporter(client, redis)
            await exporter.step()
            pools = redis.client.hgetall("raftalloc:pools")
            redis.client.execute_command(*loss.split())
            assert len(await export(exporter)) == 1
            assert redis.client.hgetall("raftalloc:pools") == pools
            assert [e["reason"] for e in redis.events() if e["type"] == "Resynchronized"] == [
                "EMPTY"
            ]
            await check_stream(client, redis)

    run(scenario())


def test_a_flush_during_a_step_leaves_no_partial_export(run, tmp_path, redis, monkeypatch):
    async def scenario():
        async with replica(tmp_path) as client:
            await register(client)
            exporter = redis_exporter(client, redis)
            await exporter.step()
            await allocate(client)
            status = client.admin.status
            with monkeypatch.context() as patch:
                patch.setattr(client.admin, "status", lambda: redis.client.flushall() and status())
                assert await exporter.step() is CONFLICT
            assert redis.client.keys() == []
            await export(exporter)
            await check_stream(client, redis)

    run(scenario())


def interfere(patch, owner, method, action):
    """Run `action` before each call of a method."""
    original = getattr(owner, method)

    def call(*arguments):
        action()
        return original(*arguments)

    patch.setattr(owner, method, call)


def test_a_consumer_that_deletes_entries_causes_no_conflict(run, tmp_path, redis, monkeypatch):
    def consume():
        for entry_id, fields in redis.client.xrange("raftalloc:events"):
            consumed.append(fields)
            redis.client.xdel("raftalloc:events", entry_id)

    async def scenario():
        async with replica(tmp_path) as client:
            await register(client)
            exporter = redis_exporter(client, redis)
            for _ in range(3):
                await allocate(client)
                assert await exporter.step() is not CONFLICT
            consume()
            assert await export(exporter) == []
            assert positions(consumed) == [(e.index, e.sequence) for e in await read_log(client)]

    consumed = []
    interfere(monkeypatch, Pipeline, "multi", consume)
    run(scenario())


@pytest.mark.parametrize("moment", [(redis_module.Transaction, "commit"), (Pipeline, "multi")])
def test_a_stream_that_is_deleted_during_a_step_is_rebuilt(run, tmp_path, redis, moment):
    async def scenario():
        async with replica(tmp_path) as client:
            await register(client)
            exporter = redis_exporter(client, redis)
            await exporter.step()
            await allocate(client)
            with pytest.MonkeyPatch.context() as patch:
                interfere(patch, *moment, lambda: redis.client.delete("raftalloc:events"))
                assert await exporter.step() is CONFLICT
            await export(exporter)
            assert redis.events()[0]["reason"] == "EMPTY"
            await check_stream(client, redis)

    run(scenario())


def test_concurrent_exporters_add_each_event_once(run, tmp_path, redis, monkeypatch):
    monkeypatch.setattr(log, "PAGE_EVENTS", 2)

    async def scenario():
        async with replica(tmp_path) as client:
            await register(client)
            for _ in range(3):
                for _ in range(5):
                    await release(client, await allocate(client))
                await asyncio.gather(*(export(redis_exporter(client, redis)) for _ in range(3)))
            await check_stream(client, redis)

    run(scenario())


def test_names_stay_text(run, tmp_path, redis):
    async def scenario():
        async with replica(tmp_path) as client:
            for name in HOSTILE_NAMES:
                await register(client, name, pool=name)
                await allocate(client, name, agent_type=name)
            await export(redis_exporter(client, redis))

    run(scenario())
    for name in HOSTILE_NAMES:
        assert document(redis, "pools", name)["name"] == name
        assert document(redis, "quotas", name)["allocations"] == 1
    assert [e["agent_id"] for e in redis.events() if e["type"] == "Granted"] == HOSTILE_NAMES


@pytest.mark.parametrize("entries_since", [0, 20])
def test_a_log_that_went_back_is_rebuilt(run, tmp_path, redis, entries_since):
    async def scenario():
        async with replica(tmp_path / "old") as client:
            await register(client)
        shutil.copytree(tmp_path / "old", tmp_path / "restored")
        async with replica(tmp_path / "old") as client:
            for _ in range(5):
                await allocate(client, "lost_1")
            await export(redis_exporter(client, redis))
        redis.client.xgroup_create("raftalloc:events", "readers")
        async with replica(tmp_path / "restored") as client:
            for _ in range(entries_since):
                await allocate(client)
            (message,) = await export(redis_exporter(client, redis))
            assert "restored" in message
            await check_stream(client, redis)
        assert not redis.client.hexists("raftalloc:quotas", "lost")
        ((_, entries),) = redis.client.xreadgroup("readers", "me", {"raftalloc:events": ">"})
        assert entries[0][1]["reason"] == "DIVERGED"

    run(scenario())


def test_a_cursor_that_retention_has_passed_is_reported(run, tmp_path, redis):
    async def scenario():
        async with replica(tmp_path) as client:
            await register(client)
            await export(redis_exporter(client, redis))
            await allocate(client)
        async with replica(tmp_path, hours_later=8 * 24) as client:
            await prune(client)
            (message,) = await export(redis_exporter(client, redis))
            assert "retention" in message
            assert redis.events()[0]["reason"] == "COMPACTED"
            assert document(redis, "quotas", "etl")["allocations"] == 1
            await check_stream(client, redis)

    run(scenario())


@pytest.mark.parametrize(
    ("command", "problem"),
    [
        ("HSET raftalloc:status cluster_id other", "belong to cluster 'other'"),
        ("SET raftalloc:events mine", "another program"),
    ],
)
def test_foreign_keys_are_left_alone(run, tmp_path, redis, command, problem):
    async def scenario():
        async with replica(tmp_path) as client:
            with pytest.raises(InvalidRequest, match=problem):
                await export(redis_exporter(client, redis))
            assert len(redis.client.keys()) == 1
            await export(redis_exporter(client, redis, prefix="second"))
            assert redis.client.exists("second:fresh")

    redis.client.execute_command(*command.split())
    run(scenario())


def test_a_frozen_full_or_killed_server_is_retried(run, tmp_path, redis):
    async def scenario():
        async with replica(tmp_path) as client:
            await register(client)
            exporter = redis_exporter(client, redis, timeout=0.3)
            with redis.frozen(), pytest.raises(DestinationUnavailable):
                await exporter.step()
            await exporter.close()
            exporter = redis_exporter(client, redis)
            await exporter.step()
            await allocate(client)
            redis.client.config_set("maxmemory", 1)
            with pytest.raises(DestinationUnavailable, match=r"^Redis: [\w >]+'maxmemory'$"):
                await exporter.step()
            redis.client.config_set("maxmemory", 0)
            await exporter.step()
            await check_stream(client, redis)
            redis.kill()
            with pytest.raises(DestinationUnavailable):
                await exporter.step()
            redis.start()
            await export(exporter)
            await check_stream(client, redis)

    run(scenario())


def test_the_reader_in_the_guide(run, tmp_path, redis):
    async def scenario():
        async with replica(tmp_path) as client:
            await register(client, pool="batch")
            await allocate(client)
            await export(redis_exporter(client, redis, interval=100))

    run(scenario())
    example = {}
    exec(code_blocks(DOCS / "guides/export.md", "python")[0], example)
    assert example["free_cores"](redis.client, "batch") == 999
    redis.client.delete("raftalloc:fresh")
    assert example["free_cores"](redis.client, "batch") is None
