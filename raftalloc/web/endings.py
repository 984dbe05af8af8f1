"""Ask the cluster when a command would end work, by simulating it."""

from typing import TYPE_CHECKING

from raftalloc.api.v1 import access_pb2, allocator_pb2
from raftalloc.api.v1.simulation_pb2 import WhatIfRequest, WhatIfStep
from raftalloc.core.model.cluster.access import VIEW
from raftalloc.errors import Forbidden, Rejected, ReplicaFailed, Unavailable
from raftalloc.web.arguments import parse_message

if TYPE_CHECKING:
    from raftalloc.api.v1 import fleet_pb2
    from raftalloc.api.v1.simulation_pb2 import WhatIfOutcome
    from raftalloc.client.client import Client
    from raftalloc.web.arguments import Arguments

type Ending = dict[str, int]
"""A fixed `at_ms`, or a `delay_ms` from the confirmation. It is empty if nothing ends the work."""


async def preview_terminate(client: Client, arguments: Arguments) -> dict[str, Ending | None]:
    """Return when an allocation would end, or None if the cluster cannot tell now."""
    request = parse_message(arguments, allocator_pb2.TerminateRequest)
    if not request.grace_ms:
        return {"ending": {"delay_ms": 0}}
    request.reason = "preview"
    if (outcome := await _simulate(client, WhatIfStep(terminate=request))) is None:
        return {"ending": None}
    ends_ms = outcome.terminated.ends_ms
    is_grace = ends_ms == outcome.at_ms + request.grace_ms
    return {"ending": {"delay_ms": request.grace_ms} if is_grace else {"at_ms": ends_ms}}


async def find_drain_ending(
    client: Client, request: fleet_pb2.DrainRequest, pool: str, deadline: Ending | None
) -> Ending | None:
    """Return when a node's work would end, or None as above. `deadline` is the typed one."""
    if deadline == {"delay_ms": 0}:
        return deadline
    if not await _may_simulate(client, pool):
        return None
    if (outcome := await _simulate(client, WhatIfStep(drain=request))) is None:
        return None
    ends_ms = outcome.drained.ends_ms
    if deadline and ends_ms in (0, request.deadline_ms):  # A short one has passed by now.
        return deadline
    if request.duration_ms and ends_ms >= outcome.at_ms and not request.start_ms:
        return {"delay_ms": ends_ms - outcome.at_ms}
    return {"at_ms": ends_ms} if ends_ms else {}


async def _may_simulate(client: Client, pool: str) -> bool:
    """A custom role can manage a pool without viewing all of it. A simulation would record a denial."""
    grants = (await client.access.who_am_i(access_pb2.WhoAmIRequest())).grants
    bindings = (each.binding for each in grants if VIEW in each.permissions)
    return any(not each.quota and each.pool in ("", pool) for each in bindings)


async def _simulate(client: Client, step: WhatIfStep) -> WhatIfOutcome | None:
    """Return None if the simulation fails, which must not keep an operator from acting."""
    try:
        (outcome,) = (await client.simulation.what_if(WhatIfRequest(steps=[step]))).outcomes
    except Unavailable, ReplicaFailed, Forbidden:
        return None
    if outcome.HasField("rejected"):
        rejected = outcome.rejected
        raise Rejected(rejected.code, rejected.message, remedy=rejected.remedy)
    return outcome
