"""The WhatIf RPC predicts real outcomes, changes nothing and validates its steps."""

import contextlib
import json
from typing import TYPE_CHECKING, Any

import msgpack
import pytest

from raftalloc.api.v1 import (
    admin_pb2,
    allocator_pb2,
    analytics_pb2,
    events_pb2,
    fleet_pb2,
    pools_pb2,
    queue_pb2,
    quotas_pb2,
    reservations_pb2,
    simulation_pb2,
    types_pb2,
    usage_pb2,
)
from raftalloc.client.model.adjustments import parse_adjustment
from raftalloc.core.codec.entries import content_digest
from raftalloc.core.model.commands import BEST_FIT
from raftalloc.core.state.root import State
from raftalloc.errors import Compacted, InvalidRequest, Rejected
from raftalloc.server.rpc import Call
from raftalloc.server.worker.whatif import simulate
from raftalloc.service.reads.past_states import LogPosition
from raftalloc.service.reads.whatif import ENTRIES_MAX
from tests.server.support.calls import allocate_request, call_rpc, embedded_transport, register
from tests.service.support.logged_replicas import log, replica_after, simple_entries, state_after
from tests.service.support.past_states import open_past_states
from tools.support.memory_store import MemoryStore

if TYPE_CHECKING:
    from raftalloc.server.embedded import LocalTransport

Step = simulation_pb2.WhatIfStep


def run_in_worker(state, steps):
    data = simulation_pb2.WhatIfRequest(steps=steps).SerializeToString()
    response, _ = msgpack.unpackb(simulate(state, 0, data, (), BEST_FIT, Call()))
    return simulation_pb2.WhatIfResponse.FromString(response)


def drain(node_id: str) -> fleet_pb2.DrainRequest:
    return fleet_pb2.DrainRequest(node_id=node_id)


async def what_if(transport: LocalTransport, *steps: Any, **fields: Any) -> Any:
    request = simulation_pb2.WhatIfRequest(steps=list(steps), **fields)
    return await call_rpc(transport, "Simulation/WhatIf", request)


def without_times(message: Any) -> Any:
    """Copy an AllocateResponse without its times, indexes and holders, which differ in the live call."""
    stripped = type(message)()
    stripped.CopyFrom(message)
    stripped.index = 0
    # Writing to another member of the oneof would erase the outcome.
    if stripped.HasField("queued"):
        stripped.queued.deadline_ms = 0
        stripped.queued.why.ClearField("holders")
    if stripped.HasField("rejected"):
        stripped.rejected.ClearField("holders")
    for each in stripped.granted.allocations:
        each.granted_ms = each.expires_ms = each.ends_ms = each.index = 0
    return stripped


@pytest.mark.slow
def test_predicts_quota_overrun_victims_and_bursts(run, tmp_path):
    async def scenario():
        async with embedded_transport(tmp_path) as transport:
            await register(transport)
            settings = queue_pb2.SetQueueRequest(
                reclaim=queue_pb2.QueueSettings.RECLAIM_OWN, min_run_ms=0, grace_ms=1_000
            )
            await call_rpc(transport, "Queue/SetQueue", settings)
            rules = quotas_pb2.Allowance(grace_ms=60_000, burst=1_500, burst_ms=10_000)
            quota = quotas_pb2.QuotaNode(name="a", limits={"cpu": 4_000}, allowance=rules)
            await call_rpc(
                transport, "Quotas/ApplyQuotas", quotas_pb2.ApplyQuotasRequest(nodes=[quota])
            )
            for _ in range(2):
                held = allocate_request(resources={"cpu": 2_000})
                youngest = (
                    await call_rpc(transport, "Allocator/Allocate", held)
                ).granted.allocations[0]

            lowered = quotas_pb2.SetQuotaRequest(agent_type="a", limits={"cpu": 2_000})
            predicted = await what_if(transport, Step(set_quota=lowered), Step(advance_ms=120_000))
            first, later = predicted.outcomes
            assert "QuotaOverrun" in [event.type for event in first.events]
            ended = [event for event in later.events if event.type in ("Preempting", "Ended")]
            assert [(event.type, event.subject) for event in ended] == [
                ("Preempting", youngest.id),
                ("Ended", youngest.id),
            ]
            assert ended[0].at_ms == first.at_ms + 60_000

            more = Step(allocate=allocate_request(resources={"cpu": 2_000}))
            (passed,) = (await what_if(transport, more)).outcomes
            assert passed.allocated.HasField("granted")
            assert "QuotaBurst" in [event.type for event in passed.events]

    run(scenario())


