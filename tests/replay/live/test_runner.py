"""Against a replica in this process: the whole path but for the sockets."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager

import pytest

from raftalloc.api.v1 import allocator_pb2, events_pb2, fleet_pb2
from raftalloc.core.model.commands import BEST_FIT, HIGH, LOW, MEDIUM
from raftalloc.errors import InvalidRequest, OutcomeUnknown, Unavailable
from raftalloc.replay.live import runner as group_module
from raftalloc.replay.live.connection import Connection
from raftalloc.replay.live.pacing import build_request
from raftalloc.replay.live.runner import ClusterReplay, default_speed
from raftalloc.replay.live.verify import GrantVerifier
from raftalloc.replay.report import build_report
from raftalloc.replay.traces.fleet import read_fleet
from raftalloc.replay.traces.tasks import Task
from raftalloc.replay.traces.workload import Submission, make_workload
from raftalloc.server.embedded import open_embedded

ALLOCATE = ("/raftalloc.api.v1.Allocator/Allocate", "/raftalloc.api.v1.Allocator/AllocateBatch")


class Faulty:
    """A transport on which answers get lost, and calls do not arrive, in turns."""

    def __init__(self, transport, every):
        self._transport = transport
        self._every = every
        self.calls = 0
        self.stream = transport.stream
        self.duplex = transport.duplex
        self.close = transport.close

    async def unary(self, method, request, response_type, *, timeout, metadata=()):
        self.calls += method in ALLOCATE
        fault = method in ALLOCATE and self._every and self.calls % self._every == 0
        if fault and self.calls % 2:
            raise Unavailable("it did not arrive")
        answer = await self._transport.unary(
            method, request, response_type, timeout=timeout, metadata=metadata
        )
        if fault:
            raise OutcomeUnknown("the answer was lost")
        return answer


def task(job_id="j", *, submit_ms=0, duration_ms=60_000, count=1, priority=LOW, cpu=1000):
    return Task(2, job_id, "ann", submit_ms, duration_ms, priority, count, (("cpu", cpu),), ())


@asynccontextmanager
async def connected(directory, *, faults_every=0):
    replica = await open_embedded(str(directory))
    try:
        faulty = Faulty(replica.transport, faults_every)
        async with Connection(["in-process:1"], timeout=20, connect=lambda _: faulty) as group:
            yield group
    finally:
        await replica.close()


async def replayed(group, tasks, *, fleet="uniform:2,cpu=4", speed=1000.0, stop=None, **options):
    workload = make_workload(tasks, policy=BEST_FIT, members_max=1000, gangs=False)
    run = ClusterReplay(group, read_fleet(fleet), workload, speed=speed, **options)
    finished = await run.run(lambda *_: None, stop or asyncio.Event())
    return build_report(run.verifier.tally, run.run_info(policy="best_fit", finished=finished))


async def left_behind(group):
    nodes = [node async for node in group.fleet.list_all_nodes()]
    listed = await group.allocator.list(allocator_pb2.ListRequest())
    return len(nodes), len(listed.allocations)


def test_a_trace_runs_at_its_speed_and_leaves_nothing_behind(run, tmp_path):
    async def story():
        async with connected(tmp_path) as group:
            tasks = [task(f"j{n}", submit_ms=n * 20_000, count=2, priority=HIGH) for n in range(20)]
            # Room for all at once: on a busy machine they come in bunches, and who waits is told of no grant.
            report = await replayed(group, tasks, fleet="uniform:2,cpu=20")
            return report, await left_behind(group)

    report, left = run(story())
    assert (report["placed"], report["acknowledged"], report["lost"]) == (40, 40, 0)
    assert (report["failovers"], report["retries"], report["unacknowledged"]) == (0, 0, 0)
    assert report["wall_s"] >= 0.38
    assert 0.0 < report["utilisation"]["cpu"] <= 1.0
    assert left == (0, 0)


def test_waits_are_measured_by_the_group_and_given_in_the_time_of_the_trace(run, tmp_path):
    async def story():
        async with connected(tmp_path) as group:
            tasks = [task("first", cpu=4000, duration_ms=400_000), task("second", cpu=4000)]
            return await replayed(group, tasks, fleet="uniform:1,cpu=4")

    report = run(story())
    assert report["placed"] == 2
    assert report["acknowledged"] == 1  # the other start is only in the log
    assert 300 < report["waits_s"]["LOW"]["p99"] < 5_000


def test_refusals_are_counted_with_their_members(run, tmp_path):
    async def story():
        async with connected(tmp_path) as group:
            return await replayed(group, [task(cpu=9000, count=7), task(priority=MEDIUM)])

    report = run(story())
    assert report["rejected"] == {"UNSATISFIABLE": 7}
    assert (report["placed"], report["waiting"]) == (1, 0)


def test_lost_calls_and_lost_answers_are_repeated_and_nothing_is_done_twice(run, tmp_path):
    async def story():
        async with connected(tmp_path, faults_every=3) as group:
            tasks = [task(f"j{n}", submit_ms=n * 30_000, duration_ms=1) for n in range(30)]
            return await replayed(group, tasks)

    report = run(story())
    assert (report["placed"], report["acknowledged"]) == (30, 30)
    assert report["retries"] >= 5
    assert (report["lost"], report["duplicated"], report["unacknowledged"]) == (0, 0, 0)


def test_what_still_waits_is_taken_back_at_the_end(run, tmp_path, monkeypatch):
    monkeypatch.setattr(group_module, "DRAIN_TIMEOUT_S", 0.1)

    async def story():
        async with connected(tmp_path) as group:
            report = await replayed(group, [task(duration_ms=0, count=12)])
            return report, await left_behind(group)

    report, left = run(story())
    assert (report["placed"], report["waiting"], left) == (8, 4, (0, 0))


def test_it_leaves_everything_there_where_that_is_wanted(run, tmp_path):
    async def story():
        async with connected(tmp_path) as group:
            await replayed(group, [task(duration_ms=0, count=3)], keep=True)
            return await left_behind(group)

    assert run(story()) == (2, 3)


def test_nodes_that_were_there_before_stay(run, tmp_path):
    async def story():
        async with connected(tmp_path) as group:
            for name in ("u-0", "mine"):
                await group.fleet.register_node(
                    fleet_pb2.RegisterNodeRequest(node_id=name, capacity={"cpu": 4000}, static=True)
                )
            report = await replayed(group, [task()])
            return report, [node.node_id async for node in group.fleet.list_all_nodes()]

    report, nodes = run(story())
    assert (report["foreign_nodes"], nodes) == (1, ["u-0", "mine"])


def request_of_a_real_agent(**fields):
    """`ann` is an agent of the traces here, too."""
    return allocator_pb2.AllocateRequest(agent_id="ann", resources={"cpu": 1000}, **fields)


async def register(group, node_id, cpu, **fields):
    request = fleet_pb2.RegisterNodeRequest(
        node_id=node_id, capacity={"cpu": cpu}, static=True, **fields
    )
    await group.fleet.register_node(request)


def test_a_group_with_other_nodes_of_these_names_is_left_as_it_is(run, tmp_path):
    async def story():
        async with connected(tmp_path) as group:
            await register(group, "u-1", 16_000, attributes={"zone": "a"})
            before = [node async for node in group.fleet.list_all_nodes()]
            with pytest.raises(InvalidRequest) as refusal:
                await replayed(group, [task()])
            return refusal.value, before, [node async for node in group.fleet.list_all_nodes()]

    refusal, before, after = run(story())
    assert "u-1" in refusal.problem
    assert refusal.remedy
    assert after == before


def test_a_node_that_was_there_is_used_as_it_is_and_what_ran_there_is_taken_back(run, tmp_path):
    async def story():
        async with connected(tmp_path) as group:
            await register(group, "u-0", 4000, attributes={"zone": "a"})
            before = [node async for node in group.fleet.list_all_nodes()]
            report = await replayed(group, [task(duration_ms=0, count=8)])
            return report, before, [node async for node in group.fleet.list_all_nodes()]

    report, before, after = run(story())
    assert (report["placed"], report["live"], report["nodes_left"]) == (8, 8, {})
    assert after == before


@pytest.mark.parametrize("faults_every", [0, 2])
@pytest.mark.slow
def test_what_others_have_stays_even_under_the_names_of_the_trace(
    run, tmp_path, monkeypatch, faults_every
):
    monkeypatch.setattr(group_module, "DRAIN_TIMEOUT_S", 0.1)

    async def story():
        async with connected(tmp_path, faults_every=faults_every) as group:
            tasks = [
                task("first", duration_ms=0),
                task("rest", submit_ms=800_000, duration_ms=0, count=12),
            ]
            replaying = asyncio.create_task(replayed(group, tasks))
            await until_nodes(group, 2)
            live = await group.allocator.allocate(request_of_a_real_agent())
            vast = request_of_a_real_agent(wait_ms=60_000, count=4, gang=True)
            vast.resources["cpu"] = 2000
            waits = await group.allocator.allocate(vast)
            report = await replaying
            listed = await group.allocator.list(allocator_pb2.ListRequest())
            nodes = [node async for node in group.fleet.list_all_nodes()]
            ours = [live.granted.allocations[0].id, waits.queued.request_id]
            return report, ours, [one.id for one in listed.allocations], nodes

    report, theirs, left, nodes = run(story())
    assert left == theirs
    assert [node.state for node in nodes] == [fleet_pb2.Node.STATE_CORDONED]
    name = nodes[0].node_id
    assert report["nodes_left"] == {name: f"raftalloc node remove {name}"}


async def until_nodes(group, count):
    """Until the replay has registered its fleet."""
    while len([node async for node in group.fleet.list_all_nodes()]) < count:  # noqa: ASYNC110 - the group tells nobody
        await asyncio.sleep(0.01)


def test_told_to_stop_it_reports_and_cleans_up(run, tmp_path):
    async def story():
        async with connected(tmp_path) as group:
            stop = asyncio.Event()
            asyncio.get_running_loop().call_later(0.5, stop.set)
            tasks = [task(f"j{n}", submit_ms=n * 100_000) for n in range(1000)]
            report = await replayed(group, tasks, stop=stop)
            return report, await left_behind(group)

    report, left = run(story())
    assert report["interrupted"] is True
    assert 1 <= report["placed"] == report["submitted"] < 100
    assert left == (0, 0)


def test_a_group_that_is_gone_ends_it_with_what_it_met(run, tmp_path):
    async def story():
        replica = await open_embedded(str(tmp_path))
        faulty = Faulty(replica.transport, 1)  # no allocate ever comes back
        try:
            async with Connection(["in-process:1"], timeout=0.5, connect=lambda _: faulty) as group:
                await replayed(group, [task(f"j{n}", submit_ms=n * 9000) for n in range(50)])
        finally:
            await replica.close()

    with pytest.raises((Unavailable, OutcomeUnknown)):
        run(story())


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


def test_a_grant_that_the_log_does_not_have_is_lost(run):
    async def story():
        audit = GrantVerifier(["ann"])
        submission = Submission(0, make_workload([task(count=3)], policy=1).submissions[0].command)
        audit.record_response(submission, granted_response(10, 0, 2))
        audit.record_events([granted_event(10, 10)], 5)
        return audit.lost, audit.duplicated, audit.unacknowledged

    assert run(story()) == (1, 0, 0)


def test_grants_twice_and_grants_nobody_told_us_of_are_seen(run):
    async def story():
        audit = GrantVerifier(["ann"])
        events = [granted_event(10, 10), granted_event(10, 10), granted_event(11, 10)]
        audit.record_events([*events, granted_event(90, 90, "eve")], 5)
        return audit.lost, audit.duplicated, audit.unacknowledged, audit.tally.placed

    assert run(story()) == (0, 1, 2, 3)


def test_only_what_an_answer_named_is_ours_wherever_it_has_migrated(run):
    async def story():
        audit = GrantVerifier(["ann"])
        submission = Submission(0, make_workload([task(count=3)], policy=1).submissions[0].command)
        audit.record_response(submission, granted_response(10, 0))
        events = [granted_event(12, 10), granted_event(20, 20)]
        events += [granted_event(30, 30, replaces=12), granted_event(40, 40, replaces=30)]
        audit.record_events([*events, granted_event(50, 50, replaces=20)], 5)
        return [request_id for request_id in (10, 20, 30, 40, 50) if audit.owns_request(request_id)]

    assert run(story()) == [10, 30, 40]


def test_durations_are_divided_by_the_speed_and_never_become_endless():
    workload = make_workload([task(duration_ms=60_000), task(duration_ms=1)], policy=BEST_FIT)
    minute, instant = (submission.command for submission in workload.submissions)
    assert build_request(minute, 60.0).duration_ms == 1000
    assert build_request(instant, 60.0).duration_ms == 1
    assert build_request(minute, 60.0).wait_ms == minute.wait_ms


def test_a_trace_fits_ten_minutes_and_is_never_slowed_down():
    day = make_workload([task(), task(submit_ms=86_400_000)], policy=BEST_FIT)
    minute = make_workload([task(), task(submit_ms=60_000)], policy=BEST_FIT)
    assert (default_speed(day), default_speed(minute)) == (144.0, 1.0)
