"""Remember the parts of a reply that would cost the leader too much to read for every call."""

import asyncio
from collections import OrderedDict
from typing import TYPE_CHECKING, Final, NamedTuple

from raftalloc.api.v1.allocator_pb2 import ExplainRequest
from raftalloc.api.v1.types_pb2 import Rejection
from raftalloc.client.handles.variables import supplier_variables
from raftalloc.core.model import rejections
from raftalloc.errors import RaftallocError

if TYPE_CHECKING:
    from raftalloc.api.v1.types_pb2 import Allocation
    from raftalloc.client.client import Client
    from raftalloc.integrations.proxy.accounts import Account

ENTRIES_MAX: Final = 8_192
REPEATS_MAX: Final = 10
"""An explanation costs the leader about five reads, so one in this many adds about half."""
SPARE_INTERVAL_S: Final = 1.0
SPARE_BURST: Final = 10
"""Further explanations, which keep every cause current while there are few reads."""
_LIMIT_CODES: Final = (
    rejections.QUOTA_EXCEEDED,
    rejections.BUDGET_EXCEEDED,
    rejections.RESERVATION_EXHAUSTED,
    rejections.RESERVATION_NOT_OPEN,
    rejections.SCHEDULING_PAUSED,
)


class _Cause(NamedTuple):
    rejection: Rejection
    repeats: int = 0


class Details:
    """Causes of waits and variables of suppliers. Each principal has its own, as views differ."""

    def __init__(self) -> None:
        self._causes: OrderedDict[tuple[str, int], _Cause] = OrderedDict()
        self._suppliers: OrderedDict[tuple[object, ...], dict[str, str]] = OrderedDict()
        self._spare_spent_until = 0.0

    def record_cause(self, account: Account, request_id: int, cause: Rejection) -> None:
        copy = Rejection(code=cause.code, message=cause.message, holders=cause.holders)
        copy.holders.stale = True  # They may have changed by the time of a later reply.
        _store(self._causes, (account.principal, request_id), _Cause(copy))

    async def find_cause(self, account: Account, request_id: int) -> Rejection | None:
        """Return the present cause of a wait or, under many reads, a recent one."""
        key = account.principal, request_id
        last = self._causes.get(key)
        if last and last.repeats < REPEATS_MAX and not self._take_spare():
            _store(self._causes, key, last._replace(repeats=last.repeats + 1))
            return last.rejection
        cause = await _explain(account.client, request_id)
        if cause is None and last:
            cause = last.rejection
        if cause is not None:
            self.record_cause(account, request_id, cause)
        return cause

    async def find_suppliers(self, account: Account, allocation: Allocation) -> dict[str, str]:
        """Return the suppliers' variables. Like `run`, this reads them once for each grant."""
        key = (
            account.principal,
            allocation.id,
            allocation.granted_ms,
            *sorted(allocation.suppliers.items()),
        )
        variables = self._suppliers.get(key)
        if variables is None:
            variables = await supplier_variables(account.client, allocation)
        _store(self._suppliers, key, variables)
        return variables

    def _take_spare(self) -> bool:
        now = asyncio.get_running_loop().time()
        spent_until = max(self._spare_spent_until, now) + SPARE_INTERVAL_S
        if spent_until > now + SPARE_BURST * SPARE_INTERVAL_S:
            return False
        self._spare_spent_until = spent_until
        return True


async def _explain(client: Client, request_id: int) -> Rejection | None:
    """Return the cause, with the code that a refusal would have, or None if there is no answer."""
    question = ExplainRequest(request_id=request_id, without_estimate=True, without_changes=True)
    try:
        answer = await client.allocator.explain(question)
    except RaftallocError:  # The caller can use the rest of the reply without it.
        return None
    if answer.HasField("decision") or not answer.blockers:  # The wait is over, or nearly so.
        return None
    limits = (each.code for each in answer.blockers if each.code in _LIMIT_CODES)
    return Rejection(
        code=next(limits, rejections.NO_CAPACITY),
        message="; ".join(blocker.message for blocker in answer.blockers),
        holders=answer.holders,
    )


def _store[Key, Value](entries: OrderedDict[Key, Value], key: Key, value: Value) -> None:
    entries[key] = value
    entries.move_to_end(key)
    if len(entries) > ENTRIES_MAX:
        entries.popitem(last=False)
