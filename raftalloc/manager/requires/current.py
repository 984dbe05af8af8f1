"""Let a function that `requires` decorates read its own allocation."""

from raftalloc.client.handles.allocation import Allocation
from raftalloc.errors import InvalidRequest
from raftalloc.manager.requires.holds import CURRENT_CALL
from raftalloc.manager.sync_handles import SyncAllocation, to_blocking


def current_allocation() -> Allocation | SyncAllocation:
    """Return the allocation of the innermost running function that `requires` decorates.

    It is also available in an iterator, context manager or task that the function returns.

    Example:
        @manager.requires(gpu=1, wait=True)
        def train():
            device = f"cuda:{current_allocation().gpus[0].index}"

    Returns:
        An `Allocation` for an `async def`, and a `SyncAllocation` for a plain function.

    Raises:
        InvalidRequest: No such function is running in this thread or task.
    """
    call = CURRENT_CALL.get()
    allocation = call.allocation() if call else None
    if call is None or allocation is None or allocation._is_released:
        raise InvalidRequest(
            "current_allocation",
            "is called outside a function that `requires` decorates",
            "call it in that function and pass the result on, or use the handle that `acquire` returns",
        )
    return allocation if call.is_async else to_blocking(allocation)
