"""HTTP responses in the formats of the OpenAI and Anthropic APIs."""

import gzip
import json
import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

from tools.support.mock_provider.account import Generation

Json = dict[str, Any]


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


def _pieces(call: Generation) -> list[str]:
    return re.findall(r"\S+\s*", call.text)


def chat(request: Json, call: Generation) -> Reply:
    head = {"id": call.id, "created": 1, "model": call.model, "object": "chat.completion"}
    usage = {
        "prompt_tokens": call.prompt,
        "completion_tokens": call.output,
        "total_tokens": call.prompt + call.output,
        "prompt_tokens_details": {"cached_tokens": call.cache_read},
    }
    last = {"index": 0, "finish_reason": "stop"}
    if not request.get("stream"):
        message = {"role": "assistant", "content": call.text}
        return json_reply({**head, "choices": [{**last, "message": message}], "usage": usage})
    head["object"] = "chat.completion.chunk"
    deltas = [{"role": "assistant"}, *({"content": piece} for piece in _pieces(call))]
    choices = [{"index": 0, "delta": delta, "finish_reason": None} for delta in deltas]
    events = [{**head, "choices": [each]} for each in (*choices, {**last, "delta": {}})]
    if (request.get("stream_options") or {}).get("include_usage"):
        events.append({**head, "choices": [], "usage": usage})
    return stream_reply([*events, "[DONE]"])


def responses(request: Json, call: Generation) -> Reply:
    part = {"type": "output_text", "text": call.text, "annotations": []}
    item = {"id": "msg", "type": "message", "role": "assistant", "status": "completed"}
    started = {
        "id": call.id,
        "object": "response",
        "created_at": 1,
        "model": call.model,
        "background": bool(request.get("background")),
        "status": "queued" if request.get("background") else "in_progress",
        "output": [],
        "usage": None,
    }
    usage = {
        "input_tokens": call.prompt,
        "input_tokens_details": {"cached_tokens": call.cache_read, "cache_write_tokens": 0},
        "output_tokens": call.output,
        "output_tokens_details": {"reasoning_tokens": 0},
        "total_tokens": call.prompt + call.output,
    }
    output = {**item, "content": [part]}
    done = {**started, "status": "completed", "output": [output], "usage": usage}
    if not request.get("stream"):
        return json_reply(started if request.get("background") else done)
    at = {"item_id": "msg", "output_index": 0, "content_index": 0}
    events = [
        {"type": "response.created", "response": started},
        {"type": "response.output_item.added", **at, "item": {**item, "content": []}},
        {"type": "response.content_part.added", **at, "part": {**part, "text": ""}},
        *({"type": "response.output_text.delta", **at, "delta": each} for each in _pieces(call)),
        {"type": "response.output_text.done", **at, "text": call.text},
        {"type": "response.output_item.done", **at, "item": output},
        {"type": "response.completed", "response": done},
    ]
    return stream_reply({**event, "sequence_number": n} for n, event in enumerate(events))


def embeddings(request: Json, call: Generation) -> Reply:
    usage = {"prompt_tokens": call.prompt, "total_tokens": call.prompt}
    return json_reply({"data": [{"index": 0, "embedding": [0.6, 0.8]}], "usage": usage})


def messages(request: Json, call: Generation) -> Reply:
    usage = {
        "input_tokens": call.input,
        "cache_read_input_tokens": call.cache_read,
        "cache_creation_input_tokens": call.cache_write + call.cache_write_1h,
        "cache_creation": {
            "ephemeral_5m_input_tokens": call.cache_write,
            "ephemeral_1h_input_tokens": call.cache_write_1h,
        },
        "output_tokens": call.output,
    }
    head = {"id": call.id, "type": "message", "role": "assistant", "model": call.model}
    end = {"stop_reason": "end_turn"}
    if not request.get("stream"):
        content = [{"type": "text", "text": call.text}]
        return json_reply({**head, **end, "content": content, "usage": usage})
    start = {**head, "content": [], "usage": {**usage, "output_tokens": 1}}
    deltas = [{"type": "text_delta", "text": piece} for piece in _pieces(call)]
    events = [
        {"type": "message_start", "message": start},
        {"type": "content_block_start", "index": 0, "content_block": {"type": "text", "text": ""}},
        *({"type": "content_block_delta", "index": 0, "delta": delta} for delta in deltas),
        {"type": "content_block_stop", "index": 0},
        {"type": "message_delta", "delta": end, "usage": {"output_tokens": call.output}},
        {"type": "message_stop"},
    ]
    return stream_reply(events)
