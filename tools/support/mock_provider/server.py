"""A stand-in for the OpenAI and Anthropic APIs on a free loopback port, with limits and a bill.

OpenAI's endpoints count the larger of the prompt and `max_tokens` on arrival, cached or not.
Anthropic's count the input except cache reads, and the output once it is generated.
"""

import contextlib
import json
import math
import threading
from collections import Counter
from decimal import Decimal
from email.message import Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Self

from tools.support.mock_provider import replies
from tools.support.mock_provider.account import PRICES, Bucket, Generation, Prompt
from tools.support.mock_provider.replies import Json, Reply, error_reply, json_reply

REPLY = "Hello from the mock provider."

_ENDPOINTS = {
    "/chat/completions": replies.chat,
    "/responses": replies.responses,
    "/embeddings": replies.embeddings,
    "/messages": replies.messages,
    ":rawPredict": replies.messages,
    ":streamRawPredict": replies.messages,
}
_OUTPUT_LIMITS = ("max_tokens", "max_completion_tokens", "max_output_tokens")


class MockProvider(ThreadingHTTPServer):
    """Serves in the background inside a `with` block.

    Attributes:
        url: Base URL for anthropic. Append `/v1` for openai.
        limits: Buckets for any of `requests`, `tokens`, `input_tokens` and `output_tokens`.
        text: The text of every reply, before `max_tokens` cuts it.
        statuses: The number of responses with each HTTP status.
        key: The API key that requests must carry, if any.
        last_request: The target, headers and body of the latest request.
        generations: The calls that were served and billed.
    """

    request_queue_size = 256

    def __init__(self, *, text: str = REPLY, **limits: Bucket) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.limits = limits
        self.text = text
        self.key = ""
        self.last_request: tuple[str, Message, bytes] | None = None
        self.statuses: Counter[int] = Counter()
        self.generations: dict[str, Generation] = {}
        self.lock = threading.Lock()
        self._cache: set[int] = set()

    def __enter__(self) -> Self:
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()

    def bill(self, model: str | None = None) -> Decimal:
        """Return the cost so far, of one model or of all."""
        calls = [each for each in self.generations.values() if model in (None, each.model)]
        return sum((each.cost for each in calls), Decimal(0))

    def retrieve(self, path: str) -> Reply:
        if path.partition("?")[0] == "/v1/models":
            return json_reply({"data": [{"id": model} for model in PRICES], "has_more": False})
        call = self.generations.get(path.partition("?")[0].removeprefix("/v1/responses/"))
        if call is None:
            return error_reply(404, type="not_found_error")
        return replies.responses({"stream": "stream=true" in path}, call)

    def respond(self, path: str, request: Json) -> Reply:
        """Count and bill a call, or return a 429 if a limit is short."""
        path, prompt = path.partition("?")[0], Prompt(request)
        if path.endswith("/count_tokens"):
            return json_reply({"input_tokens": len(prompt.words)})
        endpoint = next((each for end, each in _ENDPOINTS.items() if path.endswith(end)), None)
        if endpoint is None:
            return error_reply(404, type="not_found_error")
        limit = next(filter(None, map(request.get, _OUTPUT_LIMITS)), None)
        text = "" if endpoint is replies.embeddings else " ".join(self.text.split()[:limit])
        model = request.get("model") or path.rpartition("/")[2].partition(":")[0]
        with self.lock:
            call = Generation(f"resp_{len(self.generations)}", model, text, len(prompt.words))
            if previous := self.generations.get(request.get("previous_response_id")):
                call.input += previous.prompt + previous.output
            if endpoint is replies.messages:
                cached = prompt.cache_as_anthropic(call, self._cache)
                counted = call.prompt - call.cache_read
                needed = {"tokens": counted, "input_tokens": counted, "output_tokens": 0}
                used = needed | {"tokens": counted + call.output, "output_tokens": call.output}
                header = "anthropic-ratelimit-{}-remaining"
            else:
                cached = prompt.cache_as_openai(call, self._cache) if text else []
                needed = used = {"tokens": max(call.prompt, limit or 0)}
                header = "x-ratelimit-remaining-{}"
            if refusal := self._check(needed | {"requests": 1}):
                return refusal
            headers = self._charge(used | {"requests": 1}, header)
            self._cache.update(cached)
            self.generations[call.id] = call
        reply = endpoint(request, call)
        reply.headers |= headers
        return reply

    def _check(self, needed: dict[str, int]) -> Reply | None:
        error = {"type": "rate_limit_error", "code": "rate_limit_exceeded"}
        for dimension, bucket in self.limits.items():
            if (amount := needed.get(dimension, 0)) > bucket.burst:
                message = f"Request too large: Limit {bucket.burst}, Requested {amount}."
                return error_reply(429, message=message, **error)
            if delay := bucket.delay(amount):
                return error_reply(429, {"retry-after": str(math.ceil(delay))}, **error)
        return None

    def _charge(self, used: dict[str, int], header: str) -> dict[str, str]:
        headers = {}
        for dimension in used.keys() & self.limits.keys():
            bucket = self.limits[dimension]
            bucket.level -= used[dimension]
            headers[header.format(dimension.replace("_", "-"))] = str(max(int(bucket.level), 0))
        return headers


class _Handler(BaseHTTPRequestHandler):
    server: MockProvider
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def handle(self) -> None:
        with contextlib.suppress(ConnectionError):  # the client cancelled its request
            super().handle()

    def do_GET(self) -> None:
        self._send(self._authenticate(b"") or self.server.retrieve(self.path))

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        self._send(self._authenticate(body) or self._respond(body))

    def _authenticate(self, body: bytes) -> Reply | None:
        self.server.last_request = self.path, self.headers, body
        key = self.headers["x-api-key"] or self.headers["x-goog-api-key"]
        key = key or self.headers.get("authorization", "")[len("Bearer ") :]
        if self.server.key in ("", key):
            return None
        return error_reply(401, type="authentication_error", message=f"Wrong key: {key[:12]}...")

    def _respond(self, body: bytes) -> Reply:
        try:
            is_form = self.headers.get("content-type", "").startswith("multipart/")
            request = {} if is_form else json.loads(body)
        except ValueError:
            return error_reply(400, type="invalid_request_error", message="The body is not JSON.")
        return self.server.respond(self.path, request)

    def _send(self, reply: Reply) -> None:
        with self.server.lock:
            self.server.statuses[reply.status] += 1
        self.send_response_only(reply.status)
        for name, value in {**reply.headers, "transfer-encoding": "chunked"}.items():
            self.send_header(name, value)
        self.end_headers()
        for chunk in reply.chunks:
            self.wfile.write(b"%x\r\n%s\r\n" % (len(chunk), chunk))
        self.wfile.write(b"0\r\n\r\n")
