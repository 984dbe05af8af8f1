"""The step that sends each write RPC of the protos, or the reason why it needs none."""

from typing import TYPE_CHECKING

from raftalloc.api.v1 import options_pb2
from raftalloc.server.rpc import SERVICES
from tools.money.steps import calls, fleet, periods, prices, quotas, reservations, work

if TYPE_CHECKING:
    from collections import Counter
    from collections.abc import Awaitable, Callable, Iterator

    from tools.money.scenario import Scenario

type Step = Callable[[Scenario], Awaitable[None]]

STEPS: dict[str, tuple[Step, int]] = {
    "Admin/Snapshot": (periods.snapshot_and_restart, 3),
    "Allocator/Allocate": (work.allocate, 16),
    "Allocator/AllocateBatch": (work.allocate_batch, 2),
    "Allocator/AllocateStream": (work.allocate_stream, 2),
    "Allocator/Apply": (work.apply, 3),
    "Allocator/Cancel": (work.cancel, 2),
    "Allocator/Migrate": (work.migrate, 3),
    "Allocator/Rebind": (work.rebind, 2),
    "Allocator/Release": (work.release, 5),
    "Allocator/Renew": (work.extend, 4),
    "Allocator/ReplaceVictims": (work.replace_victims, 2),
    "Allocator/Resize": (work.resize, 7),
    "Allocator/Terminate": (work.terminate, 2),
    "Analytics/EditPrices": (prices.edit, 20),
    "Analytics/SetPrices": (prices.edit, 4),
    "Fleet/Cordon": (fleet.cordon, 1),
    "Fleet/Drain": (fleet.drain, 5),
    "Fleet/Heartbeat": (fleet.lose_and_recover, 2),
    "Fleet/RegisterNode": (fleet.relabel, 4),
    "Fleet/RemoveNode": (fleet.remove, 2),
    "Fleet/Uncordon": (fleet.uncordon, 3),
    "Pools/DeletePool": (fleet.delete_pool, 1),
    "Pools/MoveNodes": (fleet.move_node, 2),
    "Pools/SetPool": (fleet.set_pool, 1),
    "Queue/Prioritize": (work.prioritize, 2),
    "Queue/SetQueue": (work.set_preemption, 3),
    "Quotas/AdjustSpending": (quotas.adjust, 2),
    "Quotas/ApplyQuotas": (quotas.add_budget, 6),
    "Quotas/DelegateBudget": (quotas.delegate, 2),
    "Quotas/DeleteQuota": (quotas.delete, 2),
    "Quotas/EditQuota": (quotas.edit_budget, 3),
    "Quotas/ReturnBudget": (quotas.return_delegation, 2),
    "Quotas/SetQuota": (quotas.create_or_move, 4),
    "Reservations/Cancel": (reservations.cancel, 3),
    "Reservations/Reserve": (reservations.reserve_or_change, 16),
    "Reservations/Trigger": (reservations.trigger, 2),
    "Throttle/Acquire": (calls.acquire_without_hold, 2),
    "Throttle/DeleteLimit": (calls.delete_limit_during_call, 1),
    "Throttle/Draw": (calls.draw, 4),
    "Throttle/EditLimit": (calls.edit_limit_during_call, 1),
    "Throttle/SetLimit": (calls.set_limit, 1),
    "Throttle/Settle": (calls.acquire_and_settle, 10),
}
"""Each step with its weight."""

_RETRIES = "Sessions only make retries safe, and hold no resources."
_ACCESS = "It decides who may send a command, and not what the command costs."
_MEMBERS = "It changes only the Raft members or their leader. A restart sends the same `TakeLead`."
_ORDERS = "It concerns a node without work, which joins through `RegisterNode`."
WITHOUT_EFFECT = {
    "Access/Bind": _ACCESS,
    "Access/DeleteRole": _ACCESS,
    "Access/IssueToken": _ACCESS,
    "Access/RevokeCertificate": _ACCESS,
    "Access/RevokeToken": _ACCESS,
    "Access/SetDefaultRole": _ACCESS,
    "Access/SetPrincipalLimits": _ACCESS,
    "Access/SetRole": _ACCESS,
    "Access/Unbind": _ACCESS,
    "Admin/AddReplica": _MEMBERS,
    "Admin/ConfirmTime": "It only resumes the retention of events, which bills do not read.",
    "Admin/RecordBackup": "It only records the time of a backup.",
    "Admin/RemoveReplica": _MEMBERS,
    "Admin/ReplaceReplica": _MEMBERS,
    "Admin/ResumeScheduling": "It only fires overdue timers, as the end of an outage does.",
    "Admin/TransferLeadership": _MEMBERS,
    "Allocator/CloseSession": _RETRIES,
    "Allocator/OpenSession": _RETRIES,
    "Allocator/RenewWait": "It only keeps a request in the queue, which costs nothing.",
    "Analytics/ReportUse": "Bills and budgets count what is granted, and not what is measured.",
    "Pools/AbandonOrder": _ORDERS,
    "Pools/ConfirmRemoval": _ORDERS,
    "Pools/ScalePool": _ORDERS,
    "Throttle/ResumeProvider": "It only lets calls be admitted again.",
}

_READS = (options_pb2.MethodPolicy.AUDIT_READ, options_pb2.MethodPolicy.AUDIT_DISCLOSURE)


def list_writes() -> list[str]:
    return sorted(
        f"{service.name}/{method.name}"
        for service in SERVICES.values()
        for method in service.methods
        if method.GetOptions().Extensions[options_pb2.policy].audit not in _READS
    )


def list_steps() -> Iterator[tuple[Step, int]]:
    """Yield the step of each write RPC that can affect money. Raises `KeyError` for an unknown RPC."""
    return (STEPS[name] for name in list_writes() if name not in WITHOUT_EFFECT)


def find_unsent(counts: Counter[str]) -> list[str]:
    """Return the write RPCs that can affect money, and that the cluster never accepted."""
    return [name for name in list_writes() if name not in WITHOUT_EFFECT and not counts[name]]
