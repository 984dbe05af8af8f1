"""A denied call is recorded under the name of its target."""

import asyncio

import pytest

from raftalloc.agent.offer import is_offered_by
from raftalloc.api.v1 import allocator_pb2, audit_pb2, fleet_pb2, quotas_pb2
from raftalloc.cli.commands.fleet.node import _register
from raftalloc.client.client import Client, check_reachable
from raftalloc.client.handles.cleanup import build_release_request
from raftalloc.client.model.access import generate_token
from raftalloc.errors import Forbidden, Rejected, Unauthenticated
from raftalloc.server.transport.call_audit import CallAuditor
from raftalloc.service.leader import call_log
from tests.server.auth.support import TokenTransport, apply, request, run, two_tenants
from tools.support.waiting import WAIT_TIMEOUT_S


def test_each_denied_attempt_names_its_quota(monkeypatch):
    monkeypatch.setattr(call_log, "REPORT_SECONDS", 0.1)

    async def scenario(harness):
        risk, _ = await two_tenants(harness)
        viewer = await harness.as_principal("viewer", "viewer")
        attempts = (
            risk.quotas.delete_quota(quotas_pb2.DeleteQuotaRequest(agent_type="trading")),
            risk.allocator.allocate(request("trading")),
            apply(viewer, "risk"),
            apply(viewer, "trading"),
        )
        for attempt in attempts:
            with pytest.raises(Forbidden):
                await attempt
        denials = audit_pb2.AuditReadRequest(filter=audit_pb2.AuditFilter(kinds=["denial"]))
        records = []
        async with asyncio.timeout(WAIT_TIMEOUT_S):
            while len(records) < len(attempts):
                await asyncio.sleep(call_log.REPORT_SECONDS)
                records = (await harness.admin.audit.read(denials)).records
        assert [record.name for record in records] == ["trading", "trading", "risk", "trading"]

    run(scenario)


def test_invalid_token_is_recorded_for_an_unknown_caller(monkeypatch):
    records = []
    monkeypatch.setattr(call_log.CallLog, "add", lambda _, principal, __: records.append(principal))

    async def scenario(harness):
        stranger = Client(transport=TokenTransport(harness.replica.transport, generate_token()))
        with pytest.raises(Unauthenticated):
            await stranger.fleet.list_nodes()
        with pytest.raises(Forbidden):
            await (await harness.as_principal("box", "node")).fleet.list_nodes()
        assert records == ["(anonymous)", "box"]

    run(scenario)


def test_releasing_another_principals_work_advises_a_termination():
    async def scenario(harness):
        risk, _ = await two_tenants(harness)
        (held,) = (await risk.allocator.allocate(request("risk"))).granted.allocations
        with pytest.raises(Rejected, match="belongs to principal risk") as refused:
            await harness.admin.allocator.release(build_release_request(held))
        assert "raftalloc allocation terminate ID --reason" in refused.value.remedy
        assert (await risk.allocator.list(allocator_pb2.ListRequest())).allocations

    run(scenario)


def test_node_role_registers_without_a_denial(monkeypatch):
    denials = []
    monkeypatch.setattr(CallAuditor, "record_denial", lambda _, rpc, *__: denials.append(rpc.name))

    async def scenario(harness):
        node = await harness.as_principal("box", "node")
        await check_reachable(node)
        assert not await is_offered_by(node)
        merge = fleet_pb2.NodeMerge(source=fleet_pb2.NodeMerge.SOURCE_OPERATOR)
        settings = fleet_pb2.RegisterNodeRequest(node_id="box", capacity={"cpu": 2000}, merge=merge)
        assert (await _register(node, settings)).node.node_id == "box"
        assert denials == []
        with pytest.raises(Forbidden):
            await node.fleet.list_nodes()
        assert denials == ["Fleet/ListNodes"]

    run(scenario)