def test_change_quota_modifies_only_the_given_fields(run, tmp_path):
    def changed(*given: str, **rules: Any) -> Any:
        quota = quotas_pb2.QuotaNode(name="a", **rules)
        return Step(change_quota=simulation_pb2.ChangeQuotaStep(node=quota, given=given))

    async def scenario():
        async with embedded_transport(tmp_path) as transport:
            await register(transport)
            rules = quotas_pb2.Allowance(allocations_max=2, burst_ms=10_000)
            definitions = [
                quotas_pb2.QuotaNode(name="team", limits={"cpu": 4_000}),
                quotas_pb2.QuotaNode(name="a", parent="team", allowance=rules),
            ]
            await call_rpc(
                transport, "Quotas/ApplyQuotas", quotas_pb2.ApplyQuotasRequest(nodes=definitions)
            )
            large = Step(allocate=allocate_request(resources={"cpu": 6_000}))
            small = Step(allocate=allocate_request(resources={"cpu": 1_000}))

            more = changed("limits", limits={"cpu": 7_000})
            response = await what_if(transport, more, large, small, small, small)
            rejected = [each.allocated.rejected.field for each in response.outcomes[1:]]
            assert "team" in response.outcomes[1].allocated.rejected.message, "the parent was lost"
            assert rejected[1:3] == ["", ""]
            assert rejected[3], "the allocation limit was lost"

            free = changed("allocations_max", "parent")
            response = await what_if(transport, free, large, small, small)
            assert all(each.allocated.HasField("granted") for each in response.outcomes[1:])

            for field, problem in (
                ("version", "is not a quota field"),
                ("soap", "is not a quota field"),
            ):
                with pytest.raises(InvalidRequest, match=problem):
                    await what_if(transport, changed(field))

    run(scenario())


def test_prediction_matches_the_real_calls(run, tmp_path):
    plan: list[tuple[str, Any, str]] = [
        ("allocate", allocate_request(resources={"cpu": 6_000}), "Allocator/Allocate"),
        ("allocate", allocate_request(resources={"cpu": 6_000}), "Allocator/Allocate"),
        (
            "allocate",
            allocate_request(agent_id="b_1", resources={"cpu": 3_000}, wait_ms=600_000),
            "Allocator/Allocate",
        ),
        (
            "set_quota",
            quotas_pb2.SetQuotaRequest(agent_type="a", limits={"cpu": 7_000}),
            "Quotas/SetQuota",
        ),
        ("allocate", allocate_request(resources={"cpu": 2_000}), "Allocator/Allocate"),
        ("register_node", fleet_pb2.RegisterNodeRequest(
            node_id="n2", capacity={"cpu": 16_000, "memory": 16_384}, static=True
        ), "Fleet/RegisterNode"),
        ("drain", drain("n1"), "Fleet/Drain"),
        ("allocate", allocate_request(agent_id="c", count=3, gang=True), "Allocator/Allocate"),
        ("allocate", allocate_request(agent_id="c", resources={"disk": 1}), "Allocator/Allocate"),
        ("remove_node", fleet_pb2.RemoveNodeRequest(node_id="n1", force=True), "Fleet/RemoveNode"),
    ]  # fmt: skip

    async def scenario():
        async with embedded_transport(tmp_path) as transport:
            await register(transport)
            prediction = await what_if(
                transport, *(Step(**{name: given}) for name, given, _ in plan)
            )
            for (name, given, call), outcome in zip(plan, prediction.outcomes, strict=True):
                done = await call_rpc(transport, call, given)
                if name == "allocate":
                    assert without_times(outcome.allocated) == without_times(done)
                    rejected = outcome.allocated.HasField("rejected")
                    assert outcome.HasField("why") == (
                        rejected or outcome.allocated.HasField("queued")
                    )
            usage = await call_rpc(transport, "Usage/Utilization", usage_pb2.UtilizationRequest())
            assert usage.kinds == prediction.after.kinds
            assert usage.active_allocations == prediction.after.active_allocations
            assert prediction.before.active_allocations == 0
            assert dict(prediction.event_counts)["Granted"] == usage.active_allocations + 1

    run(scenario())


