"""Read the model calls in a directory of VCR cassettes, as pydantic-ai's tests record them."""

import base64
import contextlib
import gzip
import json
import re
import struct
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlsplit

import yaml

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

_LOADER: Final = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
_MODEL_CALL: Final = re.compile(
    r"(/completions|/responses(/compact)?|/messages|/embeddings|/v2/(chat|embed)|/converse(-stream)?"
    r"|/invoke[\w-]*|[gG]enerateContent|[rR]awPredict|[eE]mbedContents?)$"
)
_KEPT_HEADERS: Final = ("content-type", "x-amzn-bedrock-")


@dataclass(frozen=True, slots=True)
class Recording:
    """One successful call. The names of `headers` are in lowercase."""

    name: str
    url: str
    request: bytes
    headers: dict[str, str]
    response: bytes

    def documents(self) -> list[dict[str, Any]]:
        """Return the response, or each of its events."""
        kind = self.headers.get("content-type", "")
        if "text/event-stream" in kind:
            lines = self.response.splitlines()
            texts = [line[5:] for line in lines if line.startswith(b"data:")]
        else:
            texts = list(_frames(self.response)) if "eventstream" in kind else [self.response]
        found = []
        for text in texts:
            with contextlib.suppress(ValueError):
                value = json.loads(text)
                if isinstance(value, dict) and "bytes" in value:
                    value = json.loads(base64.b64decode(value["bytes"]))
                found += value if isinstance(value, list) else [value]
        return [each for each in found if isinstance(each, dict)]


def read_recordings(directory: Path) -> Iterator[Recording]:
    for path in sorted(directory.rglob("*.yaml")):
        try:
            cassette = yaml.load(path.read_bytes(), _LOADER)
        except yaml.YAMLError:
            continue
        interactions = cassette.get("interactions") if isinstance(cassette, dict) else None
        for number, each in enumerate(interactions or ()):
            request = each.get("request", {})
            response = each.get("response", {})
            status = response.get("status")
            code = status.get("code") if isinstance(status, dict) else status
            is_model_call = _MODEL_CALL.search(urlsplit(request.get("uri", "")).path)
            if request.get("method") == "POST" and code == 200 and is_model_call:
                headers = {
                    name.lower(): value[0] if isinstance(value, list) else value
                    for name, value in response.get("headers", {}).items()
                    if name.lower().startswith(_KEPT_HEADERS)
                }
                name = f"{path.relative_to(directory)}#{number}"
                yield Recording(name, request["uri"], _request(request), headers, _body(response))


def _request(message: dict[str, Any]) -> bytes:
    """Return the body. Some recorders kept none, or not as JSON, so an empty object stands in."""
    body = _body(message)
    with contextlib.suppress(ValueError):
        if isinstance(json.loads(body), dict):
            return body
    return b"{}"


def _body(message: dict[str, Any]) -> bytes:
    if "parsed_body" in message:
        return json.dumps(message["parsed_body"], default=str).encode()
    body = message.get("body") or message.get("content") or b""
    if isinstance(body, dict):
        body = body.get("string") or b"" if "string" in body else json.dumps(body, default=str)
    data = body.encode() if isinstance(body, str) else body
    return gzip.decompress(data) if data.startswith(b"\x1f\x8b") else data


def _frames(data: bytes) -> Iterator[bytes]:
    while len(data) >= 16:
        length, headers_length = struct.unpack_from(">II", data)
        yield data[12 + headers_length : length - 4]
        data = data[max(length, 16) :]
