"""Keep a cluster client for each token, and notice when the token is revoked.

Every token request carries the caller's token, so the cluster enforces its bindings and the proxy needs no
rights of its own. The periodic check covers free calls and running streams.
"""

import asyncio
import copy
import math
from typing import TYPE_CHECKING, Final

from raftalloc.client.model.names import check_name
from raftalloc.client.model.requests import Priority
from raftalloc.client.throttle.credit import OutagePolicy
from raftalloc.client.throttle.registry import Identity, LimiterRegistry
from raftalloc.core.model.cluster.access import ALLOCATE, CALL, VIEW, implies
from raftalloc.core.model.quotas.quota_spec import NO_WORKFLOW
from raftalloc.errors import Forbidden, InvalidRequest, RaftallocError, Unauthenticated
from raftalloc.integrations.proxy.balance import read_balance
from raftalloc.integrations.proxy.errors import overloaded
from raftalloc.integrations.proxy.headers import AGENT, PRIORITY, QUOTA, WORKFLOW
from raftalloc.integrations.proxy.models.allowed import ModelLists
from raftalloc.runtime.system import SystemClock
from raftalloc.tracing.switch import leave_trace
from raftalloc.values.keywords import parse_enum
from raftalloc.values.times import to_datetime

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from raftalloc import RateLimiter
    from raftalloc.api.v1.access_pb2 import WhoAmIResponse
    from raftalloc.client.client import Client
    from raftalloc.integrations.llm.payload import JsonObject
    from raftalloc.integrations.proxy.calls import OpenCall

ACCOUNTS_MAX: Final = 1_024
CHECK_SECONDS: Final = 2.0
OUTAGE_SECONDS: Final = 60.0
"""How long a token stays accepted while the cluster is unreachable, for the fallback rates."""
IDLE_SECONDS: Final = 300.0
STALL_SECONDS: Final = 1.0
"""How long the calls of a trusted token wait for its check."""
_clock: Final = SystemClock()