def test_what_if_has_no_side_effects(run, tmp_path):
    async def scenario():
        async with embedded_transport(tmp_path) as transport:
            await register(transport)
            await call_rpc(transport, "Allocator/Allocate", allocate_request(duration_ms=3_600_000))
            read = events_pb2.ReadRequest(from_index=1, page_size=1000)
            before = await call_rpc(transport, "Events/Read", read)
            response = await what_if(
                transport,
                Step(lose_node="n1"),
                Step(allocate=allocate_request(agent_id="x", count=50)),
                Step(advance_ms=7_200_000),
            )
            after = await call_rpc(transport, "Events/Read", read)
            assert list(after.events) == list(before.events)
            assert response.before.active_allocations == 1
            assert response.after.active_allocations == 0
            assert response.end_ms - response.at_ms == 7_200_000
            status = await call_rpc(
                transport, "Admin/Status", admin_pb2.StatusRequest(with_digest=True)
            )
            assert (status.invariants, status.allocations_live) == ("ok", 1)

    run(scenario())


def test_what_if_can_start_from_a_past_index(run, tmp_path):
    async def scenario():
        async with embedded_transport(tmp_path) as transport:
            await register(transport)
            first = await call_rpc(transport, "Allocator/Allocate", allocate_request())
            full = allocate_request(agent_id="b", resources={"cpu": 7_000})
            await call_rpc(transport, "Allocator/Allocate", full)
            now = await what_if(transport, Step(allocate=full))
            then = await what_if(transport, Step(allocate=full), at_index=first.index)
            assert now.outcomes[0].allocated.HasField("rejected")
            assert then.outcomes[0].allocated.HasField("granted")
            assert then.index == first.index
            with pytest.raises(InvalidRequest):
                await what_if(transport, Step(allocate=full), at_index=10**6)

    run(scenario())


def test_queue_position_changes_are_reported(run, tmp_path):
    async def scenario():
        async with embedded_transport(tmp_path) as transport:
            await register(transport)
            held = await call_rpc(
                transport, "Allocator/Allocate", allocate_request(resources={"cpu": 8_000})
            )
            waits = []
            for agent in ("x", "y"):
                request = allocate_request(
                    agent_id=agent, resources={"cpu": 5_000}, wait_ms=600_000
                )
                waits.append(await call_rpc(transport, "Allocator/Allocate", request))
            allocation_id = held.granted.allocations[0].id
            response = await what_if(
                transport,
                Step(release=allocator_pb2.ReleaseRequest(allocation_id=allocation_id)),
                Step(cancel=allocator_pb2.CancelRequest(request_id=77_777)),
                Step(release=allocator_pb2.ReleaseRequest(allocation_id=allocation_id)),
            )
            changes = {each.agent_id: each for each in response.queue}
            assert (changes["x"].position_before, changes["x"].position_after) == (1, 0)
            assert (changes["y"].position_before, changes["y"].position_after) == (2, 1)
            assert response.queue_count == 2
            codes = [each.rejected.code for each in response.outcomes]
            assert codes == ["", "UNKNOWN_ALLOCATION", "ALREADY_ENDED"]

    run(scenario())


