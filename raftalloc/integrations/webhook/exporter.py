"""Follow the event log, and post its alerts at least once.

A message is saved with the new cursor before it is posted, and removed afterwards. After a failure
or a kill, the same bytes are therefore posted again, under the same `Idempotency-Key`.
"""

import asyncio
import hashlib
from copy import deepcopy
from typing import TYPE_CHECKING, Final

from raftalloc.client.rpc.timers import loop_time
from raftalloc.integrations.export.log import LogDiverged, LogReader
from raftalloc.integrations.export.posting import PostFailed, Receiver
from raftalloc.integrations.export.runner import DestinationUnavailable, Progress
from raftalloc.integrations.webhook.alerts import Alert, events_lost
from raftalloc.integrations.webhook.messages import compose
from raftalloc.integrations.webhook.selection import EVENT_TYPES, Selector
from raftalloc.integrations.webhook.state import State, StateFile, default_path

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from raftalloc.api.v1 import access_pb2
    from raftalloc.client.client import Client
    from raftalloc.runtime.ports import Clock

type Tokens = Sequence[access_pb2.Token]

TOKEN_CHECK_S: Final = 600.0
"""The time between listings of the tokens, which cost the leader much more than a step."""
POST_TIMEOUT_S: Final = 30.0
POST_GAP_S: Final = 1.0
"""Slack accepts one message a second."""
STEP_ALERTS_MAX: Final = 10_000
"""A step stops reading at this many alerts, which limits the size of the state file."""


class WebhookExporter:
    """Posts to `url`, and keeps its state in `state_path` or else in the user's state directory."""

    def __init__(self, client: Client, url: str, state_path: Path | None, clock: Clock) -> None:
        self._client = client
        self._log = LogReader(client, EVENT_TYPES)
        self._url = url.strip()
        remedy = "use a URL that has its secret in the path or the query"
        self._receiver = Receiver(self._url, POST_TIMEOUT_S, field="url", credentials_remedy=remedy)
        self._state_path = state_path
        self._clock = clock
        self._file: StateFile | None = None
        self._next_post_at = 0.0
        self._next_listing_at = 0.0

    async def close(self) -> None:
        if self._file is not None:
            self._file.close()

    async def step(self) -> Progress:
        cluster_id = (await self._client.admin.status()).cluster_id
        if self._file is None:
            self._file = StateFile(self._state_path or default_path(cluster_id, self._url))
        saved = self._file.load(cluster_id)
        if saved is not None:
            await self._deliver(self._file, saved)
        head, tokens = await self._read_head()
        alerts: list[Alert] = []
        if saved is None:
            state = await self._start(cluster_id)
        else:
            state, alerts = await self._advance(deepcopy(saved), head, tokens)
        state.outbox += compose(cluster_id, alerts)
        if state != saved:
            self._file.save(state)
        if tokens is not None and state.cursor.index >= head:
            self._next_listing_at = loop_time() + TOKEN_CHECK_S
        await self._deliver(self._file, state)
        gaps = tuple(alert.text for alert in alerts if alert.type == "events_lost")
        return Progress(state.cursor.index, state.cursor.index >= head, gaps)

    async def _read_head(self) -> tuple[int, Tokens | None]:
        """Return the log's last index by a linearizable read, and the tokens if their check is due."""
        if loop_time() < self._next_listing_at:
            return (await self._client.access.who_am_i()).index, None
        access = await self._client.access.list_access()
        return access.index, access.tokens

    async def _start(self, cluster_id: str) -> State:
        """Return a state at the present, which reports nothing that has already happened."""
        access = await self._client.access.list_access()
        state = State(cluster_id, await self._log.cursor_at(access.index))
        Selector(self._client, state).select_tokens(access.tokens, self._clock.wall_ms())
        return state

    async def _advance(
        self, state: State, head: int, tokens: Tokens | None
    ) -> tuple[State, list[Alert]]:
        """Return the state after the new events, and their alerts."""
        try:
            await self._log.verify(state.cursor, head)
        except LogDiverged:
            cause = "the cluster was recreated or rolled back"
            gap = events_lost(state.cursor.at_ms, self._clock.wall_ms(), cause)
            return await self._start(state.cluster_id), [gap]
        selector = Selector(self._client, state)
        alerts: list[Alert] = []
        while state.cursor.index < head and len(alerts) < STEP_ALERTS_MAX:
            page = await self._log.read_after(state.cursor, head)
            if page.resumed_at is not None:
                cause = "of a restore" if page.is_restored else "retention removed their events"
                alerts.append(events_lost(state.cursor.at_ms, page.resumed_at.at_ms, cause))
                state.ongoing.clear()  # Their ends may be among the lost events.
            alerts += filter(None, [await selector.select(event) for event in page.events])
            state.cursor = page.cursor
        if tokens is not None and state.cursor.index >= head:
            alerts += selector.select_tokens(tokens, self._clock.wall_ms())
        selector.forget_ended_periods()
        return state, alerts

    async def _deliver(self, file: StateFile, state: State) -> None:
        while state.outbox:
            await asyncio.sleep(max(self._next_post_at - loop_time(), 0))
            await self._post(state.outbox[0].encode())
            del state.outbox[0]
            file.save(state)

    async def _post(self, body: bytes) -> None:
        headers = {"Idempotency-Key": hashlib.sha256(body).hexdigest()}
        try:
            async with asyncio.timeout(POST_TIMEOUT_S):
                await self._receiver.post(body, headers)
        except PostFailed as error:
            raise DestinationUnavailable(str(error)) from None
        except TimeoutError:
            problem = f"the webhook did not answer within {POST_TIMEOUT_S:g} seconds"
            raise DestinationUnavailable(problem) from None
        finally:
            self._next_post_at = loop_time() + POST_GAP_S
