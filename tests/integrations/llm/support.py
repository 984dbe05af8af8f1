"""A scriptable provider, and one way to drive both SDKs.

The SDKs take seconds to import, so only the slow tests that use them do that.
"""

import contextlib
import inspect
import ssl
import threading
import time
from unittest import mock

import pytest

from raftalloc import RateLimiter, SyncRateLimiter
from raftalloc.client.throttle.known_lists import KnownLists
from raftalloc.integrations.llm import estimate_tokens, rate_limited
from tools.support.mock_provider.replies import stream_reply
from tools.support.mock_provider.server import MockProvider
from tools.support.waiting import WAIT_TIMEOUT_S

PROMPT = {"model": "mock", "max_tokens": 200, "messages": [{"role": "user", "content": "a b c"}]}
ESTIMATE = estimate_tokens("/v1/messages", PROMPT)
AT_ONCE = {"retry-after-ms": "1"}
# Loading the root certificates would take most of a test's time.
NO_ROOTS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
CACHED_USAGE = {
    "input_tokens": 100,
    "cache_creation_input_tokens": 50,
    "cache_read_input_tokens": 9000,
    "output_tokens": 1,
}
CACHED_STREAM = [
    {"type": "message_start", "message": {"content": [], "usage": CACHED_USAGE}},
    {"type": "message_delta", "delta": {}, "usage": {"output_tokens": 20}},
    {"type": "message_delta", "delta": {}, "usage": {"output_tokens": 70, "input_tokens": None}},
    {"type": "message_stop"},
]


class ScriptedProvider(MockProvider):
    """Answers with `script()` unless that returns None."""

    def __init__(self):
        super().__init__()
        self.script = lambda: None
        self.paths = []
        self.connections = 0
        self.resume = threading.Event()

    def process_request(self, request, client_address):
        self.connections += 1
        super().process_request(request, client_address)

    def respond(self, path, request):
        self.paths.append(path)
        return self.script() or super().respond(path, request)

    def stalled_stream(self):
        """Send one event, and the rest once `resume` is set."""

        def events():
            yield CACHED_STREAM[0]
            self.resume.wait()
            yield from CACHED_STREAM[1:]

        return stream_reply(events())


def words(count):
    """Return a text for which the estimate and the mock's count are both `count`."""
    return "abc " * count


def user(content):
    return [{"role": "user", "content": content}]


def cached(text, **control):
    return [{"type": "text", "text": text, "cache_control": {"type": "ephemeral", **control}}]


def eventually(read, expected=True):
    """Wait until `read()` equals `expected`. Limiters report in the background."""
    deadline = time.perf_counter() + WAIT_TIMEOUT_S
    while (actual := read()) != expected:
        assert time.perf_counter() < deadline, f"{actual} != {expected}"
        time.sleep(0.05)


def recording(kind):
    limiter = mock.Mock(spec=kind)
    acquire = mock.AsyncMock if kind is RateLimiter else mock.Mock
    limiter.acquire = acquire(return_value=mock.MagicMock(_report=None))
    limiter._driver_for.return_value.known_lists = KnownLists()
    limiter.pricing = acquire(return_value=lambda: None)
    return limiter


def settled(limiter, fields=("input", "output", "outcome")):
    """Return fields of each settlement's arguments, or of the billed usage among them."""
    calls = [each.kwargs for each in limiter.acquire.return_value.settle.call_args_list]
    return [
        tuple(each[field] if field in each else getattr(each["usage"], field) for field in fields)
        for each in calls
    ]


def money(amount):
    return pytest.approx(float(amount), abs=1e-6)


def expect_cost(team, exact, estimated=0):
    def read():
        report = team.cost()
        return report.total - report.estimated, report.estimated, list(report.unpriced)

    eventually(read, (money(exact), money(estimated), []))


def base_url(sdk, url):
    return url if sdk.__name__ == "anthropic" else f"{url}/v1"


def create(client, **options):
    resource = client.chat.completions if hasattr(client, "chat") else client.messages
    return resource.create(**PROMPT | options)


async def resolve(value):
    return await value if inspect.isawaitable(value) else value


async def first(stream):
    return await anext(stream) if hasattr(stream, "__anext__") else next(stream)


async def collect(stream):
    return [event async for event in stream] if hasattr(stream, "__aiter__") else list(stream)


@contextlib.asynccontextmanager
async def connect(sdk, url, limiter, **options):
    """Open a sync or an async client, to match the limiter."""
    sync = isinstance(limiter, SyncRateLimiter)
    http = (sdk.DefaultHttpxClient if sync else sdk.DefaultAsyncHttpxClient)(verify=NO_ROOTS)
    client = (sdk.Client if sync else sdk.AsyncClient)(
        base_url=base_url(sdk, url),
        api_key="unused",
        http_client=rate_limited(http, limiter),
        **options,
    )
    try:
        yield client
    finally:
        await resolve(client.close())
        assert http.is_closed


async def generate(client, **options):
    return await resolve(create(client, **options))
