"""A scriptable provider, and one way to drive both SDKs."""

import contextlib
import inspect
import threading

import anthropic
import openai

from examples.mock_provider import Bucket, MockProvider, stream_reply
from raftalloc import SyncRateLimiter
from raftalloc.integrations.llm import rate_limited

PROMPT = {"model": "mock", "max_tokens": 200, "messages": [{"role": "user", "content": "a b c"}]}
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
        super().__init__(requests=Bucket(1e6, 1e6), tokens=Bucket(1e9, 1e9))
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
    http = sdk.DefaultHttpxClient() if sync else sdk.DefaultAsyncHttpxClient()
    client = (sdk.Client if sync else sdk.AsyncClient)(
        base_url=url if sdk is anthropic else f"{url}/v1",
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
    is_openai = isinstance(client, openai.Client | openai.AsyncClient)
    resource = client.chat.completions if is_openai else client.messages
    return await resolve(resource.create(**PROMPT | options))
