"""The RPCs of an embedded replica with a real data directory."""

import asyncio
import json

import pytest

from raftalloc.api.v1 import (
    admin_pb2,
    allocator_pb2,
    events_pb2,
    fleet_pb2,
    quotas_pb2,
    reservations_pb2,
    types_pb2,
    usage_pb2,
)
from raftalloc.errors import DataDirectoryError, InvalidRequest
from raftalloc.server.embedded import EmbeddedReplica, open_embedded
from tests.server.support.calls import (
    allocate_request,
    call_rpc,
    call_with_trailers,
    embedded_transport,
    expect_rejection,
    register,
)
from tools.support.waiting import WAIT_TIMEOUT_S

Allocation = types_pb2.Allocation


def idempotency(session: int, sequence: int) -> types_pb2.Idempotency:
    return types_pb2.Idempotency(session=session, sequence=sequence)


def test_allocation_lifecycle(tmp_path, run):
    async def scenario():
        async with embedded_transport(tmp_path) as transport:
            await register(transport)
            request = allocate_request(
                resources={"cpu": 1000, "api_quota": 5}, lease_ttl_ms=60_000, duration_ms=90_000
            )
            response, trailers = await call_with_trailers(transport, "Allocator/Allocate", request)
            (held,) = response.granted.allocations
            assert trailers["raftalloc-index"] == str(response.index)
            assert (held.node_id, dict(held.suppliers)) == ("n1", {"cpu": "n1", "api_quota": "api"})
            assert held.expires_ms == held.granted_ms + 60_000
            assert (held.agent_type, held.principal) == ("a", "local")
            got = await call_rpc(transport, "Allocator/Get", allocator_pb2.GetRequest(id=held.id))
            assert got.allocation == held
            renewed = await call_rpc(
                transport,
                "Allocator/Renew",
                allocator_pb2.RenewRequest(
                    allocation_id=held.id, fencing_token=held.fencing_token, agent_id="a_1"
                ),
            )
            assert renewed.allocation.expires_ms >= held.expires_ms
            await call_rpc(
                transport,
                "Allocator/Release",
                allocator_pb2.ReleaseRequest(
                    allocation_id=held.id, fencing_token=held.fencing_token, agent_id="a_1"
                ),
            )
            ended = await call_rpc(transport, "Allocator/Get", allocator_pb2.GetRequest(id=held.id))
            assert ended.allocation.state == Allocation.STATE_ENDED
            assert ended.allocation.end_reason == "RELEASED"
            assert ended.allocation.resources == held.resources

    run(scenario())


def test_retry_replays_the_outcome_even_after_release(tmp_path, run):
    async def scenario():
        async with embedded_transport(tmp_path) as transport:
            await register(transport)
            session = (
                await call_rpc(
                    transport, "Allocator/OpenSession", allocator_pb2.OpenSessionRequest()
                )
            ).session
            request = allocate_request(count=2, idempotency=idempotency(session, 1))
            first = await call_rpc(transport, "Allocator/Allocate", request)
            retry = await call_rpc(transport, "Allocator/Allocate", request)
            assert (first.replayed, retry.replayed) == (False, True)
            assert retry.granted == first.granted
            assert retry.index == first.index
            released = first.granted.allocations[0]
            release = allocator_pb2.ReleaseRequest(
                allocation_id=released.id, fencing_token=released.fencing_token, agent_id="a_1"
            )
            await call_rpc(transport, "Allocator/Release", release)
            later = await call_rpc(transport, "Allocator/Allocate", request)
            states = [each.state for each in later.granted.allocations]
            assert states == [Allocation.STATE_ENDED, Allocation.STATE_LIVE]
            assert later.granted.allocations[0].id == released.id
            assert later.granted.allocations[0].end_reason == "RELEASED"
            assert later.granted.allocations[0].resources == released.resources
            tokens = [each.fencing_token for each in later.granted.allocations]
            assert tokens == [each.fencing_token for each in first.granted.allocations]

    run(scenario())


