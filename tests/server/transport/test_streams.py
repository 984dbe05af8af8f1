"""`map_ordered` handles a stream of requests concurrently and responds in order."""

import asyncio
from typing import TYPE_CHECKING

import pytest

from raftalloc.server.transport.streams import InFlightWindow, map_ordered

if TYPE_CHECKING:
    from collections.abc import AsyncIterator


async def numbers(count: int) -> AsyncIterator[int]:
    for number in range(count):
        yield number


def test_responses_keep_request_order(run):
    async def handle(number: int) -> int:
        for _ in range(20 - number):
            await asyncio.sleep(0)
        return number

    async def scenario() -> list[int]:
        return [each async for each in map_ordered(numbers(20), handle, InFlightWindow(8, 1_000))]

    assert run(scenario()) == list(range(20))


def test_requests_in_flight_are_limited(run):
    in_flight: list[int] = []
    peak = 0

    async def handle(number: int) -> int:
        nonlocal peak
        in_flight.append(number)
        peak = max(peak, len(in_flight))
        await asyncio.sleep(0.001)
        in_flight.remove(number)
        return number

    async def scenario() -> int:
        return len(
            [each async for each in map_ordered(numbers(40), handle, InFlightWindow(4, 1_000))]
        )

    assert run(scenario()) == 40
    assert peak == 4


def test_rows_in_flight_are_limited(run):
    in_flight: list[int] = []
    peak = 0

    async def handle(rows: int) -> int:
        nonlocal peak
        in_flight.append(rows)
        peak = max(peak, sum(in_flight))
        await asyncio.sleep(0.001)
        in_flight.remove(rows)
        return rows

    async def scenario() -> list[int]:
        rows = map_ordered(numbers(20), handle, InFlightWindow(8, 15), lambda number: number)
        return [each async for each in rows]

    assert run(scenario()) == list(range(20))
    assert 15 < peak < 20, "a request larger than the window should run alone"


def test_handler_error_is_raised_in_order_and_ends_the_stream(run):
    async def handle(number: int) -> int:
        if number == 3:
            raise ValueError("no")
        await asyncio.sleep(0.001 if number < 3 else 60)
        return number

    async def scenario() -> list[int]:
        responses = map_ordered(numbers(10), handle, InFlightWindow(8, 1_000))
        before = [await anext(responses) for _ in range(3)]
        with pytest.raises(ValueError, match="no"):
            await anext(responses)
        return before

    assert run(scenario()) == [0, 1, 2]


def test_read_error_is_raised_after_earlier_responses(run):
    async def broken() -> AsyncIterator[int]:
        yield 1
        raise ConnectionError("gone")

    async def handle(number: int) -> int:
        return number

    async def scenario() -> list[int]:
        responses = map_ordered(broken(), handle, InFlightWindow(8, 1_000))
        before = [await anext(responses)]
        with pytest.raises(ConnectionError):
            await anext(responses)
        return before

    assert run(scenario()) == [1]


def test_closing_cancels_requests_in_flight(run):
    cancelled: list[int] = []

    async def handle(number: int) -> int:
        try:
            await asyncio.sleep(0 if number == 0 else 60)
        except asyncio.CancelledError:
            cancelled.append(number)
            raise
        return number

    async def scenario():
        responses = map_ordered(numbers(4), handle, InFlightWindow(8, 1_000))
        assert await anext(responses) == 0
        await responses.aclose()

    run(scenario())
    assert cancelled == [1, 2, 3]
