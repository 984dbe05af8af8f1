"""The table of simple write RPCs: request type, converter and renderer.

A simple write submits one command, fails if the command is rejected, and builds its response from the outcome and
the state. It needs no servicer method: `servicers.writer` makes one from its row in `WRITE_RPCS`. The same row
converts the request when it is a step of a what-if query, which simulates writes (see `whatif`).
"""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from google.protobuf.message import Message

from raftalloc.api.v1 import (
    access_pb2,
    allocator_pb2,
    analytics_pb2,
    fleet_pb2,
    pools_pb2,
    queue_pb2,
    quotas_pb2,
    reservations_pb2,
    throttle_pb2,
)
from raftalloc.core.model import commands
from raftalloc.core.query import views
from raftalloc.core.query.card_cordons import notes_after_uncordon
from raftalloc.core.query.outages import allocation_end_ms, clearing_ms
from raftalloc.errors import InvalidRequest
from raftalloc.server import validation
from raftalloc.server.convert import (
    access,
    costs,
    node_assignments,
    pools,
    quotas,
    requests,
    reservations,
    responses,
    throttle_requests,
)
from raftalloc.server.convert.throttle_responses import set_limit_response

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from raftalloc.core.model.records import Outcome
    from raftalloc.core.state.root import State


@dataclass(frozen=True, slots=True)
class WriteRpc[Request: Message]:
    """The conversions for one write RPC.

    Attributes:
        request_type: The request message, which must have an `idempotency` field.
        to_command: Validates a request and builds its command. Raises InvalidRequest.
        to_response: Builds the response after the command is applied. If None, the response has only `index` set.
    """

    request_type: type[Request]
    to_command: Callable[[Request], commands.Command]
    to_response: Callable[[Request, Outcome, State], Message] | None = None


def _cancel_response(
    _request: allocator_pb2.CancelRequest, outcome: Outcome, _state: State
) -> allocator_pb2.CancelResponse:
    return allocator_pb2.CancelResponse(index=outcome.index, cancelled_count=outcome.count)


def terminate_response(
    request: allocator_pb2.TerminateRequest, outcome: Outcome, state: State
) -> allocator_pb2.TerminateResponse:
    row = -1 if request.pending_only else state.allocations.row(request.allocation_id)
    response = allocator_pb2.TerminateResponse(index=outcome.index)
    if row >= 0:
        response.deadline_ms = state.allocations.get(row, "preempt_ms")
        response.ends_ms = allocation_end_ms(state, row)
    return response


def _card(request: fleet_pb2.CordonRequest | fleet_pb2.UncordonRequest) -> str:
    if not request.HasField("gpu"):
        return ""
    if not request.gpu:  # As from an unset shell variable, which must not close the whole node.
        remedy = "use a number from the CARD column of `raftalloc node show`"
        raise InvalidRequest("gpu", "is empty", remedy)
    return validation.required_name("gpu", request.gpu)


def _cordon(request: fleet_pb2.CordonRequest) -> commands.Cordon:
    return commands.Cordon(validation.required_name("node_id", request.node_id), _card(request))


def _uncordon(request: fleet_pb2.UncordonRequest) -> commands.Uncordon:
    return commands.Uncordon(validation.required_name("node_id", request.node_id), _card(request))


def _uncordon_response(
    request: fleet_pb2.UncordonRequest, outcome: Outcome, state: State
) -> fleet_pb2.NodeChangeResponse:
    moving, _ = views.migration_counts(state, request.node_id)
    notes = notes_after_uncordon(state, request.node_id, request.gpu, outcome.count)
    return fleet_pb2.NodeChangeResponse(index=outcome.index, moving_count=moving, notes=notes)


def drain_response(
    request: fleet_pb2.DrainRequest, outcome: Outcome, state: State
) -> fleet_pb2.NodeChangeResponse:
    moving, staying = views.migration_counts(state, request.node_id)
    return fleet_pb2.NodeChangeResponse(
        index=outcome.index,
        moving_count=moving,
        staying_count=staying,
        reservation_id=outcome.subject,
        ends_ms=clearing_ms(state, request.node_id),
    )


def _remove_node(request: fleet_pb2.RemoveNodeRequest) -> commands.RemoveNode:
    return commands.RemoveNode(validation.required_name("node_id", request.node_id), request.force)


def _set_quota_response(
    request: quotas_pb2.SetQuotaRequest, outcome: Outcome, state: State
) -> quotas_pb2.SetQuotaResponse:
    quota = views.quota(state, request.agent_type)
    return quotas_pb2.SetQuotaResponse(
        quota=quotas.usage_to_proto(quota) if quota else None, index=outcome.index
    )


def _apply_quotas_response(
    _request: quotas_pb2.ApplyQuotasRequest, outcome: Outcome, _state: State
) -> quotas_pb2.ApplyQuotasResponse:
    return quotas_pb2.ApplyQuotasResponse(changed=outcome.count, index=outcome.index)


def _delete_quota(request: quotas_pb2.DeleteQuotaRequest) -> commands.DeleteQuota:
    return commands.DeleteQuota(validation.required_name("agent_type", request.agent_type))


