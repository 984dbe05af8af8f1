"""A local stand-in for the OpenAI and Anthropic APIs that enforces rate limits.

It serves chat completions, Responses, embeddings and messages on a free loopback port. A prompt
costs one token per word, and every reply is `REPLY`.
"""

from __future__ import annotations

import contextlib
import gzip
import json
import math
import threading
import time
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, Self

REPLY = "Hello from the mock provider."
REPLY_TOKENS = len(REPLY.split())

Json = dict[str, Any]


class Bucket:
    """A token bucket that starts full and gains `rate` per second."""

    def __init__(self, rate: float, burst: float) -> None:
        self.rate = rate
        self.burst = self.level = burst
        self._updated = time.monotonic()

    def delay(self, cost: int) -> float:
        """Refill, and return the seconds until `cost` is available."""
        now = time.monotonic()
        self.level = min(self.burst, self.level + (now - self._updated) * self.rate)
        self._updated = now
        return max(0.0, (cost - self.level) / self.rate)


@dataclass
class Reply:
    """An HTTP response whose body is sent chunk by chunk."""

    status: int
    chunks: Iterable[bytes]
    headers: dict[str, str] = field(default_factory=dict)


def json_reply(body: Json, status: int = 200, headers: dict[str, str] | None = None) -> Reply:
    encoding = {"content-type": "application/json", "content-encoding": "gzip"}
    return Reply(status, [gzip.compress(json.dumps(body).encode())], encoding | (headers or {}))


def error_reply(status: int, headers: dict[str, str] | None = None, **error: object) -> Reply:
    return json_reply({"type": "error", "error": error}, status, headers)


def stream_reply(events: Iterable[Json | str]) -> Reply:
    def encode(event: Json | str) -> bytes:
        if isinstance(event, str):
            return f"data: {event}\n\n".encode()
        name = f"event: {event['type']}\n" if "type" in event else ""
        return f"{name}data: {json.dumps(event)}\n\n".encode()

    return Reply(200, map(encode, events), {"content-type": "text/event-stream"})


def _chat(request: Json, tokens: int) -> Reply:
    message = {"role": "assistant", "content": REPLY}
    choice = {"index": 0, "finish_reason": "stop"}
    usage = {"prompt_tokens": tokens, "completion_tokens": REPLY_TOKENS}
    usage["total_tokens"] = tokens + REPLY_TOKENS
    if not request.get("stream"):
        return json_reply({"choices": [{**choice, "message": message}], "usage": usage})
    events: list[Json] = [{"choices": [{**choice, "delta": message}], "usage": None}]
    if request.get("stream_options", {}).get("include_usage"):
        events.append({"choices": [], "usage": usage})
    return stream_reply([*events, "[DONE]"])


def _responses(request: Json, tokens: int) -> Reply:
    response = {
        "output": [{"type": "message", "content": [{"type": "output_text", "text": REPLY}]}],
        "usage": {"input_tokens": tokens, "output_tokens": REPLY_TOKENS},
    }
    events: list[Json] = [
        {"type": "response.created", "response": {"output": [], "usage": None}},
        {"type": "response.output_text.delta", "delta": REPLY},
        {"type": "response.completed", "response": response},
    ]
    return stream_reply(events) if request.get("stream") else json_reply(response)


def _embeddings(_request: Json, tokens: int) -> Reply:
    usage = {"prompt_tokens": tokens, "total_tokens": tokens}
    return json_reply({"data": [{"index": 0, "embedding": [0.6, 0.8]}], "usage": usage})


def _messages(request: Json, tokens: int) -> Reply:
    usage = {"input_tokens": tokens, "output_tokens": REPLY_TOKENS}
    message = {"type": "message", "role": "assistant", "content": []}
    if not request.get("stream"):
        return json_reply({**message, "content": [{"type": "text", "text": REPLY}], "usage": usage})
    events: list[Json] = [
        {"type": "message_start", "message": {**message, "usage": {**usage, "output_tokens": 1}}},
        {"type": "content_block_start", "index": 0, "content_block": {"type": "text", "text": ""}},
        {"type": "content_block_delta", "index": 0, "delta": {"type": "text_delta", "text": REPLY}},
        {"type": "content_block_stop", "index": 0},
        {"type": "message_delta", "delta": {"stop_reason": "end_turn"}, "usage": usage},
        {"type": "message_stop"},
    ]
    return stream_reply(events)


_ENDPOINTS = {
    "/v1/chat/completions": _chat,
    "/v1/responses": _responses,
    "/v1/embeddings": _embeddings,
    "/v1/messages": _messages,
}


class MockProvider(ThreadingHTTPServer):
    """Serves in the background inside a `with` block.

    Attributes:
        url: Base URL for anthropic. Append `/v1` for openai.
        statuses: The number of responses with each HTTP status.
    """

    request_queue_size = 256

    def __init__(self, *, requests: Bucket, tokens: Bucket) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.statuses: Counter[int] = Counter()
        self.lock = threading.Lock()
        self.requests = requests
        self.tokens = tokens

    def __enter__(self) -> Self:
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()

    def respond(self, path: str, request: Json) -> Reply:
        """Charge both buckets and answer, or return a 429 if either is short."""
        endpoint = _ENDPOINTS.get(path)
        if endpoint is None:
            return error_reply(404, type="not_found_error")
        prompt = [message["content"] for message in request.get("messages", [])]
        tokens = len(str(request.get("input", prompt)).split())
        cost = tokens if endpoint is _embeddings else tokens + REPLY_TOKENS
        with self.lock:
            if delay := max(self.requests.delay(1), self.tokens.delay(cost)):
                headers = {"retry-after": str(math.ceil(delay))}
                return error_reply(429, headers, type="rate_limit_error")
            self.requests.level -= 1
            self.tokens.level -= cost
        return endpoint(request, tokens)


class _Handler(BaseHTTPRequestHandler):
    server: MockProvider
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def handle(self) -> None:
        with contextlib.suppress(ConnectionError):  # the client cancelled its request
            super().handle()

    def do_POST(self) -> None:
        try:
            request = json.loads(self.rfile.read(int(self.headers.get("content-length", 0))))
        except ValueError:
            reply = error_reply(400, type="invalid_request_error", message="The body is not JSON.")
        else:
            reply = self.server.respond(self.path, request)
        with self.server.lock:
            self.server.statuses[reply.status] += 1
        self.send_response_only(reply.status)
        for name, value in {**reply.headers, "transfer-encoding": "chunked"}.items():
            self.send_header(name, value)
        self.end_headers()
        for chunk in reply.chunks:
            self.wfile.write(b"%x\r\n%s\r\n" % (len(chunk), chunk))
        self.wfile.write(b"0\r\n\r\n")
