"""A denied call is recorded under the name of its target."""

import asyncio

import pytest

from raftalloc.agent.offer import is_offered_by
from raftalloc.api.v1 import audit_pb2, fleet_pb2, quotas_pb2
from raftalloc.cli.commands.fleet.node import _register
from raftalloc.client.client import check_reachable
from raftalloc.errors import Forbidden
from raftalloc.server.transport.call_audit import CallAuditor
from raftalloc.service.leader import call_log
from tests.server.auth.support import apply, request, run, two_tenants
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