def _delegate_response(
    _request: quotas_pb2.DelegateBudgetRequest, outcome: Outcome, _state: State
) -> quotas_pb2.DelegateBudgetResponse:
    return quotas_pb2.DelegateBudgetResponse(delegation_id=outcome.subject, index=outcome.index)


def _return_budget(request: quotas_pb2.ReturnBudgetRequest) -> commands.ReturnBudget:
    return commands.ReturnBudget(
        validation.int_in_range("delegation_id", request.delegation_id, 1, 1 << 62)
    )


def _set_queue_response(
    _request: queue_pb2.SetQueueRequest, outcome: Outcome, state: State
) -> queue_pb2.SetQueueResponse:
    settings = responses.queue_settings_to_proto(state.queue.settings)
    return queue_pb2.SetQueueResponse(settings=settings, index=outcome.index)


# Not annotated, so that mypy checks each row's functions against its own request type.
_ROWS: Final = (
    WriteRpc(allocator_pb2.TerminateRequest, requests.parse_terminate, terminate_response),
    WriteRpc(allocator_pb2.RebindRequest, node_assignments.parse_rebind),
    WriteRpc(
        allocator_pb2.ReplaceVictimsRequest,
        node_assignments.parse_replace_victims,
        node_assignments.replace_victims_response,
    ),
    WriteRpc(queue_pb2.PrioritizeRequest, requests.parse_prioritize),
    WriteRpc(allocator_pb2.CancelRequest, requests.parse_cancel, _cancel_response),
    WriteRpc(reservations_pb2.CancelReservationRequest, reservations.parse_cancel),
    WriteRpc(
        reservations_pb2.TriggerRequest, reservations.parse_trigger, reservations.trigger_response
    ),
    WriteRpc(analytics_pb2.ReportUseRequest, costs.parse_report_use),
    WriteRpc(pools_pb2.SetPoolRequest, pools.parse_set_pool, pools.set_pool_response),
    WriteRpc(pools_pb2.DeletePoolRequest, pools.parse_delete_pool),
    WriteRpc(pools_pb2.MoveNodesRequest, pools.parse_move_nodes, pools.move_nodes_response),
    WriteRpc(pools_pb2.ScalePoolRequest, pools.parse_scale_pool, pools.scale_pool_response),
    WriteRpc(pools_pb2.AbandonOrderRequest, pools.parse_abandon_order),
    WriteRpc(pools_pb2.ConfirmRemovalRequest, pools.parse_confirm_removal),
    WriteRpc(fleet_pb2.CordonRequest, _cordon),
    WriteRpc(fleet_pb2.UncordonRequest, _uncordon, _uncordon_response),
    WriteRpc(fleet_pb2.DrainRequest, requests.parse_drain, drain_response),
    WriteRpc(fleet_pb2.RemoveNodeRequest, _remove_node),
    WriteRpc(quotas_pb2.SetQuotaRequest, requests.parse_set_quota, _set_quota_response),
    WriteRpc(quotas_pb2.ApplyQuotasRequest, quotas.parse_apply_quotas, _apply_quotas_response),
    WriteRpc(quotas_pb2.DeleteQuotaRequest, _delete_quota),
    WriteRpc(quotas_pb2.DelegateBudgetRequest, quotas.parse_delegate_budget, _delegate_response),
    WriteRpc(quotas_pb2.AdjustSpendingRequest, quotas.parse_adjust_spending),
    WriteRpc(quotas_pb2.ReturnBudgetRequest, _return_budget),
    WriteRpc(queue_pb2.SetQueueRequest, requests.parse_set_queue, _set_queue_response),
    WriteRpc(throttle_pb2.SetLimitRequest, throttle_requests.parse_set_limit, set_limit_response),
    WriteRpc(throttle_pb2.DeleteLimitRequest, throttle_requests.parse_delete_limit),
    WriteRpc(access_pb2.BindRequest, access.parse_bind, access.change_response),
    WriteRpc(access_pb2.UnbindRequest, access.parse_unbind, access.unbind_response),
    WriteRpc(access_pb2.SetRoleRequest, access.parse_set_role, access.change_response),
    WriteRpc(access_pb2.DeleteRoleRequest, access.parse_delete_role, access.change_response),
    WriteRpc(
        access_pb2.SetDefaultRoleRequest, access.parse_set_default_role, access.change_response
    ),
    WriteRpc(access_pb2.IssueTokenRequest, access.parse_issue_token, access.issue_token_response),
    WriteRpc(access_pb2.RevokeTokenRequest, access.parse_revoke_token, access.change_response),
    WriteRpc(
        access_pb2.RevokeCertificateRequest, access.parse_revoke_certificate, access.change_response
    ),
    WriteRpc(access_pb2.SetPrincipalLimitsRequest, access.parse_set_limits, access.change_response),
)
WRITE_RPCS: Final[Mapping[type[Message], WriteRpc[Any]]] = {row.request_type: row for row in _ROWS}