class Account:
    """The limiters and open calls of one token."""

    def __init__(self, client: Client, timeout: float, outage: OutagePolicy | None = None) -> None:
        self.principal = ""
        self.token_id = 0
        self.only_quota = ""
        """The quota to which the token is bound, if there is exactly one."""
        self.can_view = self.can_allocate = False
        self._model_lists = ModelLists(client)
        self.calls: set[OpenCall] = set()
        self._now = asyncio.get_running_loop().time
        self.used_at = self._now()
        self.client = client
        self._limiters = LimiterRegistry(
            client.throttle, outage_timeout=timeout, outage_policy=outage
        )
        self._outage = outage
        self._expires_ms = 0
        self._ceilings: dict[str, int] = {}  # by quota, which is empty for an unscoped binding
        self._verified_at = -math.inf
        self._error: RaftallocError | None = None
        self._checking_since = -math.inf
        self._check: asyncio.Task[None] | None = None

    @property
    def is_verified(self) -> bool:
        """Whether the cluster has accepted the token, and has not denied it since."""
        return self._verified_at > -math.inf

    async def verify(self) -> None:
        """Raise unless the token may make calls, as of a recent check."""
        self.used_at = now = self._now()
        if now - self._verified_at > 2 * CHECK_SECONDS and self._error is None:
            check = self._start_check()
            if self._is_trusted(now):  # An outage must not stall the call for the whole timeout.
                await asyncio.wait(
                    [check], timeout=max(0, self._checking_since + STALL_SECONDS - now)
                )
            else:
                await asyncio.shield(check)
        if self._error is not None and not self._is_trusted(now):
            raise copy.copy(self._error)  # A stored traceback would keep the request alive.
        if self._outage and 0 < self._expires_ms <= _clock.wall_ms():
            raise Unauthenticated("the token has expired; ask an administrator for a new one")

    def _is_trusted(self, now: float) -> bool:
        """Check whether the last verification is recent enough to stand in for one that fails."""
        # An idle token is not checked, so the outage may have begun long after its verification.
        seconds = IDLE_SECONDS + self._outage.seconds if self._outage else OUTAGE_SECONDS
        return now - self._verified_at <= seconds

    @property
    def is_needed(self) -> bool:
        """Whether it has calls, was used recently, or has bills that the cluster may yet take."""
        if self.calls:
            return True
        is_recent = self.used_at > self._now() - IDLE_SECONDS
        return self.is_verified and (is_recent or self._limiters.has_unreported_bills)

    async def balance(self, headers: Mapping[str, str]) -> JsonObject:
        """Describe the budgets that cover the caller. Raises `RaftallocError`."""
        quota = (
            check_name(headers.get(QUOTA, ""), field=QUOTA, optional=True) or self._bound_quota()
        )
        if not quota:
            raise InvalidRequest(
                QUOTA, "is required, because the token has no scope", "name a quota"
            )
        await self._limiters.flush()
        workflow = check_name(headers.get(WORKFLOW) or NO_WORKFLOW, field=WORKFLOW)
        expires_at = to_datetime(self._expires_ms)
        return {
            "principal": self.principal,
            "quota": quota,
            "token_expires_at": expires_at and expires_at.isoformat(),
            **await read_balance(self.client, quota, workflow),
        }

    async def allowed_models(self, headers: Mapping[str, str]) -> Callable[[str], bool] | None:
        """Return a test for the models that the caller may call, or None for all. Raises `RaftallocError`."""
        agent, quota = [
            check_name(headers.get(each, ""), field=each, optional=True) for each in (AGENT, QUOTA)
        ]
        quotas = [quota] if quota else list(filter(None, self._ceilings))
        return await self._model_lists.read(
            quotas, agent or self.principal, is_outage=self._error is not None
        )

    def refresh(self) -> None:
        """Check the token in the background, if it is in use or its last check failed."""
        if self.calls:
            self.used_at = self._now()
        if self.used_at > self._verified_at or self._error:
            self._start_check()

    def limiter(self, name: str, headers: Mapping[str, str]) -> RateLimiter:
        """Return the limiter that a request's headers select. Raises `InvalidRequest`."""
        agent, workflow, quota = [
            check_name(headers[each], field=each, optional=True) if each in headers else ""
            for each in (AGENT, WORKFLOW, QUOTA)
        ]
        quota = quota or self._bound_quota()
        if text := headers.get(PRIORITY):
            priority = parse_enum(Priority, text, field=PRIORITY)
        else:
            priority = self.default_priority(quota)
        identity = Identity(name, agent or self.principal, quota, priority, workflow)
        return self._limiters.limiter(identity)

    def default_priority(self, quota: str) -> Priority:
        """Return MEDIUM, unless the token's binding allows only less."""
        ceiling = self._ceilings.get(quota) or min(self._ceilings.values())
        return Priority.MEDIUM if ceiling >= Priority.MEDIUM else Priority.LOW

    async def close(self) -> None:
        """Report the remaining usage, and disconnect."""
        if self._check is not None and self._check.cancel():
            await asyncio.wait([self._check])
        await self._model_lists.close()
        await self._limiters.flush()
        await self._limiters.close()
        await self.client.close()

    def _bound_quota(self) -> str:
        quotas = sorted(filter(None, self._ceilings))
        if len(quotas) > 1:
            problem = f"is required, because principal {self.principal} is bound to several quotas"
            raise InvalidRequest(QUOTA, problem, f"use one of: {', '.join(quotas)}")
        return quotas[0] if quotas else ""

    def _start_check(self) -> asyncio.Task[None]:
        if self._check is None or self._check.done():
            self._checking_since = self._now()
            self._check = asyncio.create_task(self._run_check())
        return self._check

    async def _run_check(self) -> None:
        leave_trace()  # The check outlives the call that started it.
        try:
            self._accept(await self.client.access.who_am_i())
        except RaftallocError as error:
            self._error = error
            if isinstance(error, Unauthenticated | Forbidden):
                self._verified_at = -math.inf
                for call in self.calls:
                    call.interrupt(error)

    def _accept(self, identity: WhoAmIResponse) -> None:
        ceilings: dict[str, int] = {}
        for grant in identity.grants:
            if implies(grant.permissions, CALL):
                quota = grant.binding.quota
                ceilings[quota] = max(grant.binding.max_priority, ceilings.get(quota, 0))
        if not ceilings:
            raise Forbidden(
                f"principal {identity.principal} does not have the permission {CALL}; an "
                f"administrator can run `raftalloc auth bind {identity.principal} --role caller "
                "--scope QUOTA`"
            )
        self.principal, self.token_id = identity.principal, identity.token_id
        quotas = list(filter(None, ceilings))
        self.only_quota = quotas[0] if len(quotas) == 1 else ""
        self.can_view = any(VIEW in grant.permissions for grant in identity.grants)
        self.can_allocate = any(ALLOCATE in grant.permissions for grant in identity.grants)
        self._ceilings = ceilings
        self._expires_ms = identity.token_expires_ms
        self._verified_at = self._now()
        self._error = None
        self._model_lists.prefetch(quotas, self.principal)


class Accounts:
    """The accounts of the tokens that were used recently."""

    def __init__(self, connect: Callable[[str], Client], timeout: float, outage: float = 0) -> None:
        self._outage = OutagePolicy(outage) if outage else None
        self._connect = connect
        self._timeout = timeout
        self._accounts: dict[str, Account] = {}
        self._closing: set[asyncio.Task[None]] = set()
        self._loop = asyncio.get_running_loop()
        self._timer = self._loop.call_later(CHECK_SECONDS, self._sweep)

    def find(self, token: str) -> Account:
        """Return a token's account, which has yet to be verified. Raises `ProxyError`."""
        account = self._accounts.get(token)
        if account is None:
            if len(self._accounts) >= ACCOUNTS_MAX:
                self._evict()
            account = self._accounts[token] = Account(
                self._connect(token), self._timeout, self._outage
            )
        return account

    async def close(self) -> None:
        self._timer.cancel()
        for token in list(self._accounts):
            self._remove(token)
        await asyncio.gather(*self._closing)

    def _evict(self) -> None:
        idle = [
            (account.is_verified, account.used_at, token)
            for token, account in self._accounts.items()
            if not account.calls
        ]
        if not idle:
            raise overloaded(f"the proxy is at its limit of {ACCOUNTS_MAX:,} tokens in use")
        self._remove(min(idle)[-1])

    def _sweep(self) -> None:
        self._timer = self._loop.call_later(CHECK_SECONDS, self._sweep)
        for token, account in list(self._accounts.items()):
            if account.is_needed:
                account.refresh()
            else:
                self._remove(token)

    def _remove(self, token: str) -> None:
        task = asyncio.create_task(self._accounts.pop(token).close())
        self._closing.add(task)
        task.add_done_callback(self._closing.discard)
