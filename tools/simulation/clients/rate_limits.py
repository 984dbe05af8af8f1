"""Clients that share a rate limit through the production limiter, and crash or lose messages."""

import asyncio
import itertools
import math
from typing import TYPE_CHECKING

from raftalloc.api.v1.throttle_pb2 import DrawRequest, DrawResponse, ThrottleCaller
from raftalloc.client.model.rate_limits import build_set_rate_limit_request
from raftalloc.client.throttle.state import TOKEN_REQUEST_TIMEOUT_S, LimiterState
from raftalloc.client.throttle.waiters import Source, Waiter
from raftalloc.core.model.commands import CommandEnvelope, Origin
from raftalloc.core.throttle.retries import repeat_token_request
from raftalloc.errors import RaftallocError, Unavailable
from raftalloc.server.convert.throttle_requests import parse_draw, parse_set_limit
from raftalloc.server.convert.throttle_responses import draw_response
from raftalloc.server.rpc import Call
from raftalloc.server.status import rejection_to_error
from tools.simulation.clients.allocations import Caller
from tools.simulation.oracles.rate_limits import BURSTS, RATES
from tools.simulation.rng import RandomSource

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.service.steps import Steps
    from tools.simulation.clock import ReplicaTimer
    from tools.simulation.replica import ReplicaProcess
    from tools.simulation.world import World

CALL_SECONDS = 3_600
"""Longer than any run: a limiter keeps its own timeouts."""
NAME = "provider"
CLIENTS = 2
IDLE_SECONDS = 2.0
"""Mean time between batches. Calls come in batches because every token request costs a log entry."""
LOSS_CHANCE = 0.05
DELAY_CHANCE = 0.1
SILENCE_SECONDS = 3.0
"""How long a sleeper takes to notice that its connection has died."""


class RateWorkload:
    """Sets the limit, hands batches of calls to the clients and replaces those that crash."""

    def __init__(self, world: World) -> None:
        self._world, self._rng = world, RandomSource(world.seed, "rates")
        self.fallback_percent = self._rng.choice((0, 0, 40))
        self._new_clients = (RateClient(world, f"limiter_{n}") for n in itertools.count())
        self._clients = list(itertools.islice(self._new_clients, CLIENTS))
        self._has_limit = False

    async def run(self) -> None:
        """Run until cancelled."""
        rng = self._rng
        await self._ensure_limit()
        while True:
            client = rng.choice(self._live_clients())
            timeout = rng.choice((0.0, 0.2, 0.5, 2.0))
            for _ in range(rng.randint(4, 16)):
                client.call(rng.randint(20, 100), timeout)
            await self._world.sleep(rng.expovariate(1 / IDLE_SECONDS))

    async def probe(self) -> None:
        """Return once every limiter has admitted a call without its fallback."""
        await self._ensure_limit()
        clients = self._live_clients()
        for client in clients:
            client.has_faults = False
        await asyncio.gather(*(client.probe() for client in clients))

    def _live_clients(self) -> list[RateClient]:
        self._clients = [
            client if client.is_alive else next(self._new_clients) for client in self._clients
        ]
        return self._clients

    async def _ensure_limit(self) -> None:
        if self._has_limit:
            return
        request = build_set_rate_limit_request(
            NAME,
            requests=f"{RATES['requests']}/s",
            tokens=f"{RATES['tokens']}/s",
            burst=BURSTS,
            each_agent=self._world.seed % 2
            == 1,  # All clients are one agent, so the bound is the same.
            fallback_percent=self.fallback_percent,
            fallback_clients=CLIENTS if self.fallback_percent else 0,
        )
        caller = Caller(self._world, self._rng, "limit", 1.0)
        await caller.submit(parse_set_limit(request), Origin(key=f"{'limit':0>32}"))
        self._has_limit = True


