"""Estimate what a request does not state, from the calls that came before it.

A request may have no output limit, and may refer to input that the provider stores. Budgets then
hold a cautious estimate, which shrinks towards twice the largest recent usage as calls are seen.
Only the typical usage must fit the balance, so caution makes calls wait but never rejects one.
"""

from __future__ import annotations

from collections import deque
from typing import Final, NamedTuple

from raftalloc.integrations.llm.estimate import DEFAULT_OUTPUT_TOKENS, Tokens
from raftalloc.integrations.llm.recent import Recent

CAUTIOUS_OUTPUT_TOKENS: Final = 32_768
CAUTIOUS_STORED_TOKENS: Final = 200_000
SAMPLES_MAX: Final = 64
HALVING_SAMPLES: Final = 4
"""The number of calls that halves the cautious output estimate."""


class Unknowns(NamedTuple):
    """The parts of a request's usage that its body does not give.

    Attributes:
        output: Whether it generates without a limit.
        stored_input: Whether the provider adds input that it stores.
        previous_id: The response that is that input, if any.
    """

    output: bool = False
    stored_input: bool = False
    previous_id: str = ""


class Forecast(NamedTuple):
    """A call's likely usage, and the usage to hold for it."""

    typical: Tokens
    cautious: Tokens


class Forecaster:
    """Remembers recent usage by caller and model, and the size of each stored response."""

    def __init__(self) -> None:
        self._outputs: Recent[deque[int]] = Recent()
        self._surpluses: Recent[deque[int]] = Recent()
        self._responses: Recent[int] = Recent()

    def forecast(self, caller: str, model: str, estimate: Tokens, unknowns: Unknowns) -> Forecast:
        key = f"{caller} {model}"
        prompt = estimate.input
        # Tools and attachments make a prompt longer than it looks.
        surplus = max(tuple(self._surpluses.get(key) or ()), default=0)
        if unknowns.stored_input:
            stored = self._responses.get(f"{caller} {unknowns.previous_id}")
            prompt += stored or 0
            surplus = max(surplus, CAUTIOUS_STORED_TOKENS if stored is None else 0)
        typical = cautious = estimate.output
        if unknowns.output:
            choices = max(1, estimate.output // DEFAULT_OUTPUT_TOKENS)
            seen = tuple(self._outputs.get(key) or ())
            floor = CAUTIOUS_OUTPUT_TOKENS * HALVING_SAMPLES // (HALVING_SAMPLES + len(seen))
            cautious = max(choices * floor, 2 * max(seen, default=0))
            if seen:
                typical = max(1, sum(seen) // len(seen))
        return Forecast(Tokens(prompt, typical), Tokens(prompt + surplus, cautious))

    def record(
        self, caller: str, model: str, estimate: Tokens, unknowns: Unknowns, actual: Tokens
    ) -> None:
        """Learn from a call whose usage the provider reported."""
        key = f"{caller} {model}"
        if unknowns.output:
            _append(self._outputs, key, actual.output)
        if not unknowns.stored_input:
            _append(self._surpluses, key, max(0, actual.input - estimate.input))

    def record_response(self, caller: str, response_id: str, actual: Tokens) -> None:
        self._responses.put(f"{caller} {response_id}", sum(actual))


def _append(samples: Recent[deque[int]], key: str, value: int) -> None:
    recent = samples.get(key) or deque(maxlen=SAMPLES_MAX)
    recent.append(value)
    samples.put(key, recent)