@pytest.mark.slow
def test_pending_request_is_explained_listed_and_cancelled(tmp_path, run):
    async def scenario():
        async with embedded_transport(tmp_path) as transport:
            await register(transport)
            await call_rpc(
                transport, "Allocator/Allocate", allocate_request(resources={"cpu": 8_000})
            )
            request = allocate_request(wait_ms=60_000, count=3)
            response = await call_rpc(transport, "Allocator/Allocate", request)
            assert response.queued.position == 1
            assert response.queued.waiting_count == 3
            assert response.queued.why.code == "NO_CAPACITY"
            request_id = response.queued.request_id
            explanation = await call_rpc(
                transport, "Allocator/Explain", allocator_pb2.ExplainRequest(request_id=request_id)
            )
            assert explanation.verdict == allocator_pb2.ExplainResponse.VERDICT_MUST_WAIT
            assert "1 core requested, 0 available" in explanation.blockers[0].message
            listed = await call_rpc(
                transport,
                "Allocator/List",
                allocator_pb2.ListRequest(state=Allocation.STATE_WAITING),
            )
            assert [each.id for each in listed.allocations] == [request_id]
            cancel = allocator_pb2.CancelRequest(request_id=request_id, agent_id="a_1")
            assert (await call_rpc(transport, "Allocator/Cancel", cancel)).cancelled_count == 3
            past = await call_rpc(
                transport, "Allocator/Explain", allocator_pb2.ExplainRequest(request_id=request_id)
            )
            assert past.decision.event == "Queued", "a cancelled request should stay explainable"
            assert past.decision.subject == request_id

    run(scenario())


def test_partly_granted_array_lists_live_and_pending_members(tmp_path, run):
    async def scenario():
        async with embedded_transport(tmp_path) as transport:
            await register(transport, cpu=2_000)
            response = await call_rpc(
                transport, "Allocator/Allocate", allocate_request(count=3, wait_ms=60_000)
            )
            assert len(response.granted.allocations) == 2
            assert response.granted.queued.waiting_count == 1
            rows, after, pages = [], 0, 0
            while True:
                page = await call_rpc(
                    transport,
                    "Allocator/List",
                    allocator_pb2.ListRequest(page_size=1, page_after=after),
                )
                rows += [(each.id, each.state) for each in page.allocations]
                after, pages = page.next_page_after, pages + 1
                if not after:
                    break
            first = response.granted.allocations[0].id
            assert rows == [
                (first, Allocation.STATE_LIVE),
                (first, Allocation.STATE_WAITING),
                (first + 1, Allocation.STATE_LIVE),
            ]
            assert pages == 2

    run(scenario())


def test_batch_is_one_entry_with_an_outcome_each(tmp_path, run):
    async def scenario():
        async with embedded_transport(tmp_path) as transport:
            await register(transport)
            requests = [allocate_request(), allocate_request(resources={"cpu": 99_000})]
            response = await call_rpc(
                transport,
                "Allocator/AllocateBatch",
                allocator_pb2.AllocateBatchRequest(requests=requests),
            )
            outcomes = [each.WhichOneof("outcome") for each in response.responses]
            assert outcomes == ["granted", "rejected"]
            assert {each.index for each in response.responses} == {response.index}

    run(scenario())