BAD: list[tuple[list[Any], str]] = [
    ([], "steps"),
    ([Step(advance_ms=1)] * 1001, "steps"),
    ([Step()], "steps[0].what"),
    ([Step(advance_ms=0)], "steps[0].advance_ms"),
    ([Step(advance_ms=-5)], "steps[0].advance_ms"),
    ([Step(advance_ms=1 << 62)], "steps[0].advance_ms"),
    ([Step(lose_node="")], "steps[0].lose_node.node_id"),
    ([Step(lose_node="x" * 300)], "steps[0].lose_node.node_id"),
    (
        [Step(advance_ms=1), Step(allocate=allocate_request(resources={"cpu": -1}))],
        "steps[1].allocate.resources.cpu",
    ),
    ([Step(allocate=allocate_request(count=10**9))], "steps[0].allocate.count"),
    ([Step(release=allocator_pb2.ReleaseRequest())], "steps[0].release.allocation_id"),
    (
        [Step(reserve=reservations_pb2.ReserveRequest(workflow_id="w"))],
        "steps[0].reserve.start_ms",
    ),
    (
        [Step(cancel_reservation=reservations_pb2.CancelReservationRequest(id=-1))],
        "steps[0].cancel_reservation.id",
    ),
    ([Step(drain=fleet_pb2.DrainRequest())], "steps[0].drain.node_id"),
    ([Step(delete_quota=quotas_pb2.DeleteQuotaRequest())], "steps[0].delete_quota.agent_type"),
    ([Step(adjust_quota=simulation_pb2.AdjustQuotaStep())], "steps[0].adjust_quota.agent_type"),
]


@pytest.mark.parametrize(("steps", "field"), BAD, ids=lambda value: str(value)[:40])
def test_invalid_step_is_named_and_changes_nothing(steps, field):
    state = state_after(log(1))
    digest = content_digest(state)
    with pytest.raises(InvalidRequest) as caught:
        run_in_worker(state, steps)
    assert caught.value.field == field
    assert caught.value.remedy
    assert content_digest(state) == digest


NOMINAL_QUOTA = quotas_pb2.ApplyQuotasRequest(
    nodes=[
        quotas_pb2.QuotaNode(
            name="b",
            allowance=quotas_pb2.Allowance(nominal={"cpu": 500}, borrowing_limits={"cpu": 0}),
        )
    ]
)


def adjusted(agent_type: str) -> simulation_pb2.AdjustQuotaStep:
    """Build a rule that fires at once and lasts 30 seconds."""
    rule = parse_adjustment("grown", "fleet<101%: nominal+20%, for=30s, cooldown=1h", field="rule")
    return simulation_pb2.AdjustQuotaStep(agent_type=agent_type, adjustment=rule)


