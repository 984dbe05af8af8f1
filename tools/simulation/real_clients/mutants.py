"""Bugs that are planted in the client, to show that the oracles find them."""

import ast
import inspect
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from types import CodeType
from typing import TYPE_CHECKING, Any
from unittest import mock

from raftalloc.client.handles import keepalive, late_grants
from raftalloc.client.handles.acquire import Acquirer
from raftalloc.client.handles.allocation import Allocation
from raftalloc.client.handles.keepalive import KeepAlive
from raftalloc.client.handles.keys.earlier_request import EarlierRequest
from raftalloc.client.handles.known_end import KnownEnd
from raftalloc.client.handles.reactions import LossGuard
from raftalloc.client.handles.rollback import Rollbacks
from raftalloc.client.handles.session import Session
from raftalloc.client.handles.tracking import AllocationTracker
from raftalloc.client.rpc import surge
from raftalloc.core.model.rules import RULES

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from contextlib import AbstractContextManager


@dataclass(frozen=True)
class Mutant:
    oracle: str
    """The property that must find it."""
    seed: int
    """A seed that does."""
    plant: Callable[[], AbstractContextManager[Any]]


def edit(function: Any, old: str, new: str) -> Callable[[], AbstractContextManager[None]]:
    """Return a patch that replaces one piece of a function's source."""

    @contextmanager
    def plant() -> Iterator[None]:
        target = inspect.unwrap(function)
        original = target.__code__
        source = inspect.getsource(original)
        assert source.count(old) == 1, f"{original.co_qualname} no longer has: {old}"
        module = Path(original.co_filename).read_text().replace(source, source.replace(old, new))
        code = compile(ast.parse(module), original.co_filename, "exec")
        target.__code__ = next(_find_code(code, original.co_qualname))
        try:
            yield
        finally:
            target.__code__ = original

    return plant


def _find_code(code: CodeType, name: str) -> Iterator[CodeType]:
    if code.co_qualname == name:
        yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _find_code(constant, name)


def _keep_replacements_until_deadline() -> AbstractContextManager[Any]:
    version = max(RULES)
    return mock.patch.dict(
        RULES, {version: replace(RULES[version], replacement_follows_lease=False)}
    )


MUTANTS = {
    "own-retry-key": Mutant(
        "retry", 4, edit(Session._decide_with_key, "earlier.id)", "call.caller_id)")
    ),
    "retry-watches-one-member": Mutant(
        "retry",
        4,
        edit(EarlierRequest._wait_for_members, "in self._member_ids:", "in self._member_ids[:1]:"),
    ),
    "late-reply-not-renewed": Mutant(
        "stale-entry",
        19,
        edit(late_grants._may_be_late, " or loop_time() - decision.leased_at > half_lease_s", ""),
    ),
    "release-leaves-replacement": Mutant(
        "slow-cleanup",
        10,
        edit(
            AllocationTracker.release,
            "await release_replacements(self._client, replacement_id)",
            "pass",
        ),
    ),
    "renewal-counts-from-reply": Mutant(
        "unwarned",
        63,
        edit(KeepAlive._run, "expires_at = sent_at + ttl_s", "expires_at = loop.time() + ttl_s"),
    ),
    "cancelled-waiter-stays": Mutant(
        "slow-cleanup",
        12,
        edit(
            Rollbacks._undo_request,
            "await withdraw(self._client, queued.request_id, request.agent_id)",
            "0",
        ),
    ),
    "lease-never-released": Mutant(
        "slow-cleanup",
        1,
        edit(
            AllocationTracker.release,
            "= await self._release(self.message)",
            "= 0 if self.message.lease_ttl_ms else await self._release(self.message)",
        ),
    ),
    "waiter-never-renews": Mutant(
        "needless-expiry", 3, edit(Acquirer._renewing, "if queued.expires_ms:", "if False:")
    ),
    "listing-renews-at-once": Mutant(
        "overstay", 3, edit(Allocation._resume, "renews_from = renews_from", "renews_from = 0")
    ),
    "replacement-outlasts-dead-holder": Mutant("overstay", 41, _keep_replacements_until_deadline),
    "surge-ignores-lease": Mutant(
        "slow-renewal", 15, lambda: mock.patch.object(surge, "LEASE_SHARE", 100)
    ),
    "known-end-ignored": Mutant(
        "unwarned", 2, edit(KnownEnd.watch, "if end_ms and math", "if False and math")
    ),
    "known-end-without-asking": Mutant(
        "false-warning",
        56,
        edit(
            KnownEnd._keep_asking,
            "await self._ask()",
            "self._set_unconfirmed(True); await asyncio.sleep(3600)",
        ),
    ),
    "duplicate-adopts-grant": Mutant(
        "foreign-write", 0, edit(Session._decide_with_key, "is_exclusive=True", "")
    ),
    "loss-not-reported": Mutant(
        "uninformed", 4, edit(Allocation._on_loss, "handle._loss or error", "None")
    ),
    "timeout-counts-as-loss": Mutant(
        "false-loss",
        25,
        edit(keepalive.is_transient, " or isinstance(error, Unavailable | OutcomeUnknown)", ""),
    ),
    "dead-caller-counts-as-alive": Mutant(
        "retry",
        1,
        edit(
            EarlierRequest._wait_for_end,
            "await read(partial(observer.has_been_renewed, member))",
            "True",
        ),
    ),
    "retry-polls-rarely": Mutant(
        "slow-retry",
        88,
        edit(EarlierRequest._wait_for_end, "min(poll_interval_s, POLL_INTERVAL_S_MAX)", "5"),
    ),
    "loss-cancels-nothing": Mutant(
        "reaction", 2, edit(LossGuard.check, "self._task.cancel()", "pass")
    ),
    "gang-outlasts-a-member": Mutant(
        "reaction", 6, edit(Allocation._loss_of_block, " or self._is_gang", "")
    ),
}
