"""Size an attachment: the most tokens that an image can take, and the likely tokens of a file.

The likely size is billed if a call ends before the provider reports its input. It is 1,600 tokens for
each page of a PDF, and one token for 4 bytes of a text file or 500 bytes of a recording.
"""

import base64
import contextlib
import functools
import re
import zlib
from collections.abc import Iterator
from itertools import islice
from typing import Final, NamedTuple

from raftalloc.integrations.llm.estimate import (
    ATTACHMENT_TOKENS,
    AUDIO_BYTES_PER_TOKEN,
    BYTES_PER_TOKEN,
    DATA_URL,
)
from raftalloc.integrations.llm.payload import COUNT_MAX, JsonObject

# The first pattern that matches a part of the model's name applies. Most figures are known only from
# quotations of these pages, from late 2026.
_IMAGE_TOKENS_MAX: Final = (
    # https://platform.claude.com/docs/en/build-with-claude/vision, for high-resolution models
    (r"claude", 4_784),
    # https://ai.google.dev/gemini-api/docs/media-resolution, for `ultra_high`
    (r"gemini", 2_240),
    # https://developers.openai.com/api/docs/guides/images-vision
    (r"gpt-4o-mini", 48_169),  # a base of 2,833, and eight tiles of 5,667
    (r"gpt-4o", 1_445),  # 85, and eight of 170
    (r"gpt-4|gpt-5(\.[1-5])?(-|$)|\bo[134]\b", 12_000),  # at most 10,000 patches of 1.2
)
_OTHER_IMAGE_TOKENS_MAX: Final = 36_000
"""The 30,000 patches of OpenAI's later models. It is also assumed for any other model."""

_BYTES_FIELDS: Final = ("bytes", "data", "file_data", "fileData")
_LABEL_FIELDS: Final = ("format", "media_type", "mediaType", "mime_type", "mimeType", "type")
_TEXT_LABEL: Final = re.compile(r"text/|\b(csv|html|json|md|txt)\b")
_RECORDING_BYTES_PER_TOKEN_MIN: Final = 40
"""Gemini's 32 tokens a second, for audio of 8 kbit/s in base64."""
_PDF_START: Final = "JVBERi"
_PDF_PAGE: Final = re.compile(rb"/Type\s*/Page\b")
_PDF_OBJECT_STREAM: Final = re.compile(rb"/ObjStm\b")
_PDF_STREAM_START: Final = re.compile(rb".{0,512}?stream\r?\n", re.DOTALL)
_OBJECT_STREAMS_MAX: Final = 128
_OBJECT_STREAM_BYTES_MAX: Final = 128 << 10


class Attachment(NamedTuple):
    """The properties of one attachment that are visible in a request.

    Attributes:
        most: A bound on its tokens, unless it is an image.
        likely: The tokens that its content suggests, or 0 if that says nothing.
    """

    most: int = COUNT_MAX
    likely: int = 0
    is_image: bool = False


@functools.lru_cache(256)
def image_tokens_max(model: str) -> int:
    """Return the most tokens that one image can take. Providers shrink or reject a larger one."""
    bounds = (tokens for pattern, tokens in _IMAGE_TOKENS_MAX if re.search(pattern, model))
    return next(bounds, _OTHER_IMAGE_TOKENS_MAX)


def measure_attachment(part: JsonObject) -> Attachment:
    """Size a part of a request by its type and the bytes that it carries."""
    kind, data = _read_part(part)
    size = len(data) * 3 // 4
    if "audio" in kind or "video" in kind:
        most = -(-len(data) // _RECORDING_BYTES_PER_TOKEN_MIN)
        return Attachment(most or COUNT_MAX, size // AUDIO_BYTES_PER_TOKEN)
    if _TEXT_LABEL.search(kind):
        return Attachment(len(data) or COUNT_MAX, size // BYTES_PER_TOKEN)
    is_list = any("image" in field and isinstance(value, list) for field, value in part.items())
    if ("image" in kind or "screenshot" in kind) and not (is_list or "application/" in kind):
        return Attachment(is_image=True)
    return Attachment(len(data) or COUNT_MAX, _count_pdf_pages(data) * ATTACHMENT_TOKENS)


def _read_part(part: JsonObject) -> tuple[str, str]:
    """Return the words that name a part's type, and its content in base64."""
    labels = list(part)
    data = []
    pending = list(part.items())
    while pending:
        field, value = pending.pop()
        if isinstance(value, dict):
            pending += value.items()
        elif not isinstance(value, str):
            continue
        elif field in _LABEL_FIELDS:
            labels.append(value)
        elif prefix := DATA_URL.match(value):
            labels.append(prefix[0])
            data.append(value[prefix.end() :])
        elif field in _BYTES_FIELDS:
            data.append(value)
    return " ".join(labels), "".join(data)


def _count_pdf_pages(data: str) -> int:
    """Return 0 for another format, or if the page objects are encrypted. Fonts make the size no guide."""
    if not data.startswith(_PDF_START):
        return 0
    try:
        pdf = base64.urlsafe_b64decode(data)
    except ValueError:
        return 0
    return sum(1 for part in _pdf_objects(pdf) for _ in _PDF_PAGE.finditer(part))


def _pdf_objects(pdf: bytes) -> Iterator[bytes]:
    """Yield a PDF, and a bounded part of the objects that it keeps in compressed streams."""
    yield pdf
    for header in islice(_PDF_OBJECT_STREAM.finditer(pdf), _OBJECT_STREAMS_MAX):
        if start := _PDF_STREAM_START.match(pdf, header.end()):
            stream = pdf[start.end() : start.end() + _OBJECT_STREAM_BYTES_MAX]
            with contextlib.suppress(zlib.error):
                yield zlib.decompressobj().decompress(stream, _OBJECT_STREAM_BYTES_MAX)