def test_node_lifecycle(tmp_path, run):
    async def scenario():
        async with embedded_transport(tmp_path) as transport:
            request = fleet_pb2.RegisterNodeRequest(
                node_id="g1", capacity={"cpu": 4_000}, devices=["T4"], attributes={"zone": "a"}
            )
            registered = await call_rpc(transport, "Fleet/RegisterNode", request)
            assert registered.heartbeat_timeout_ms == 10_000
            assert dict(registered.node.capacity) == {"cpu": 4_000, "gpu": 1_000}
            heartbeat = await call_rpc(
                transport, "Fleet/Heartbeat", fleet_pb2.HeartbeatRequest(node_ids=["g1", "g9"])
            )
            assert list(heartbeat.unknown_node_ids) == ["g9"]

            async def state() -> int:
                listed = await call_rpc(
                    transport, "Fleet/ListNodes", fleet_pb2.ListNodesRequest(node_id="g1")
                )
                return int(listed.nodes[0].state)

            await call_rpc(transport, "Fleet/Cordon", fleet_pb2.CordonRequest(node_id="g1"))
            assert await state() == fleet_pb2.Node.STATE_CORDONED
            await call_rpc(transport, "Fleet/Uncordon", fleet_pb2.UncordonRequest(node_id="g1"))
            assert await state() == fleet_pb2.Node.STATE_READY
            await call_rpc(transport, "Fleet/Drain", fleet_pb2.DrainRequest(node_id="g1"))
            assert await state() == fleet_pb2.Node.STATE_DRAINING
            await call_rpc(transport, "Fleet/RemoveNode", fleet_pb2.RemoveNodeRequest(node_id="g1"))
            error = await expect_rejection(
                transport, "Fleet/ListNodes", fleet_pb2.ListNodesRequest(node_id="g1")
            )
            assert error.code == "UNKNOWN_NODE"

    run(scenario())


@pytest.mark.slow
def test_measurements_are_reported_for_nodes_and_rejected_for_providers(tmp_path, run):
    async def scenario():
        async with embedded_transport(tmp_path) as transport:
            await register(transport)
            use = fleet_pb2.NodeUse(node_id="n1", shares={"cpu": 730})
            heartbeat = fleet_pb2.HeartbeatRequest(node_ids=["n1"], measured=[use])
            await call_rpc(transport, "Fleet/Heartbeat", heartbeat)
            listing = fleet_pb2.ListNodesRequest(node_id="n1")
            async with asyncio.timeout(WAIT_TIMEOUT_S):
                while not (  # noqa: ASYNC110
                    node := (await call_rpc(transport, "Fleet/ListNodes", listing)).nodes[0]
                ).measured:
                    await asyncio.sleep(0.01)
            assert dict(node.measured) == {"cpu": 750}
            fleet = await call_rpc(transport, "Usage/Utilization", usage_pb2.UtilizationRequest())
            (cpu,) = [kind for kind in fleet.kinds if kind.kind == "cpu"]
            assert cpu.measured_capacity == node.capacity["cpu"]
            assert cpu.measured * 4 == cpu.measured_capacity * 3
            request = fleet_pb2.RegisterNodeRequest(
                node_id="llm", provider=True, capacity={"api_quota": 1_000}
            )
            await call_rpc(transport, "Fleet/RegisterNode", request)
            use = fleet_pb2.NodeUse(node_id="llm", shares={"cpu": 1})
            heartbeat = fleet_pb2.HeartbeatRequest(node_ids=["llm"], measured=[use])
            with pytest.raises(InvalidRequest, match="llm is a provider"):
                await call_rpc(transport, "Fleet/Heartbeat", heartbeat)

    run(scenario())


@pytest.mark.slow
def test_nodes_are_listed_by_page(tmp_path, run):
    async def scenario():
        async with embedded_transport(tmp_path) as transport:
            await register(transport)
            first = await call_rpc(
                transport, "Fleet/ListNodes", fleet_pb2.ListNodesRequest(page_size=1)
            )
            assert [each.node_id for each in first.nodes] == ["n1"]
            rest = await call_rpc(
                transport,
                "Fleet/ListNodes",
                fleet_pb2.ListNodesRequest(page_after=first.next_page_after),
            )
            assert [each.node_id for each in rest.nodes] == ["api"]
            assert rest.next_page_after == ""
            only = await call_rpc(
                transport, "Fleet/ListNodes", fleet_pb2.ListNodesRequest(providers_only=True)
            )
            assert [each.node_id for each in only.nodes] == ["api"]

    run(scenario())


