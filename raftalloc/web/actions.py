"""The writes that the page can make. The cluster checks the user's permission for each."""

from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import allocator_pb2, fleet_pb2, queue_pb2, reservations_pb2, throttle_pb2
from raftalloc.errors import InvalidRequest
from raftalloc.web import drains, endings, quota_editor, workflow_ending
from raftalloc.web.queries import rpc

if TYPE_CHECKING:
    from raftalloc.client.client import Client
    from raftalloc.web.arguments import Arguments
    from raftalloc.web.queries import Handler


_ACTIONS: Final[dict[str, Handler]] = {
    "cordon": rpc(lambda client: client.fleet.cordon, fleet_pb2.CordonRequest),
    "uncordon": rpc(lambda client: client.fleet.uncordon, fleet_pb2.UncordonRequest),
    "preview_drain": drains.preview_drain,
    "drain": drains.drain,
    "end_workflow": workflow_ending.end_workflow,
    "cancel": rpc(lambda client: client.allocator.cancel, allocator_pb2.CancelRequest),
    "preview_terminate": endings.preview_terminate,
    "terminate": rpc(lambda client: client.allocator.terminate, allocator_pb2.TerminateRequest),
    "prioritize": rpc(lambda client: client.queue.prioritize, queue_pb2.PrioritizeRequest),
    "cancel_reservation": rpc(
        lambda client: client.reservations.cancel, reservations_pb2.CancelReservationRequest
    ),
    "resume_provider": rpc(
        lambda client: client.throttle.resume_provider, throttle_pb2.ResumeProviderRequest
    ),
    "preview_quota": quota_editor.preview_edit,
    "edit_quota": quota_editor.apply_edit,
}


async def run(client: Client, name: str, arguments: Arguments) -> object:
    """Perform an action and return its result."""
    if name not in _ACTIONS:
        raise InvalidRequest("action", f"{name!r:.40} is not known", "reload the page")
    return await _ACTIONS[name](client, arguments)
