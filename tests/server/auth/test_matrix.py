"""Every built-in role against every RPC. The expectations do not come from the protos."""

from contextlib import aclosing

import pytest
from google.protobuf.message_factory import GetMessageClass

from raftalloc.api.v1 import options_pb2
from raftalloc.core.model.cluster import access
from raftalloc.errors import Forbidden, InvalidRequest, Rejected
from raftalloc.server.rpc import SERVICES, permission_name
from tests.server.auth.support import run

EVERYONE = "nobody admin operator quota-admin agent caller node auditor viewer legacy"
READERS = "admin operator quota-admin agent auditor viewer legacy"
HOLDERS = "admin operator agent legacy"
FLEET = "admin operator legacy"
QUOTAS = "admin quota-admin legacy"

# Roles -> methods. A trailing `!` marks a method that needs a cluster-wide binding.
ALLOWED = {
    EVERYONE: "Admin.Status Access.WhoAmI Access.CanI Calls.Multiplex",
    EVERYONE.removeprefix(
        "nobody "
    ): "Allocator.OpenSession Allocator.CloseSession Admin.ListReplicas",
    READERS: """
        Notices.Follow Notices.WaitForGrant
        Allocator.Get Allocator.List Allocator.Explain Events.Watch Events.WatchMany Events.Read
        Events.History Events.Timeline
        Fleet.ListNodes Pools.GetPool Pools.ListPools Queue.GetQueue Queue.ListQueue
        Quotas.GetQuotaUsage Quotas.ListQuotas Reservations.Get Reservations.List Simulation.WhatIf
        Throttle.GetLimit Throttle.ListLimits Throttle.ExplainThrottle Usage.Utilization
        Usage.Report Usage.Rollups Analytics.GetPrices Analytics.Trends Analytics.Efficiency
        Analytics.Bottlenecks Analytics.Forecast Analytics.Cost Usage.RollupProgress Quotas.PreviewQuota
    """,
    HOLDERS: """
        Allocator.Allocate Allocator.AllocateBatch Allocator.Apply Allocator.AllocateStream
        Allocator.Renew Allocator.Resize Allocator.Release Allocator.Cancel Quotas.DelegateBudget
        Quotas.ReturnBudget Reservations.Reserve
        Allocator.RenewWait Reservations.Cancel Reservations.Trigger Analytics.ReportUse
        Queue.Prioritize
    """,
    HOLDERS + " caller": """
        Throttle.Acquire Throttle.Settle Throttle.Draw Throttle.AwaitTurn Quotas.GetBalance
    """,
    "admin operator": "Allocator.Terminate",
    FLEET + " node": "Fleet.RegisterNode Fleet.Heartbeat",
    FLEET: """
        Allocator.Migrate Fleet.Cordon Fleet.Uncordon Fleet.Drain Fleet.RemoveNode Pools.SetPool!
        Pools.DeletePool! Pools.MoveNodes Pools.ScalePool Pools.AbandonOrder Pools.ConfirmRemoval
        Queue.SetQueue! Allocator.Rebind! Allocator.ReplaceVictims! Fleet.ListRestrictions!
    """,
    QUOTAS: """
        Quotas.SetQuota Quotas.ApplyQuotas Quotas.DeleteQuota Throttle.SetLimit Throttle.DeleteLimit
        Quotas.AdjustSpending Throttle.ResumeProvider Analytics.SetPrices!
        Quotas.EditQuota Throttle.EditLimit Analytics.EditPrices!
    """,
    "admin legacy": """
        Admin.TransferLeadership! Admin.Snapshot! Admin.ResumeScheduling!
        Admin.ConfirmTime!
        Admin.AddReplica!
        Admin.RemoveReplica! Admin.ReplaceReplica! Admin.RecordBackup! Admin.ReadState! Events.ReadBlocks!
        Usage.ExportRollups!
    """,
    "admin auditor": "Access.ListAccess! Audit.Read! Audit.Export! Audit.GetDigest!",
    "admin": """
        Access.Bind! Access.Unbind! Access.SetRole! Access.DeleteRole! Access.SetDefaultRole!
        Access.IssueToken! Access.RevokeToken! Access.RevokeCertificate! Access.SetPrincipalLimits!
    """,
}
METHODS = {
    f"{service.name}.{method.name}": method
    for service in SERVICES.values()
    for method in service.methods
}
ROWS = [(roles.split(), name) for roles, names in ALLOWED.items() for name in names.split()]


async def is_denied(transport, method):
    """Send an empty request, which fails validation only after it has been authorized."""
    path = f"/{method.containing_service.full_name}/{method.name}"
    request, response = GetMessageClass(method.input_type)(), GetMessageClass(method.output_type)

    async def one():
        yield request

    try:
        if not method.server_streaming:
            await transport.unary(path, request, response, timeout=30)
        else:
            open_stream = transport.duplex if method.client_streaming else transport.stream
            stream = open_stream(path, one() if method.client_streaming else request, response)
            async with aclosing(stream):
                await anext(stream)
    except InvalidRequest, Rejected:
        return False
    except Forbidden as error:
        # A scoped caller reached the handler if the error is about the request's content.
        return f"{method.containing_service.name}/" in str(error)
    return False


def test_every_method_and_role_is_listed():
    assert sorted(name.rstrip("!") for _, name in ROWS) == sorted(METHODS)
    assert set(EVERYONE.split()) == {"nobody", *access.BUILT_IN_ROLES}


def test_roles_and_methods_use_the_same_permissions():
    declared = map(permission_name, options_pb2.MethodPolicy.Permission.values()[1:])
    assert {*declared} == {access.AUTHENTICATED, access.ANY_ROLE, *access.PERMISSIONS}


@pytest.mark.slow
@pytest.mark.parametrize("scope", [{}, {"quota": "team"}, {"pool": "gpu"}], ids=str)
def test_each_role_can_call_exactly_its_methods(scope):
    async def scenario(harness):
        for role in EVERYONE.split():
            if role != "nobody":
                await harness.bind(role, role, **scope)
            transport = await harness.transport(role)
            allowed = {
                name for name, each in METHODS.items() if not await is_denied(transport, each)
            }
            expected = {
                name.rstrip("!")
                for roles, name in ROWS
                if role in roles and not (scope and name.endswith("!"))
            }
            assert allowed == expected, role

    run(scenario)


def test_caller_adds_only_calls_and_its_balance_to_what_any_role_may_do():
    policy = options_pb2.MethodPolicy
    for_any_role = {
        name
        for name, method in METHODS.items()
        if method.GetOptions().Extensions[options_pb2.policy].permission
        in (policy.PERMISSION_AUTHENTICATED, policy.PERMISSION_ANY_ROLE)
    }
    calls = {f"Throttle.{each}" for each in ("Draw", "AwaitTurn", "Acquire", "Settle")}

    async def scenario(harness):
        await harness.bind("acme", "caller", quota="acme")
        transport = await harness.transport("acme")
        allowed = {name for name, each in METHODS.items() if not await is_denied(transport, each)}
        assert allowed - for_any_role == {*calls, "Quotas.GetBalance"}

    run(scenario)
