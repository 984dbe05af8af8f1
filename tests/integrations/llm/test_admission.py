"""How long a call waits for a probe."""

from types import SimpleNamespace

import pytest

from raftalloc.errors import RateLimited
from raftalloc.integrations.llm import admission


@pytest.mark.parametrize(
    ("breaker", "timeout", "waited"),
    [("half-open", None, 59.5), ("half-open", 5, 4.5), ("half-open", 0, 0), ("open", None, 0)],
)
def test_the_wait_for_a_probe_is_bounded(monkeypatch, breaker, timeout, waited):
    now = 0
    monkeypatch.setattr(admission, "_clock", SimpleNamespace(monotonic=lambda: now))
    message = f"the circuit breaker for llama is {breaker} after repeated failures"
    error = RateLimited("CIRCUIT_OPEN", message, retry_after=0.5)
    attempts = admission.Admission("llama", timeout)
    while delay := attempts.probe_delay(error):
        now += delay
    assert now == waited
