"""Print the leader's CPU seconds per grant while limiters wait. This also runs on the last release.

Arguments: the dimension, and the numbers of teams, waiters and grants. Only decisions, their encoding and
wake-ups are measured, on a virtual clock.
"""

import sys
import time
from collections import deque

from raftalloc.core import machine
from raftalloc.core.codec.entries import encode_events
from raftalloc.core.model.commands import MEDIUM, Command, CommandEnvelope, Entry, SwitchRules
from raftalloc.core.model.throttling import throttle
from raftalloc.core.state.root import RULES_VERSION, State
from raftalloc.core.throttle.retries import repeat_token_request
from raftalloc.service.leader.turns import Turns

NAME = "llm"
CALL = ((throttle.REQUESTS, 1),)
STEP_MS = 500
"""The length of a call, and the time between two tokens."""


class Queue:
    """Limiters that each make one call after another."""

    def __init__(self, dimension: str, teams: int, waiters: int) -> None:
        self.grants = 0
        self._state = State.genesis()
        self._turns = Turns()
        self._now_ms = 1_800_000_000_000
        self._index = 0
        self._teams = teams
        self._used = [0] * waiters
        self._running = list(range(waiters))
        self._due: deque[int] = deque()
        self._apply(SwitchRules(RULES_VERSION))
        spec = throttle.LimitSpec((throttle.Rate(dimension, 2, 1_000, 2),))
        self._apply(throttle.SetRateLimit(NAME, "", spec))

    def step(self) -> None:
        self._now_ms += STEP_MS
        self._due.extend(self._running)
        self._running.clear()
        self._turns.wake_due(self._state, self._now_ms)
        while self._due:
            self._request(self._due.popleft())
            self._turns.wake_due(self._state, self._now_ms)

    def _request(self, number: int) -> None:
        holder = f"agent{number}"
        caller = throttle.Caller(NAME, holder, f"team{number % self._teams}", MEDIUM)
        used = ((throttle.REQUESTS, self._used[number]),) if self._used[number] else ()
        command = throttle.DrawRate(
            caller, holder, self._index, used, need=CALL, want=CALL, wait=True, sleep=True
        )
        if not repeat_token_request(self._state, command, "local", self._now_ms):
            self._apply(command)
        if self._state.throttle.providers[NAME].holders[holder].granted:
            self.grants += 1
            self._used[number] += 1
            self._running.append(number)
        else:
            self._turns.listen((NAME, holder), lambda _: self._due.append(number), self._now_ms)

    def _apply(self, command: Command) -> None:
        self._index += 1
        entry = Entry(self._now_ms, "r1", (CommandEnvelope(command),))
        events = machine.apply(self._state, entry, self._index).events
        encode_events(events)
        self._turns.on_events(self._state, events, self._now_ms)


def main(dimension: str, teams: int, waiters: int, grants: int) -> None:
    queue = Queue(dimension, teams, waiters)
    queue.step()
    queue.grants = 0
    started = time.process_time()
    while queue.grants < grants:
        queue.step()
    print((time.process_time() - started) / queue.grants)


if __name__ == "__main__":
    main(sys.argv[1], *map(int, sys.argv[2:]))
