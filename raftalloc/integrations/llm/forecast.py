"""Estimate what a request does not state, from the calls that came before it.

A request may have no output limit, and may have input whose tokens it does not show. Budgets then
hold a cautious estimate. Earlier calls can raise it but never lower it, because a short answer or a
small attachment says nothing about the next.
Only the typical usage must fit the balance, so caution makes calls wait but never rejects one.
A call that ends without reporting its usage costs its best estimate, not the cautious one.
"""

from collections import deque
from statistics import median_low
from typing import Final, NamedTuple

from raftalloc.integrations.llm.estimate import DEFAULT_OUTPUT_TOKENS, Tokens
from raftalloc.integrations.llm.recent import Recent

CAUTIOUS_OUTPUT_TOKENS: Final = 32_768
CAUTIOUS_INPUT_TOKENS: Final = 200_000
SAMPLES_MAX: Final = 64
_BACKGROUND: Final = "\nbackground"
"""Ends the key of background calls, which are usually far longer than the others."""


class Caller(NamedTuple):
    """The calls that share estimates. One customer's must not affect another's."""

    principal: str = ""
    quota: str = ""


class Unknowns(NamedTuple):
    """The parts of a request's usage that its body does not give.

    Attributes:
        output: Whether it generates without a limit.
        input: Whether it has stored input, hosted tools, or attachments other than images.
        previous_id: The stored response that it continues, if any.
        attached: See `Unseen`.
        encoded: See `Unseen`.
        tools: Whether it has hosted tools.
        images: See `Unseen`.
        likely: See `Unseen`.
        is_sized: See `Unseen`.
        is_background: Whether its usage arrives only with a later retrieval.
    """

    output: bool = False
    input: bool = False
    previous_id: str = ""
    attached: int = 0
    encoded: int = 0
    tools: bool = False
    images: int = 0
    likely: int = 0
    is_sized: bool = False
    is_background: bool = False

    @property
    def kind(self) -> str:
        """The sorts of input that the request does not show. It is empty for plain text."""
        names = ("input", "previous_id", "attached", "encoded", "tools", "images")
        return " ".join(name for name in names if getattr(self, name))


class Forecast(NamedTuple):
    """A call's likely usage, and the usage to hold for it.

    Attributes:
        unreported: The further input to bill if the provider serves the call but reports none.
    """

    typical: Tokens
    cautious: Tokens
    unreported: int = 0


class Forecaster:
    """Remembers recent usage by caller and model, and the size of each principal's stored responses."""

    def __init__(self) -> None:
        self._outputs: Recent[deque[int]] = Recent()
        self._surpluses: Recent[deque[int]] = Recent()
        self._responses: Recent[int] = Recent()

    def forecast(
        self, caller: Caller, model: str, estimate: Tokens, unknowns: Unknowns
    ) -> Forecast:
        key = f"{caller} {model}"
        prompt = estimate.input
        # Tool definitions and dense text make a prompt longer than it looks.
        surplus = max(tuple(self._surpluses.get(f"{key} ") or ()), default=0)
        previous_id = unknowns.previous_id
        stored = self._responses.get(f"{caller.principal} {previous_id}") if previous_id else 0
        prompt += stored or 0
        similar = _samples(self._surpluses, f"{key} {unknowns.kind}", unknowns)
        is_unknown = unknowns.input or stored is None or unknowns.images > CAUTIOUS_INPUT_TOKENS
        caution = CAUTIOUS_INPUT_TOKENS if is_unknown else unknowns.images
        if is_unknown or unknowns.encoded:
            unreported = _likely_surplus(unknowns, similar, stored)
            surplus = max(surplus, caution + unknowns.encoded, unreported, *similar)
        else:
            may_add_input = unknowns.images or unknowns.is_background
            unreported = _likely_surplus(unknowns, similar, stored) if may_add_input else 0
            surplus = max(surplus + caution, unreported if unknowns.is_background else 0)
        typical = cautious = estimate.output
        if unknowns.output:
            choices = max(1, estimate.output // DEFAULT_OUTPUT_TOKENS)
            seen = _samples(self._outputs, key, unknowns)
            cautious = max(choices * CAUTIOUS_OUTPUT_TOKENS, 2 * max(seen, default=0))
            if seen:
                typical = max(1, sum(seen) // len(seen))
        return Forecast(Tokens(prompt, typical), Tokens(prompt + surplus, cautious), unreported)

    def record(
        self, caller: Caller, model: str, estimate: Tokens, unknowns: Unknowns, actual: Tokens
    ) -> None:
        """Learn from a call whose usage the provider reported."""
        key = f"{caller} {model}"
        mode = _BACKGROUND if unknowns.is_background else ""
        if unknowns.output:
            _append(self._outputs, key + mode, actual.output)
        # Kept apart, so that a large attachment does not slow down the calls without one.
        surplus = max(0, actual.input - estimate.input)
        _append(self._surpluses, f"{key} {unknowns.kind}{mode}", surplus)

    def record_response(self, caller: Caller, response_id: str, actual: Tokens) -> None:
        self._responses.put(f"{caller.principal} {response_id}", sum(actual))


def _likely_surplus(unknowns: Unknowns, similar: tuple[int, ...], stored: int | None) -> int:
    """Estimate unseen input from its content, or else from similar calls. Without either, add nothing.

    `stored` is the size of the response that the call continues, or None if that is unknown.
    """
    has_only_attachments = stored is not None and not unknowns.tools
    if not similar or (unknowns.is_sized and has_only_attachments):
        return unknowns.likely + unknowns.encoded
    usual = max(unknowns.likely, median_low(similar) - (stored or 0))
    bound = unknowns.attached + unknowns.encoded + unknowns.images
    return min(usual, bound) if bound and has_only_attachments else usual


def _samples(samples: Recent[deque[int]], key: str, unknowns: Unknowns) -> tuple[int, ...]:
    """Return the samples for a call. Until a background call has been retrieved, the others stand in."""
    own = samples.get(key + _BACKGROUND) if unknowns.is_background else None
    return tuple(own or samples.get(key) or ())


def _append(samples: Recent[deque[int]], key: str, value: int) -> None:
    recent = samples.get(key) or deque(maxlen=SAMPLES_MAX)
    recent.append(value)
    samples.put(key, recent)