def test_quotas_are_set_charged_listed_and_deleted(tmp_path, run):
    async def scenario():
        async with embedded_transport(tmp_path) as transport:
            await register(transport)
            request = quotas_pb2.SetQuotaRequest(agent_type="a", limits={"cpu": 1_500})
            assert (await call_rpc(transport, "Quotas/SetQuota", request)).quota.parent == "root"
            await call_rpc(transport, "Allocator/Allocate", allocate_request())
            response = await call_rpc(transport, "Allocator/Allocate", allocate_request())
            assert response.rejected.code == "QUOTA_EXCEEDED"
            usage = await call_rpc(
                transport, "Quotas/GetQuotaUsage", quotas_pb2.GetQuotaUsageRequest(agent_type="a")
            )
            (cpu,) = usage.quota.kinds
            assert (cpu.kind, cpu.used, cpu.limited, cpu.limit, cpu.scale) == (
                "cpu",
                1_000,
                True,
                1_500,
                1_000,
            )
            listed = await call_rpc(transport, "Quotas/ListQuotas", quotas_pb2.ListQuotasRequest())
            assert "a" in [each.agent_type for each in listed.quotas]
            spec = quotas_pb2.Allowance(
                nominal={"cpu": 500}, borrowing_limits={"cpu": 600}, soft=False
            )
            quota = quotas_pb2.QuotaNode(name="a", allowance=spec, version=usage.quota.version)
            root = quotas_pb2.QuotaNode(
                name="root", allowance=quotas_pb2.Allowance(nominal={"cpu": 2_000})
            )
            change = quotas_pb2.ApplyQuotasRequest(nodes=[quota, root])
            assert (await call_rpc(transport, "Quotas/ApplyQuotas", change)).changed == 2
            assert (
                await expect_rejection(transport, "Quotas/ApplyQuotas", change)
            ).code == "QUOTA_CHANGED"
            listed = await call_rpc(transport, "Quotas/ListQuotas", quotas_pb2.ListQuotasRequest())
            shown = {each.agent_type: each for each in listed.quotas}
            (cpu,) = shown["a"].kinds
            assert (cpu.nominal, cpu.borrowed, cpu.available) == (500, 500, 100)
            assert not cpu.entitled
            fair = quotas_pb2.ListQuotasRequest(under="a", with_entitlements=True)
            (cpu,) = (await call_rpc(transport, "Quotas/ListQuotas", fair)).quotas[0].kinds
            assert (cpu.entitled, cpu.entitlement, cpu.used) == (True, 1_000, 1_000)
            assert (shown["a"].allowance, shown["a"].version) == (spec, shown["root"].version)
            response = await call_rpc(transport, "Allocator/Allocate", allocate_request())
            assert "quota a exceeded for cpu" in response.rejected.message
            assert "nominal quota 0.5 cores" in response.rejected.message
            delete = quotas_pb2.DeleteQuotaRequest(agent_type="a")
            assert (
                await expect_rejection(transport, "Quotas/DeleteQuota", delete)
            ).code == "QUOTA_IN_USE"
            unknown = quotas_pb2.GetQuotaUsageRequest(agent_type="b")
            assert (
                await expect_rejection(transport, "Quotas/GetQuotaUsage", unknown)
            ).code == "UNKNOWN_QUOTA"

    run(scenario())


