"""How long a call waits for a probe, and the warning about requests that need no permit."""

from types import SimpleNamespace

import httpx2
import pytest

from raftalloc.errors import RateLimited
from raftalloc.integrations.llm import admission, rate_limited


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


@pytest.mark.parametrize(
    ("method", "path", "warnings"),
    [
        *((method, "/v1/places/1", 1) for method in ("GET", "PUT", "PATCH", "DELETE")),
        ("GET", "/drive/v3/files", 1),
        ("GET", "/models", 1),
        ("GET", "/v1/models", 0),
        ("GET", "/v1/messages/batches/b1/results", 0),
        ("GET", "/v1/responses/r1", 0),
        ("DELETE", "/v1beta/files/f1", 0),
    ],
)
def test_unlimited_requests_warn_once_outside_llm_paths(caplog, method, path, warnings):
    inner = httpx2.Client(transport=httpx2.MockTransport(lambda _: httpx2.Response(200)))
    with rate_limited(inner, lambda _: None) as client:
        for _ in range(2):
            client.request(method, f"http://api.test{path}")
    assert caplog.text.count("limiter.acquire()") == warnings
