"""The driver's scheduling of Raft ticks."""

from typing import TYPE_CHECKING

from raftalloc.raft.node.driver import STALL_SECONDS, TICK_SECONDS, Driver

if TYPE_CHECKING:
    from collections.abc import Callable


class FakeTimer:
    def __init__(self) -> None:
        self.cancelled = False

    def cancel(self) -> None:
        self.cancelled = True


class FakeClock:
    """A manually advanced clock. `soon` holds the callbacks of the next loop iteration."""

    def __init__(self) -> None:
        self.now = 100.0
        self.soon: list[Callable[[], None]] = []
        self.later: list[tuple[float, Callable[[], None], FakeTimer]] = []

    def monotonic(self) -> float:
        return self.now

    def wall_ms(self) -> int:
        return 0

    async def sleep(self, seconds: float) -> None:
        raise AssertionError("a driver does not sleep")

    def call_later(self, seconds: float, callback: Callable[[], None]) -> FakeTimer:
        timer = FakeTimer()
        self.later.append((self.now + seconds, callback, timer))
        return timer

    def call_soon(self, callback: Callable[[], None]) -> FakeTimer:
        self.soon.append(callback)
        return FakeTimer()

    def run_iteration(self) -> None:
        due, self.soon = self.soon, []
        for callback in due:
            callback()

    def advance(self, seconds: float) -> None:
        """Advance the time, running every timer and callback that becomes due."""
        end = self.now + seconds
        self.run_iteration()
        while waiting := [each for each in self.later if not each[2].cancelled and each[0] <= end]:
            first = min(waiting, key=lambda each: each[0])
            self.later.remove(first)
            self.now = first[0]
            first[1]()
            self.run_iteration()
        self.now = end


def build_driver(
    clock: FakeClock,
    ticks: list[bool],
    *,
    has_more_work: bool = False,
    alone: bool = False,
    seconds: float = 1.0,
) -> Driver:
    def tick(was_stalled: bool) -> float:
        ticks.append(was_stalled)
        return 0.0 if has_more_work and len(ticks) < 3 else seconds

    def fail(error: Exception) -> None:
        raise error

    return Driver(clock, alone=alone, tick=tick, on_error=fail)


def test_requests_in_one_iteration_share_a_tick():
    clock = FakeClock()
    ticks: list[bool] = []
    driver = build_driver(clock, ticks)
    driver.start()
    driver.schedule_tick()
    driver.schedule_tick()
    clock.run_iteration()
    assert len(ticks) == 1


def test_a_tick_is_due_while_it_is_queued_or_its_timer_has_expired():
    clock = FakeClock()
    driver = build_driver(clock, [])
    driver.start()
    clock.run_iteration()
    driver.schedule_tick()
    assert driver.is_tick_due
    clock.advance(TICK_SECONDS / 2)
    assert not driver.is_tick_due
    clock.now += TICK_SECONDS
    assert driver.is_tick_due


def test_tick_now_is_immediate_unless_a_tick_is_queued():
    clock = FakeClock()
    ticks: list[bool] = []
    driver = build_driver(clock, ticks)
    driver.start()
    driver.tick_now()
    assert not ticks, "a tick is already queued"
    clock.run_iteration()
    driver.tick_now()
    assert len(ticks) == 2
    driver.stop()
    driver.tick_now()
    assert len(ticks) == 2


def test_unfinished_work_schedules_another_tick():
    clock = FakeClock()
    ticks: list[bool] = []
    driver = build_driver(clock, ticks, has_more_work=True)
    driver.start()
    for _ in range(5):
        clock.run_iteration()
    assert len(ticks) == 3


def test_ticks_happen_only_at_deadlines():
    clock = FakeClock()
    ticks: list[bool] = []
    build_driver(clock, ticks, seconds=0.03).start()
    clock.advance(0.301)
    assert ticks == [False] * 11


def test_idle_driver_ticks_every_200_ms():
    clock = FakeClock()
    ticks: list[bool] = []
    build_driver(clock, ticks, seconds=60.0).start()
    clock.advance(1.001)
    assert len(ticks) == 6


def test_later_deadline_does_not_rearm_the_timer():
    clock = FakeClock()
    ticks: list[bool] = []
    driver = build_driver(clock, ticks, seconds=0.09)
    driver.start()
    for _ in range(100):
        clock.advance(0.01)
        driver.schedule_tick()
    clock.run_iteration()
    assert len(ticks) == 101, "exactly one tick per message"
    assert not [timer for _, _, timer in clock.later if timer.cancelled]


def test_earlier_deadline_rearms_the_timer():
    clock = FakeClock()
    ticks: list[bool] = []
    due = [0.09, 0.01, 0.09, 0.09]

    def tick(was_stalled: bool) -> float:
        ticks.append(was_stalled)
        return due[len(ticks) - 1]

    driver = Driver(clock, alone=False, tick=tick, on_error=print)
    driver.start()
    clock.advance(0.02)
    driver.schedule_tick()
    clock.advance(0.015)
    assert len(ticks) == 3


def test_tick_after_a_stall_waits_for_pending_messages():
    clock = FakeClock()
    ticks: list[bool] = []
    driver = build_driver(clock, ticks)
    driver.start()
    clock.run_iteration()
    clock.now += TICK_SECONDS + STALL_SECONDS * 1.1
    driver.schedule_tick()
    clock.run_iteration()
    assert ticks == [False], "the tick is deferred by one iteration"
    clock.run_iteration()
    assert ticks == [False, True]
    driver.schedule_tick()
    clock.run_iteration()
    assert ticks == [False, True, False]


def test_single_replica_ticks_immediately_after_a_stall():
    clock = FakeClock()
    ticks: list[bool] = []
    driver = build_driver(clock, ticks, alone=True)
    driver.start()
    clock.run_iteration()
    clock.now += STALL_SECONDS * 2
    driver.schedule_tick()
    clock.run_iteration()
    assert len(ticks) == 2


def test_tick_error_is_reported_once_and_stops_the_driver():
    clock = FakeClock()
    errors: list[Exception] = []
    ticks: list[int] = []

    def tick(was_stalled: bool) -> float:
        ticks.append(1)
        raise ValueError("a bug")

    driver = Driver(clock, alone=False, tick=tick, on_error=errors.append)
    driver.start()
    clock.run_iteration()
    driver.schedule_tick()
    clock.run_iteration()
    assert len(ticks) == 1
    assert [str(error) for error in errors] == ["a bug"]
    assert clock.later[-1][2].cancelled
