"""Live trace replay against an embedded replica."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from raftalloc.api.v1 import allocator_pb2, events_pb2, fleet_pb2
from raftalloc.core.model.commands import BEST_FIT, HIGH, LOW, MEDIUM
from raftalloc.errors import InvalidRequest, OutcomeUnknown, Unavailable
from raftalloc.replay.live import runner
from raftalloc.replay.live.connection import Connection
from raftalloc.replay.live.pacing import build_request
from raftalloc.replay.live.runner import ClusterReplay, default_speed
from raftalloc.replay.live.verify import GrantVerifier
from raftalloc.replay.report import build_report
from raftalloc.replay.traces.fleet import read_fleet
from raftalloc.replay.traces.tasks import Task
from raftalloc.replay.traces.workload import Submission, make_workload
from raftalloc.server.embedded import open_embedded

pytestmark = pytest.mark.slow

ALLOCATE = ("/raftalloc.api.v1.Allocator/Allocate", "/raftalloc.api.v1.Allocator/AllocateBatch")


class LossyTransport:
    """A transport that periodically drops an allocation request or its response."""

    def __init__(self, transport, every):
        self._transport = transport
        self._every = every
        self.calls = 0
        self.stream = transport.stream
        self.close = transport.close

    async def unary(self, method, request, response_type, *, timeout, metadata=()):
        self.calls += method in ALLOCATE
        fault = method in ALLOCATE and self._every and self.calls % self._every == 0
        if fault and self.calls % 2:
            raise Unavailable("the request was lost")
        response = await self._transport.unary(
            method, request, response_type, timeout=timeout, metadata=metadata
        )
        if fault:
            raise OutcomeUnknown("the response was lost")
        return response


def task(job_id="j", *, submit_ms=0, duration_ms=60_000, count=1, priority=LOW, cpu=1000):
    return Task(2, job_id, "ann", submit_ms, duration_ms, priority, count, (("cpu", cpu),), ())


@asynccontextmanager
async def connected(directory, *, faults_every=0):
    replica = await open_embedded(str(directory))
    try:
        lossy = LossyTransport(replica.transport, faults_every)
        async with Connection(["in-process:1"], timeout=20, connect=lambda _: lossy) as client:
            yield client
    finally:
        await replica.close()


async def replay(
    client, tasks, *, fleet="uniform:2,cpu=4", speed=1000.0, stop=None, gangs=False, **options
):
    workload = make_workload(tasks, policy=BEST_FIT, members_max=1000, gangs=gangs)
    run = ClusterReplay(client, read_fleet(fleet), workload, speed=speed, **options)
    finished = await run.run(lambda *_: None, stop or asyncio.Event())
    return build_report(run.verifier.tally, run.run_info(policy="best_fit", finished=finished))


async def count_leftovers(client):
    nodes = [node async for node in client.fleet.list_all_nodes()]
    listed = await client.allocator.list(allocator_pb2.ListRequest())
    return len(nodes), len(listed.allocations)


@pytest.mark.parametrize(("gangs", "jobs"), [(False, 3), (True, 1)])
def test_job_statistics_count_a_gang_once(run, tmp_path, gangs, jobs):
    async def scenario():
        async with connected(tmp_path) as client:
            return await replay(client, [task(count=3)], gangs=gangs)

    expected = {"started": jobs, "mean_wait_s": 0, "max_wait_s": 0, "bounded_slowdown": 1}
    assert run(scenario())["jobs"] == expected


def test_trace_runs_at_the_given_speed_and_cleans_up(run, tmp_path):
    async def scenario():
        async with connected(tmp_path) as client:
            tasks = [task(f"j{n}", submit_ms=n * 20_000, count=2, priority=HIGH) for n in range(20)]
            # All tasks fit at once. On a busy machine they arrive in bursts, and a queued request's
            # grant would not be acknowledged.
            report = await replay(client, tasks, fleet="uniform:2,cpu=20")
            return report, await count_leftovers(client)

    report, left = run(scenario())
    assert (report["placed"], report["acknowledged"], report["lost"]) == (40, 40, 0)
    assert (report["failovers"], report["retries"], report["unacknowledged"]) == (0, 0, 0)
    assert report["wall_s"] >= 0.38
    assert 0.0 < report["utilisation"]["cpu"] <= 1.0
    assert left == (0, 0)


def test_waits_are_reported_in_trace_time(run, tmp_path):
    async def scenario():
        async with connected(tmp_path) as client:
            tasks = [task("first", cpu=4000, duration_ms=400_000), task("second", cpu=4000)]
            return await replay(client, tasks, fleet="uniform:1,cpu=4")

    report = run(scenario())
    assert report["placed"] == 2
    assert report["acknowledged"] == 1  # the other start is only in the log
    # Only a scaled wait can be longer than the whole run, and the speed is 1,000.
    assert report["wall_s"] < report["waits_s"]["LOW"]["p99"] <= 1_000 * report["wall_s"]


def test_rejections_count_every_member(run, tmp_path):
    async def scenario():
        async with connected(tmp_path) as client:
            return await replay(client, [task(cpu=9000, count=7), task(priority=MEDIUM)])

    report = run(scenario())
    assert report["rejected"] == {"UNSATISFIABLE": 7}
    assert (report["placed"], report["waiting"]) == (1, 0)


def test_lost_requests_and_responses_are_retried_without_duplicates(run, tmp_path):
    async def scenario():
        async with connected(tmp_path, faults_every=3) as client:
            tasks = [task(f"j{n}", submit_ms=n * 30_000, duration_ms=1) for n in range(30)]
            return await replay(client, tasks)

    report = run(scenario())
    assert (report["placed"], report["acknowledged"]) == (30, 30)
    assert report["retries"] >= 5
    assert (report["lost"], report["duplicated"], report["unacknowledged"]) == (0, 0, 0)


def test_pending_requests_are_cancelled_at_the_end(run, tmp_path, monkeypatch):
    monkeypatch.setattr(runner, "DRAIN_TIMEOUT_S", 0.1)

    async def scenario():
        async with connected(tmp_path) as client:
            report = await replay(client, [task(duration_ms=0, count=12)])
            return report, await count_leftovers(client)

    report, left = run(scenario())
    assert (report["placed"], report["waiting"], left) == (8, 4, (0, 0))


def test_keep_option_skips_cleanup(run, tmp_path):
    async def scenario():
        async with connected(tmp_path) as client:
            await replay(client, [task(duration_ms=0, count=3)], keep=True)
            return await count_leftovers(client)

    assert run(scenario()) == (2, 3)


def test_existing_nodes_are_not_removed(run, tmp_path):
    async def scenario():
        async with connected(tmp_path) as client:
            for name in ("u-0", "mine"):
                await client.fleet.register_node(
                    fleet_pb2.RegisterNodeRequest(node_id=name, capacity={"cpu": 4000}, static=True)
                )
            report = await replay(client, [task()])
            return report, [node.node_id async for node in client.fleet.list_all_nodes()]

    report, nodes = run(scenario())
    assert (report["foreign_nodes"], nodes) == (1, ["u-0", "mine"])


def outside_request(**fields):
    """Return a request from outside the replay, with an agent name that the trace also uses."""
    return allocator_pb2.AllocateRequest(agent_id="ann", resources={"cpu": 1000}, **fields)


async def register(client, node_id, cpu, **fields):
    request = fleet_pb2.RegisterNodeRequest(
        node_id=node_id, capacity={"cpu": cpu}, static=True, **fields
    )
    await client.fleet.register_node(request)


def test_conflicting_node_name_is_rejected_without_changes(run, tmp_path):
    async def scenario():
        async with connected(tmp_path) as client:
            await register(client, "u-1", 16_000, attributes={"zone": "a"})
            before = [node async for node in client.fleet.list_all_nodes()]
            with pytest.raises(InvalidRequest) as raised:
                await replay(client, [task()])
            return raised.value, before, [node async for node in client.fleet.list_all_nodes()]

    raised, before, after = run(scenario())
    assert "u-1" in raised.problem
    assert raised.remedy
    assert after == before


def test_matching_node_is_reused_and_left_unchanged(run, tmp_path):
    async def scenario():
        async with connected(tmp_path) as client:
            await register(client, "u-0", 4000, attributes={"zone": "a"})
            before = [node async for node in client.fleet.list_all_nodes()]
            report = await replay(client, [task(duration_ms=0, count=8)])
            return report, before, [node async for node in client.fleet.list_all_nodes()]

    report, before, after = run(scenario())
    assert (report["placed"], report["live"], report["nodes_left"]) == (8, 8, {})
    assert after == before


@pytest.mark.parametrize("faults_every", [0, 2])
def test_cleanup_spares_outside_work_with_the_same_agent_name(
    run, tmp_path, monkeypatch, faults_every
):
    monkeypatch.setattr(runner, "DRAIN_TIMEOUT_S", 0.1)

    async def scenario():
        async with connected(tmp_path, faults_every=faults_every) as client:
            tasks = [
                task("first", duration_ms=0),
                task("rest", submit_ms=800_000, duration_ms=0, count=12),
            ]
            replaying = asyncio.create_task(replay(client, tasks))
            await until_nodes(client, 2)
            live = await client.allocator.allocate(outside_request())
            large = outside_request(wait_ms=60_000, count=4, gang=True)
            large.resources["cpu"] = 2000
            pending = await client.allocator.allocate(large)
            report = await replaying
            listed = await client.allocator.list(allocator_pb2.ListRequest())
            nodes = [node async for node in client.fleet.list_all_nodes()]
            outside_ids = [live.granted.allocations[0].id, pending.queued.request_id]
            return report, outside_ids, [one.id for one in listed.allocations], nodes

    report, outside_ids, left, nodes = run(scenario())
    assert left == outside_ids
    assert [node.state for node in nodes] == [fleet_pb2.Node.STATE_CORDONED]
    name = nodes[0].node_id
    assert report["nodes_left"] == {name: f"raftalloc node remove {name}"}


async def until_nodes(client, count):
    """Wait until the replay has registered its fleet."""
    while len([node async for node in client.fleet.list_all_nodes()]) < count:  # noqa: ASYNC110 - polls an RPC
        await asyncio.sleep(0.01)


def test_interrupted_replay_reports_and_cleans_up(run, tmp_path):
    async def scenario():
        async with connected(tmp_path) as client:
            stop = asyncio.Event()
            asyncio.get_running_loop().call_later(0.5, stop.set)
            tasks = [task(f"j{n}", submit_ms=n * 100_000) for n in range(1000)]
            report = await replay(client, tasks, stop=stop)
            return report, await count_leftovers(client)

    report, left = run(scenario())
    assert report["interrupted"] is True
    assert 1 <= report["placed"] == report["submitted"] < 100
    assert left == (0, 0)


def test_unreachable_cluster_raises_the_last_error(run, tmp_path):
    async def scenario():
        replica = await open_embedded(str(tmp_path))
        lossy = LossyTransport(replica.transport, 1)  # every allocation call fails
        try:
            async with Connection(["in-process:1"], timeout=0.5, connect=lambda _: lossy) as client:
                await replay(client, [task(f"j{n}", submit_ms=n * 9000) for n in range(50)])
        finally:
            await replica.close()

    with pytest.raises((Unavailable, OutcomeUnknown)):
        run(scenario())


def granted_response(request_id, *members):
    allocations = [
        allocator_pb2.AllocateResponse().granted.allocations.add(
            id=request_id + member, request_id=request_id
        )
        for member in members
    ]
    return allocator_pb2.AllocateResponse(granted=allocator_pb2.Granted(allocations=allocations))


def granted_event(allocation_id, request_id, agent_id="ann", replaces=0):
    detail = (
        f'{{"allocation_id":{allocation_id},"request_id":{request_id},"agent_id":"{agent_id}",'
        '"agent_type":"a","workflow_id":"w","principal":"p","priority":1,"demand":{"cpu":1},'
        '"node_id":"n","suppliers":["n"],"devices":{},"token":1,"expires_ms":0,"ends_ms":0,'
        f'"lease_ttl_ms":0,"reservation_id":0,"waited_ms":0,"replaces":{replaces},'
        '"of_a_later_build":[1]}'
    )
    return events_pb2.Event(index=5, at_ms=1, type="Granted", detail_json=detail)


def test_acknowledged_grant_missing_from_the_log_is_lost(run):
    async def scenario():
        verifier = GrantVerifier(["ann"])
        submission = Submission(0, make_workload([task(count=3)], policy=1).submissions[0].command)
        verifier.record_response(submission, granted_response(10, 0, 2))
        verifier.record_events([granted_event(10, 10)], 5)
        return verifier.lost, verifier.duplicated, verifier.unacknowledged

    assert run(scenario()) == (1, 0, 0)


def test_duplicate_and_unacknowledged_grants_are_counted(run):
    async def scenario():
        verifier = GrantVerifier(["ann"])
        events = [granted_event(10, 10), granted_event(10, 10), granted_event(11, 10)]
        verifier.record_events([*events, granted_event(90, 90, "eve")], 5)
        return verifier.lost, verifier.duplicated, verifier.unacknowledged, verifier.tally.placed

    assert run(scenario()) == (0, 1, 2, 3)


def test_ownership_follows_acknowledged_requests_through_migrations(run):
    async def scenario():
        verifier = GrantVerifier(["ann"])
        submission = Submission(0, make_workload([task(count=3)], policy=1).submissions[0].command)
        verifier.record_response(submission, granted_response(10, 0))
        events = [granted_event(12, 10), granted_event(20, 20)]
        events += [granted_event(30, 30, replaces=12), granted_event(40, 40, replaces=30)]
        verifier.record_events([*events, granted_event(50, 50, replaces=20)], 5)
        return [
            request_id for request_id in (10, 20, 30, 40, 50) if verifier.owns_request(request_id)
        ]

    assert run(scenario()) == [10, 30, 40]


def test_durations_scale_with_speed_and_never_reach_zero():
    workload = make_workload([task(duration_ms=60_000), task(duration_ms=1)], policy=BEST_FIT)
    minute, instant = (submission.command for submission in workload.submissions)
    assert build_request(minute, 60.0).duration_ms == 1000
    assert build_request(instant, 60.0).duration_ms == 1
    assert build_request(minute, 60.0).wait_ms == minute.wait_ms


def test_default_speed_fits_ten_minutes_and_is_at_least_one():
    day = make_workload([task(), task(submit_ms=86_400_000)], policy=BEST_FIT)
    minute = make_workload([task(), task(submit_ms=60_000)], policy=BEST_FIT)
    assert (default_speed(day), default_speed(minute)) == (144.0, 1.0)