def test_every_step_type_runs():
    """Steps may name objects that do not exist; each still gets an outcome."""
    steps = [
        Step(allocate=allocate_request(count=5, wait_ms=1_000)),
        Step(renew=allocator_pb2.RenewRequest(allocation_id=1)),
        Step(resize=allocator_pb2.ResizeRequest(allocation_id=1, resources={"cpu": 500})),
        Step(migrate=allocator_pb2.MigrateRequest(allocation_id=1)),
        Step(terminate=allocator_pb2.TerminateRequest(allocation_id=1, reason="stuck")),
        Step(release=allocator_pb2.ReleaseRequest(allocation_id=1)),
        Step(prioritize=queue_pb2.PrioritizeRequest(request_id=1, priority=1)),
        Step(cancel=allocator_pb2.CancelRequest(request_id=1)),
        Step(reserve=reservations_pb2.ReserveRequest(
            workflow_id="w", resources={"cpu": 1_000}, start_ms=1 << 40, duration_ms=1_000
        )),
        Step(cancel_reservation=reservations_pb2.CancelReservationRequest(id=99)),
        Step(register_node=fleet_pb2.RegisterNodeRequest(node_id="n9", capacity={"cpu": 1_000})),
        Step(trigger=reservations_pb2.TriggerRequest(name="nobody")),
        Step(set_pool=pools_pb2.SetPoolRequest(spec=pools_pb2.PoolSpec(name="p"))),
        Step(move_nodes=pools_pb2.MoveNodesRequest(node_ids=["n9"], pool="p")),
        Step(delete_pool=pools_pb2.DeletePoolRequest(name="p")),
        Step(cordon=fleet_pb2.CordonRequest(node_id="n9")),
        Step(uncordon=fleet_pb2.UncordonRequest(node_id="n9")),
        Step(lose_node="n9"),
        Step(return_node="n9"),
        Step(drain=fleet_pb2.DrainRequest(node_id="n9")),
        Step(remove_node=fleet_pb2.RemoveNodeRequest(node_id="nobody")),
        Step(set_quota=quotas_pb2.SetQuotaRequest(agent_type="t9", limits={"cpu": 0})),
        Step(delete_quota=quotas_pb2.DeleteQuotaRequest(agent_type="t9")),
        Step(apply_quotas=NOMINAL_QUOTA),
        Step(adjust_quota=adjusted("b")),
        Step(change_quota=simulation_pb2.ChangeQuotaStep(node=quotas_pb2.QuotaNode(name="b"))),
        Step(set_queue=queue_pb2.SetQueueRequest(ageing_ms=60_000)),
        Step(edit_prices=analytics_pb2.EditPricesRequest(patch={"timezone": "Europe/Berlin"})),
        Step(measure_node=fleet_pb2.MeasureNodeRequest(node_id="n9", shares={"cpu": 900})),
        Step(advance_ms=60_000),
    ]  # fmt: skip

    state = state_after(log(2))
    digest = content_digest(state)
    response = run_in_worker(state, steps)
    assert len(response.outcomes) == len(steps)
    events = [event.type for outcome in response.outcomes for event in outcome.events]
    assert events.count("QuotaAdjusted") == events.count("AdjustmentEnded") == 1
    assert content_digest(state) == digest
    covered = {step.WhichOneof("what") for step in steps}
    every = Step.DESCRIPTOR.oneofs_by_name["what"].fields
    assert sorted(map(str, covered)) == sorted(field.name for field in every)


def test_entry_limit_names_the_step_that_exceeds_it(monkeypatch):
    monkeypatch.setattr("raftalloc.service.reads.whatif.ENTRIES_MAX", 3)
    with pytest.raises(InvalidRequest) as caught:
        run_in_worker(State.genesis(), [Step(lose_node="n")] * 9)
    assert caught.value.field == "steps[3].lose_node"
    assert ENTRIES_MAX > 1000


STEPS: list[tuple[str, Any, str]] = [
    ("allocate", allocate_request(agent_id="x_1", resources={"cpu": 3_000}, wait_ms=600_000), "Allocator/Allocate"),
    ("resize", allocator_pb2.ResizeRequest(resources={"cpu": 5_000}), "Allocator/Resize"),
    ("lose_node", "n1", ""),
    ("set_quota", quotas_pb2.SetQuotaRequest(agent_type="b", limits={"cpu": 500}), "Quotas/SetQuota"),
    ("set_quota", quotas_pb2.SetQuotaRequest(agent_type="b", weight=9_000), "Quotas/SetQuota"),
    ("apply_quotas", NOMINAL_QUOTA, "Quotas/ApplyQuotas"),
    ("set_queue", queue_pb2.SetQueueRequest(
        order=queue_pb2.QueueSettings.ORDER_FIFO, backfill=queue_pb2.QueueSettings.BACKFILL_GREEDY
    ), "Queue/SetQueue"),
    ("set_queue", queue_pb2.SetQueueRequest(
        preemption=queue_pb2.QueueSettings.PREEMPTION_LOWER_PRIORITY, min_run_ms=0, grace_ms=60_000
    ), "Queue/SetQueue"),
]  # fmt: skip
"""The step's field, its value and the equivalent RPC, if there is one."""