def test_reservation_is_booked_listed_and_cancelled(tmp_path, run):
    async def scenario():
        async with embedded_transport(tmp_path) as transport:
            await register(transport)
            status = await call_rpc(transport, "Admin/Status", admin_pb2.StatusRequest())
            start_ms = status.clock_ms + 3_600_000
            request = reservations_pb2.ReserveRequest(
                workflow_id="w", resources={"cpu": 8_000}, start_ms=start_ms, duration_ms=1_000
            )
            booked = (await call_rpc(transport, "Reservations/Reserve", request)).reservation
            assert booked.state == reservations_pb2.Reservation.STATE_BOOKED
            assert (booked.start_ms, booked.end_ms) == (start_ms, start_ms + 1_000)
            assert booked.agent_type == "default"
            found = await call_rpc(
                transport, "Reservations/Get", reservations_pb2.GetReservationRequest(id=booked.id)
            )
            assert found.reservation.definition.duration_ms == 1_000
            found.reservation.ClearField("definition")
            assert found.reservation == booked
            listed = await call_rpc(
                transport,
                "Reservations/List",
                reservations_pb2.ListReservationsRequest(workflow_id="w"),
            )
            assert [each.id for each in listed.reservations] == [booked.id]
            cancel = reservations_pb2.CancelReservationRequest(id=booked.id)
            await call_rpc(transport, "Reservations/Cancel", cancel)
            error = await expect_rejection(
                transport, "Reservations/Get", reservations_pb2.GetReservationRequest(id=booked.id)
            )
            assert error.code == "UNKNOWN_RESERVATION"
            past = reservations_pb2.ReserveRequest(
                workflow_id="w", resources={"cpu": 1}, start_ms=1, duration_ms=1_000
            )
            assert (
                await expect_rejection(transport, "Reservations/Reserve", past)
            ).code == "WINDOW_PAST"

    run(scenario())


def test_utilization_covers_the_fleet(tmp_path, run):
    async def scenario():
        async with embedded_transport(tmp_path) as transport:
            await register(transport)
            await call_rpc(transport, "Allocator/Allocate", allocate_request())
            usage = await call_rpc(transport, "Usage/Utilization", usage_pb2.UtilizationRequest())
            cpu = next(each for each in usage.kinds if each.kind == "cpu")
            assert (cpu.capacity, cpu.used, cpu.available) == (8_000, 1_000, 7_000)
            assert (usage.active_allocations, usage.nodes_total, usage.providers_total) == (1, 1, 1)

    run(scenario())


@pytest.mark.slow
def test_read_watch_and_history_agree(tmp_path, run):
    async def scenario():
        async with embedded_transport(tmp_path) as transport:
            await register(transport)
            response = await call_rpc(transport, "Allocator/Allocate", allocate_request())
            event_filter = events_pb2.EventFilter(types=["Granted"])
            page = await call_rpc(
                transport, "Events/Read", events_pb2.ReadRequest(filter=event_filter)
            )
            (granted,) = page.events
            assert (granted.type, granted.index) == ("Granted", response.index)
            assert granted.subject == response.granted.allocations[0].id
            assert json.loads(granted.detail_json)["demand"] == {"cpu": 1_000}
            assert page.next_index == page.head_index + 1
            stream = transport.stream(
                "/raftalloc.api.v1.Events/Watch",
                events_pb2.WatchRequest(from_index=1, filter=event_filter),
                events_pb2.WatchResponse,
            )
            seen: list[events_pb2.Event] = []
            async for message in stream:
                seen += message.events
                if not message.events:  # The watch has caught up.
                    await call_rpc(transport, "Allocator/Allocate", allocate_request())
                if len(seen) == 2:
                    break
            await stream.aclose()
            assert seen[0] == granted
            assert seen[1].index > granted.index
            history = await call_rpc(
                transport, "Events/History", events_pb2.HistoryRequest(agent_id="a_1")
            )
            assert [row.index for row in history.rows] == [seen[1].index, granted.index]

    run(scenario())