class RateClient:
    """Drives one `LimiterState` in simulated time."""

    crash_chance = 0.15

    def __init__(self, world: World, name: str, caller: ThrottleCaller | None = None) -> None:
        self._world, self._name, self._rng = world, name, RandomSource(world.seed, name)
        self._state = LimiterState(
            caller or ThrottleCaller(name=NAME, agent_id="customer"), name, outage_timeout=math.inf
        )
        self._timer: ReplicaTimer | None = None
        self._outstanding: DrawRequest | None = None
        self.is_alive = self.has_faults = True

    @property
    def _now(self) -> float:
        return self._world.loop.now

    def _crash(self) -> None:
        self.is_alive = False
        self._world.count("limiter-crashed")
        self._world.note(f"{self._name} crashes")

    async def probe(self) -> None:
        while True:
            waiter = self.call(1, None)
            await self._world.sleep(0.02)
            while waiter.result is None:
                await self._world.sleep(0.02)
            if isinstance(waiter.result, Source) and not waiter.result.is_fallback:
                return

    def call(self, estimate: int, timeout: float | None) -> Waiter:
        waiter = Waiter((1, estimate, 0, 0), self._now, timeout, lambda: self._resolved(waiter))
        waiter.result = self._state.admit(waiter.cost, self._now)
        if waiter.result is not None:
            self._resolved(waiter)
            return waiter
        self._state.enqueue(waiter, self._now)
        self._schedule_poll()
        if timeout:
            self._after(timeout, lambda: self._state.time_out(waiter, self._now))
        return waiter

    def _resolved(self, waiter: Waiter) -> None:
        source, estimate = waiter.result, waiter.cost
        if not isinstance(source, Source):
            self._world.count("throttled")
            return
        # The bound assumes that no call costs more than its estimate.
        tokens = self._rng.choice((estimate[1], self._rng.randint(0, estimate[1])))
        self._world.on_admitted(tokens, is_fallback=source.is_fallback)
        self._after(
            self._rng.uniform(0.0, 0.2),
            lambda: self._state.settle(source, estimate, (1, tokens, 0, 0), self._now),
        )

    def _after(self, seconds: float, action: Callable[[], object]) -> ReplicaTimer:
        def run() -> None:
            if not self.is_alive:
                return
            try:
                action()
                self._schedule_poll()
            except Exception as error:  # noqa: BLE001 - the loop would swallow it
                self._world.report_violation("crash", f"{self._name}: {error!r}")

        return self._world.clock.call_later(seconds, run)

    def _schedule_poll(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        delay = self._state.next_poll(self._now) - self._now
        self._timer = self._after(max(delay, 1e-6), self._poll) if delay < math.inf else None

    def _poll(self) -> None:
        request = self._state.poll(self._now)
        if request is None:
            return
        self._outstanding = request
        self._world.count("draw")
        # A stalled client notices its timeout late, and may see a late grant first.
        timeout = TOKEN_REQUEST_TIMEOUT_S * self._rng.choice((1, 2))
        self._after(timeout, lambda: self._receive(request, Unavailable("no reply")))
        self._transmit(lambda: self._deliver(request))

    def _transmit(self, arrive: Callable[[], object]) -> None:
        """Carry a request or a reply. It can outlive its sender."""
        seconds = self._rng.uniform(0.0002, 0.002)
        if self.has_faults and self._rng.happens(LOSS_CHANCE):
            self._world.count("draw-lost")
            return
        if self.has_faults and self._rng.happens(DELAY_CHANCE):
            self._world.count("draw-delayed")
            seconds = self._rng.uniform(0.0, 2 * TOKEN_REQUEST_TIMEOUT_S)
        self._world.clock.call_later(seconds, arrive)

    def _pick_leader(self) -> ReplicaProcess | None:
        processes = self._world.processes.values()
        leaders = [process for process in processes if process.is_open and process.raft.is_leader]
        return self._rng.choice(leaders) if leaders else None

    def _await_turn(self) -> None:
        """Stand in for the `AwaitTurn` RPC. A wake-up may be lost, late or left over."""

        def wake(seconds: float, is_turn: bool) -> None:
            self._after(seconds, lambda: self._state.on_wake(self._now, is_turn=is_turn))

        def poll(process: ReplicaProcess, call: Call) -> Steps[bool]:
            sleeper = self._state.caller.name, self._name
            principal = Origin().principal
            return (yield from process.room.poll(sleeper, principal, SILENCE_SECONDS, call.waker))

        async def wait(process: ReplicaProcess) -> None:
            call = Call(timeout_seconds=CALL_SECONDS)
            if await process.intake.run(poll(process, call), call, is_poll=True):
                self._world.count("limiter-woken")
                process.clock.call_soon(lambda: self._transmit(lambda: wake(0.0, True)))

        wake(SILENCE_SECONDS, False)
        if process := self._pick_leader():
            process.clock.spawn(wait(process), f"turn-{self._name}")

    def _deliver(self, request: DrawRequest) -> None:
        if process := self._pick_leader():
            process.clock.spawn(self._serve(process, request), f"draw-{self._name}")
        else:
            self._reply(request, Unavailable("no leader"))

    async def _serve(self, process: ReplicaProcess, request: DrawRequest) -> None:
        try:
            call = Call(timeout_seconds=CALL_SECONDS, started_at=process.clock.monotonic())
            result = await process.intake.run(_draw(process, request, call), call)
        except RaftallocError as error:
            result = error
        # A paused replica replies when it resumes.
        process.clock.call_soon(lambda: self._reply(request, result))

    def _reply(self, request: DrawRequest, result: DrawResponse | RaftallocError) -> None:
        self._transmit(lambda: self._after(0.0, lambda: self._receive(request, result)))

    def _receive(self, request: DrawRequest, result: DrawResponse | RaftallocError) -> None:
        if request is not self._outstanding:
            return
        self._outstanding = None
        if isinstance(result, RaftallocError):
            self._state.on_error(result, self._now)
            return
        self._state.on_response(result, self._now)
        if self._state.is_asleep:
            self._await_turn()
        # The worst time for a crash: a grant has been spent, but not yet reported.
        if self.has_faults and result.granted.requests and self._rng.happens(self.crash_chance):
            self._crash()


def _draw(process: ReplicaProcess, request: DrawRequest, call: Call) -> Steps[DrawResponse]:
    """Stand in for the `Draw` RPC, since simulated replicas have no servicers."""
    envelope, state = CommandEnvelope(command := parse_draw(request)), process.engine.state
    now_ms = max(state.now_ms, process.cluster_clock.now_ms())
    if repeated := repeat_token_request(state, command, envelope.origin.principal, now_ms):
        return draw_response(state, repeated, state.index)
    result = yield from process.writer.commit(envelope, call)
    if rejection := result.outcomes[0].rejection:
        raise rejection_to_error(rejection)
    record = process.engine.state.throttle.provider(request.caller.name).holders.get(request.holder)
    if record is None or record.sequence != request.sequence:
        raise Unavailable("the token request was superseded")
    return draw_response(process.engine.state, record, result.index)
