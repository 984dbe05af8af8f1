"""The report of a long wait names a blocked event loop or a deadlock only if there is one."""

import asyncio
import logging
import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from raftalloc import Rejected, ResourceRequest, SyncResourceManager
from raftalloc.client.handles import long_waits
from raftalloc.client.handles.nesting import JOBS_VARIABLE
from raftalloc.client.handles.pending import withdraw
from raftalloc.client.rpc import wait_log

POD = "crawler-7d9f8b6c5-x2k4q"
REQUEST = ResourceRequest(agent_id=POD, resources={"cpu": 1}, wait=60)
BLOCKED = "blocks an event loop"
BLOCKING_CALLS = {
    "acquire": lambda manager: manager.acquire(REQUEST),
    "requires": lambda manager: manager.requires(cpu=1, wait=True)(print)(),
    "allocate_resources": lambda manager: manager.allocate_resources(REQUEST),
    "allocate_many": lambda manager: manager.allocate_many([REQUEST]),
    "largest_first": lambda manager: manager.allocate_many([REQUEST], largest_first=True),
}


@pytest.fixture(autouse=True)
def _wait_ends_after_its_report(monkeypatch):
    report_later = long_waits.WaitReporter.report_later

    async def report_and_withdraw(reporter, request, queued, context):
        await report_later(reporter, request, queued, context)
        await withdraw(reporter._client, queued.request_id, request.agent_id)

    monkeypatch.setattr(long_waits, "REPORT_DELAY_S", 0)
    monkeypatch.setattr(long_waits.WaitReporter, "report_later", report_and_withdraw)


@pytest.fixture
def manager(tmp_path):
    with SyncResourceManager(data_dir=tmp_path) as opened:
        opened.register_node("n", {"cpu": 1, "browser": 1})
        yield opened


@pytest.fixture(params=[None, POD])
def agent(request):
    return request.param


def wait_for_core(manager, agent=None):
    with pytest.raises(Rejected, match="cancelled"):
        manager.acquire(cpu=1, agent_id=agent, wait=True)


@pytest.mark.parametrize("name", BLOCKING_CALLS)
def test_blocking_wait_on_a_loop_names_the_async_manager(run, manager, caplog, name):
    async def handler():
        with suppress(Rejected):
            BLOCKING_CALLS[name](manager)

    with manager.acquire(cpu=1):
        run(handler())
    assert BLOCKED in caplog.text
    assert " ResourceManager" in caplog.text


def test_wait_that_is_awaited_or_in_a_thread_blocks_no_loop(run, manager, caplog):
    async def handler():
        with manager.acquire(cpu=1):
            await asyncio.to_thread(wait_for_core, manager)
            with pytest.raises(Rejected):
                await manager.asynchronous.acquire(REQUEST)

    run(handler())
    assert caplog.text.count("is waiting (position") == 2
    assert BLOCKED not in caplog.text


def test_ordinary_waits_do_not_crowd_out_a_blocked_loop(run, manager, caplog):
    async def handler():
        wait_for_core(manager)

    with manager.acquire(cpu=1):
        for _ in range(wait_log.REPORTS_PER_MINUTE):
            wait_for_core(manager)
        run(handler())
    assert BLOCKED in caplog.text


def test_request_nested_in_a_block_is_a_possible_deadlock(manager, agent, caplog):
    with manager.acquire(cpu=1, agent_id=agent):
        wait_for_core(manager, agent)
    assert "possible deadlock" in caplog.text


def test_request_nested_in_a_job_is_a_possible_deadlock(manager, caplog, monkeypatch):
    job = manager.acquire(cpu=1)
    monkeypatch.setenv(JOBS_VARIABLE, f"{job.id}:{job.fencing_token}")
    wait_for_core(manager)
    assert "possible deadlock" in caplog.text


def test_wait_for_an_independent_job_is_no_deadlock(manager, agent, caplog):
    other_job = manager.acquire(cpu=1, agent_id=agent)
    wait_for_core(manager, agent)
    with manager.acquire(browser=1, agent_id=agent):  # This block holds nothing that is awaited.
        wait_for_core(manager, agent)
    other_job.release()
    assert "deadlock" not in caplog.text


@pytest.mark.parametrize("prefix", ["asyncio", ""])  # uvloop does not name its threads.
@pytest.mark.parametrize(("threads", "is_full"), [(1, True), (2, False)])
def test_waits_that_fill_a_thread_pool_are_named(manager, caplog, prefix, threads, is_full):
    with manager.acquire(cpu=1), ThreadPoolExecutor(threads, prefix) as pool:
        pool.submit(wait_for_core, manager).result()
    assert ("waits fill a thread pool" in caplog.text) == is_full


def test_report_has_the_shortage_line_and_fits_the_terminal(manager, monkeypatch, capfd):
    monkeypatch.setattr(logging.getLogger(long_waits.__name__), "propagate", False)
    monkeypatch.setattr(os, "get_terminal_size", lambda _: os.terminal_size((60, 24)))
    manager.register_node("postgres", {"db_connections": 4}, provider=True)
    held = manager.acquire(db_connections=4, agent_id="exporter")
    with pytest.raises(Rejected):
        manager.acquire(cpu=1, db_connections=1, wait=True)
    assert capfd.readouterr().err.splitlines() == [
        f"raftalloc: request {held.id + 1} is waiting (position 1)",
        "  postgres: 4 of 4 connections in use; held by exporter",
        "  holders of db_connections include exporter (4) in this",
        "    process",
    ]


def test_wait_at_a_per_agent_limit_names_what_the_agent_holds(manager, caplog):
    manager.register_node("large", {"cpu": 8})
    manager.set_quota("shop", {}, agent_limits={"cpu": 2})
    with manager.acquire(cpu=2, agent_id="shop_1"):
        wait_for_core(manager, "shop_1")
    assert "holders of cpu include shop_1 (2)" in caplog.text