@pytest.mark.slow
def test_status_snapshot_and_single_replica_admin_errors(tmp_path, run):
    async def scenario():
        async with embedded_transport(tmp_path) as transport:
            await register(transport)
            await call_rpc(transport, "Allocator/Allocate", allocate_request())
            status = await call_rpc(
                transport, "Admin/Status", admin_pb2.StatusRequest(with_digest=True)
            )
            assert (status.role, status.leader_id, status.invariants) == ("leader", "local", "ok")
            assert len(status.chain_digest) == 64
            assert status.content_digest
            assert status.digest_index == status.applied_index
            assert (status.allocations_live, status.grants_total, status.nodes_total) == (1, 1, 1)
            snapshot = await call_rpc(transport, "Admin/Snapshot", admin_pb2.SnapshotRequest())
            assert snapshot.index == status.digest_index
            assert str(tmp_path) in snapshot.path
            error = await expect_rejection(
                transport, "Admin/TransferLeadership", admin_pb2.TransferLeadershipRequest()
            )
            assert error.code == "NO_OTHER_REPLICA"
            replace = admin_pb2.ReplaceReplicaRequest(replica_id="local")
            error = await expect_rejection(transport, "Admin/ReplaceReplica", replace)
            assert (error.code, error.field) == ("REPLICA_LEADS", "replica_id")

    run(scenario())


def test_grants_survive_a_restart(tmp_path, run):
    async def scenario():
        async with embedded_transport(tmp_path) as transport:
            await register(transport)
            held = (
                await call_rpc(transport, "Allocator/Allocate", allocate_request())
            ).granted.allocations[0]
            before = await call_rpc(
                transport, "Admin/Status", admin_pb2.StatusRequest(with_digest=True)
            )
        async with embedded_transport(tmp_path) as transport:
            got = await call_rpc(transport, "Allocator/Get", allocator_pb2.GetRequest(id=held.id))
            assert got.allocation == held
            page = await call_rpc(transport, "Events/Read", events_pb2.ReadRequest())
            granted = [event for event in page.events if event.type == "Granted"]
            assert [event.index for event in granted] == [held.index]
            after = await call_rpc(
                transport, "Admin/Status", admin_pb2.StatusRequest(with_digest=True)
            )
            assert after.digest_index >= before.digest_index
            assert after.invariants == "ok"

    run(scenario())


@pytest.mark.slow
def test_data_directory_is_locked_while_open(tmp_path, run):
    async def scenario():
        async with embedded_transport(tmp_path):
            with pytest.raises(DataDirectoryError, match="in use by pid"):
                await open_embedded(tmp_path / "data")
        replica: EmbeddedReplica = await open_embedded(tmp_path / "data")
        await replica.close()
        await replica.close()

    run(scenario())


def test_uncordon_counts_migrations_and_releasing_a_replacement_cancels_one(tmp_path, run):
    async def scenario():
        async with embedded_transport(tmp_path) as transport:
            await register(transport)
            held = (
                await call_rpc(transport, "Allocator/Allocate", allocate_request())
            ).granted.allocations[0]
            other = fleet_pb2.RegisterNodeRequest(
                node_id="n2", capacity={"cpu": 8_000}, static=True
            )
            await call_rpc(transport, "Fleet/RegisterNode", other)
            await call_rpc(transport, "Fleet/Drain", fleet_pb2.DrainRequest(node_id="n1"))
            ready = await call_rpc(
                transport, "Fleet/Uncordon", fleet_pb2.UncordonRequest(node_id="n1")
            )
            assert ready.moving_count == 1
            get = allocator_pb2.GetRequest
            moving = (await call_rpc(transport, "Allocator/Get", get(id=held.id))).allocation
            new = (
                await call_rpc(transport, "Allocator/Get", get(id=moving.replacement_id))
            ).allocation
            release = allocator_pb2.ReleaseRequest(
                allocation_id=new.id, fencing_token=new.fencing_token, agent_id=new.agent_id
            )
            await call_rpc(transport, "Allocator/Release", release)
            kept = (await call_rpc(transport, "Allocator/Get", get(id=held.id))).allocation
            assert (kept.state, kept.node_id) == (types_pb2.Allocation.STATE_LIVE, "n1")

    run(scenario())


def test_error_is_not_its_own_cause(tmp_path, run):
    async def scenario():
        async with embedded_transport(tmp_path) as transport:
            error = await expect_rejection(
                transport, "Allocator/Get", allocator_pb2.GetRequest(id=99)
            )
            assert error.__cause__ is None
            assert error.__context__ is not error

    run(scenario())
