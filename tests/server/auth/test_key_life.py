"""Removing a principal cancels its pending requests, and no one else's."""

import pytest

from raftalloc.api.v1 import access_pb2, allocator_pb2
from raftalloc.core.model.rules import PREVIOUS_RULES
from raftalloc.server.wiring import components
from tests.server.auth.support import HOUR_MS, request, run


@pytest.mark.parametrize(
    ("options", "has_old_rules", "is_cancelled"),
    [
        ({}, False, True),
        ({"keep_tokens": True}, False, False),
        ({"role": "viewer"}, False, False),
        ({}, True, False),
    ],
)
def test_only_removal_cancels_a_principals_waits(monkeypatch, options, has_old_rules, is_cancelled):
    if has_old_rules:
        monkeypatch.setattr(components, "RULES_VERSION", PREVIOUS_RULES)

    async def scenario(harness):
        await harness.add_node("box", cpu=1_000)
        await harness.bind("acme", "viewer")
        for name in ("acme", "acme", "acme", "other"):
            client = await harness.as_principal(name, "agent")
            await client.allocator.allocate(request(name, wait_ms=HOUR_MS))
        unbind = access_pb2.UnbindRequest(principal="acme", **options)
        response = await harness.admin.access.unbind(unbind)
        assert response.cancelled_request_count == (2 if is_cancelled else 0)
        left = await harness.admin.allocator.list(allocator_pb2.ListRequest())
        owners = sorted(each.principal for each in left.allocations)
        assert owners == ["acme"] * (1 if is_cancelled else 3) + ["other"]

    run(scenario)