async def fill_node(transport: LocalTransport) -> tuple[int, Any]:
    """Fill a node and queue more requests. Return the last index and the first allocation."""
    await register(transport)
    low = {"priority": types_pb2.PRIORITY_LOW, "wait_ms": 600_000}
    requeue = allocator_pb2.AllocateRequest.ON_PREEMPT_REQUEUE
    first = allocate_request(agent_id="a_1", resources={"cpu": 6_000}, on_preempt=requeue, **low)
    held = (await call_rpc(transport, "Allocator/Allocate", first)).granted.allocations[0]
    for agent_id, cpu in (("b_1", 2_000), ("b_2", 4_000), ("c_1", 3_000)):
        waits = allocate_request(
            agent_id=agent_id, resources={"cpu": cpu}, wait_ms=600_000, duration_ms=90_000
        )
        index = (await call_rpc(transport, "Allocator/Allocate", waits)).index
    return index, held


def comparable(events: Any) -> list[tuple[str, str]]:
    """Return each event's type and detail, without times and indexes."""
    left_out = ("index", "at_ms", "sequence", "version")  # a version is an index
    shown = []
    for event in events:
        detail = json.loads(event.detail_json)
        times = [name for name in detail if name.endswith("_ms") or name in left_out]
        for name in times:
            del detail[name]
        shown.append((event.type, json.dumps(detail, sort_keys=True)))
    return shown


@pytest.mark.parametrize(("name", "given", "call"), STEPS, ids=lambda each: str(each)[:24])
@pytest.mark.slow
def test_predicted_events_match_real_ones_live_and_historically(run, tmp_path, name, given, call):
    async def scenario():
        async with embedded_transport(tmp_path) as transport:
            index, held = await fill_node(transport)
            step = Step(**{name: given})
            if name == "resize":
                step.resize.allocation_id = held.id
            prediction = await what_if(transport, step)
            if call:
                done = type(given)()
                done.CopyFrom(getattr(step, name))
                if name == "resize":
                    done.agent_id, done.fencing_token = held.agent_id, held.fencing_token
                await call_ignoring_rejection(transport, call, done)
            read = events_pb2.ReadRequest(from_index=index + 1, page_size=1000)
            actual = await call_rpc(transport, "Events/Read", read)
            # Starting from the same index gives the same result after later writes.
            historical = await what_if(transport, step, at_index=index)
            predicted = comparable(prediction.outcomes[0].events)
            assert comparable(historical.outcomes[0].events) == predicted
            if call:
                events = comparable(actual.events)
                first = events.index(predicted[0]) if predicted else 0
                assert events[first : first + len(predicted)] == predicted
            else:
                assert ("NodeStateChanged" in dict(predicted)) == (name == "lose_node")

    run(scenario())


async def call_ignoring_rejection(transport: LocalTransport, call: str, request: Any) -> None:
    """Call, ignoring a rejection, which is also recorded as an event."""
    with contextlib.suppress(Rejected):
        await call_rpc(transport, call, request)


def test_compacted_index_reports_the_lowest_available(run):
    async def scenario():
        store = MemoryStore()
        replica, _ = await replica_after(store, simple_entries(20), snapshot_entries=8)
        await store.prune(9)
        lowest = min(each for each in await store.snapshots() if each >= 8)
        past, _ = open_past_states(replica, store)
        request = simulation_pb2.WhatIfRequest(steps=[Step(advance_ms=1)])
        data = request.SerializeToString()
        with pytest.raises(Compacted) as caught:
            await past.query(LogPosition(3), "simulate", data)
        assert caught.value.lowest_index == lowest
        await past.close()
        await replica.close()

    run(scenario())
