"""Sign users in, and keep each credential's client and cache apart from all others."""

import asyncio
import hmac
import os
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Final, Protocol

from raftalloc.base.shared_tasks import wait_for_shared
from raftalloc.errors import Unauthenticated
from raftalloc.web.cache import QueryCache

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

    from raftalloc.client.client import Client

SESSIONS_MAX: Final = 256
SESSIONS_PER_ACCOUNT_MAX: Final = 16
SESSION_SECONDS: Final = 12 * 3600.0


class Connect(Protocol):
    """Creates a client for a bearer token, or with the command's own credentials for None."""

    def __call__(self, token: str | None, *, stale: bool) -> Client: ...


class Account:
    """The clients and cached results of one credential."""

    def __init__(self, connect: Connect, token: str | None, cache: QueryCache) -> None:
        self.token = token
        self.client = connect(token, stale=False)
        self.stale_client = connect(token, stale=True)
        self.cache = cache

    async def close(self) -> None:
        """Cancel the queries and close the connections."""
        await self.cache.close()
        await self.client.close()
        await self.stale_client.close()


class Sessions:
    """The signed-in browsers. Sessions with the same credential share an `Account`."""

    def __init__(self, connect: Connect) -> None:
        self._connect = connect
        self._sessions: dict[str, tuple[Account, float]] = {}
        self._refusals: dict[str, str] = {}
        """The cluster's reason for each recently ended session, for its other requests and tabs."""
        self._closing: set[asyncio.Task[None]] = set()
        self._secret = ""
        self._announce: Callable[[str], None] = lambda _: None

    def offer_secrets(self, announce: Callable[[str], None]) -> None:
        """Announce a one-time secret for the command's own credentials, and another once it is used."""
        self._announce = announce
        self._secret = _generate_secret()
        announce(self._secret)

    async def sign_in_with_secret(self, secret: str) -> str:
        """Return a new session's ID. Raises `Unauthenticated`."""
        if not (self._secret and secret.isascii() and hmac.compare_digest(secret, self._secret)):
            raise Unauthenticated("this link has been used; open the latest one in the terminal")
        self.offer_secrets(self._announce)
        return await self._open(None)

    async def sign_in_with_token(self, token: str) -> str:
        """Return a new session's ID if the cluster accepts the token. Raises `Unauthenticated`."""
        # An empty token would fall back to the command's own certificate.
        if not token.strip():
            raise Unauthenticated("a token is required")
        async with self._connect(token, stale=False) as client:
            await client.access.who_am_i()
        return await self._open(token)

    async def find(self, session_id: str) -> Account:
        """Return a session's account. Raises `Unauthenticated`."""
        account, expires = self._sessions.get(session_id, (None, 0.0))
        if account is None or expires <= asyncio.get_running_loop().time():
            await self.sign_out(session_id)
            raise self._ended_error(session_id)
        return account

    async def sign_out(self, session_id: str) -> None:
        """End a session, and close its account unless another session uses it."""
        account, _ = self._sessions.pop(session_id, (None, 0.0))
        if account is not None and not self._ids_with_token(account.token):
            await account.close()

    @asynccontextmanager
    async def use(self, session_id: str) -> AsyncIterator[Account]:
        """Yield a session's account, and end all its sessions if the cluster refuses it.

        Raises `Unauthenticated`, also if the account is closed while the block waits for a query.
        """
        account = await self.find(session_id)
        try:
            yield account
        except Unauthenticated as error:
            await self._end_refused(account, str(error))
            raise
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is None or task.cancelling() or session_id in self._sessions:
                raise
            raise self._ended_error(session_id) from None

    async def close(self) -> None:
        """End all sessions."""
        for session_id in list(self._sessions):
            await self.sign_out(session_id)
        await asyncio.gather(*self._closing)

    async def _end_refused(self, account: Account, reason: str) -> None:
        ended = [key for key, (each, _) in self._sessions.items() if each is account]
        for session_id in ended:
            del self._sessions[session_id]
            self._refusals[session_id] = reason
        self._refusals = dict(list(self._refusals.items())[-SESSIONS_MAX:])
        if ended:
            # A page drops its other requests at the first refusal, which must not interrupt this.
            closing = asyncio.create_task(account.close())
            self._closing.add(closing)
            closing.add_done_callback(self._closing.discard)
            await wait_for_shared(closing)

    def _ended_error(self, session_id: str) -> Unauthenticated:
        reason = self._refusals.get(session_id, "the session has ended; sign in again")
        return Unauthenticated(reason)

    async def _open(self, token: str | None) -> str:
        siblings = self._ids_with_token(token)
        if siblings:
            account, _ = self._sessions[siblings[0]]
        else:
            account = Account(self._connect, token, QueryCache(self._count_active_users))
        session_id = _generate_secret()
        self._sessions[session_id] = account, asyncio.get_running_loop().time() + SESSION_SECONDS
        # The limit per account keeps one user from signing out all the others.
        if len(siblings) >= SESSIONS_PER_ACCOUNT_MAX:
            await self.sign_out(siblings[0])
        elif len(self._sessions) > SESSIONS_MAX:
            await self.sign_out(next(iter(self._sessions)))
        return session_id

    def _count_active_users(self) -> int:
        accounts = {account for account, _ in self._sessions.values()}
        return sum(account.cache.is_in_use() for account in accounts)

    def _ids_with_token(self, token: str | None) -> list[str]:
        return [key for key, (account, _) in self._sessions.items() if account.token == token]


def _generate_secret() -> str:
    return os.urandom(24).hex()
