"""A mock provider whose model calls tools, in Chat Completions without streaming."""

import gzip
import json
from collections.abc import Callable

from tools.support.mock_provider.replies import Json, Reply, error_reply, json_reply
from tools.support.mock_provider.server import MockProvider


class ToolCallingProvider(MockProvider):
    """Answers a user's message with the calls that `choose` returns for it, and their results with text.

    Attributes:
        retry_after_s: If set, every call gets a 429 with this delay.
    """

    def __init__(self, choose: Callable[[str], list[tuple[str, Json]]]) -> None:
        super().__init__()
        self._choose = choose
        self.retry_after_s = 0

    def respond(self, path: str, request: Json) -> Reply:
        if self.retry_after_s:
            return error_reply(
                429, {"retry-after": str(self.retry_after_s)}, code="rate_limit_exceeded"
            )
        reply = super().respond(path, request)
        last = request["messages"][-1]
        if last["role"] != "user":
            return reply
        body = json.loads(gzip.decompress(b"".join(reply.chunks)))
        (choice,) = body["choices"]
        choice["finish_reason"] = "tool_calls"
        choice["message"]["tool_calls"] = [
            {
                "id": f"call_{number}",
                "type": "function",
                "function": {"name": name, "arguments": json.dumps(arguments)},
            }
            for number, (name, arguments) in enumerate(self._choose(last["content"]))
        ]
        return json_reply(body)
