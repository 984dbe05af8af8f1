"""Follow a response as it passes: its usage, its error and the size of its content."""

import dataclasses
import operator
from typing import TYPE_CHECKING, Final

from raftalloc.client.throttle.pricing.billable import Counts
from raftalloc.client.throttle.pricing.calls import price_call
from raftalloc.integrations.llm.content import OUTPUT_FIELDS, measure_content
from raftalloc.integrations.llm.dialects import INVOCATION_METRICS, usage_in_metrics
from raftalloc.integrations.llm.estimate import BYTES_PER_TOKEN, Tokens
from raftalloc.integrations.llm.framing import DONE, JsonBody, stream_framing
from raftalloc.integrations.llm.hosted_tools import HostedTools
from raftalloc.integrations.llm.payload import JsonObject, as_list, as_object, as_text
from raftalloc.integrations.llm.tool_use import TOOL_FIELDS, ToolUse
from raftalloc.integrations.llm.usage import ReportedUsage

if TYPE_CHECKING:
    from raftalloc import TokenUsage
    from raftalloc.api.v1.throttle_pb2 import CallPricing

_FINAL_EVENTS: Final = (DONE, "message_stop", "response.completed", "response.incomplete")
_USAGE_EVENTS: Final = ("transcript.text.done", "speech.audio.done", "image_generation.completed")
_INTERACTION_EVENTS: Final = ("interaction.", "step.", "content.")
_UNFINISHED: Final = ("queued", "in_progress")
_NO_TOOLS: Final = HostedTools()
_ID_LENGTH_MAX: Final = 1_024


class ResponseReader:
    """Incremental parser for a JSON body or a stream of events.

    Attributes:
        complete: Whether the response has ended normally.
        error: The response's error object, which may also follow HTTP 200.
        is_background: Whether the provider goes on generating if the connection closes.
        pending_id: The ID of a response that was still running at the last report.
        has_stopped: Whether the last report had a final status, such as that of a cancelled call.
        response_id: The ID of a finished response that a later request can continue.
        exact_counts: The final counts, once `usage` has found them to be exact.
        reported: The provider's own counts.
        answer_events: The number of events with content other than reasoning or its summary.
        document_tokens: The estimated content of a whole response that reported no output.
    """

    def __init__(self, content_type: str = "", header_usage: JsonObject | None = None) -> None:
        self.complete = False
        self.error: JsonObject = {}
        self.pending_id = ""
        self.has_stopped = False
        self.response_id = ""
        self.exact_counts: Counts | None = None
        self.reported = ReportedUsage()
        self.answer_events = 0
        self.document_tokens = 0
        self._tool_use: ToolUse | None = None
        framing = stream_framing(content_type)
        self._is_stream = framing is not None
        self._header_usage = header_usage
        self._has_finished = False  # Gemini's stream has no final event.
        self._framing = framing or JsonBody()
        self._has_final_usage = False
        self._usage_is_current = False  # No content has followed the latest usage.
        self._is_known_stream = False
        self.is_background = False
        self._has_events = False
        self._content_bytes = 0
        self._deltas = 0

    @property
    def is_refusal(self) -> bool:
        """Whether the provider sent an error before it did any work."""
        return bool(self.error) and not self.reported and not self._deltas

    @property
    def has_final_usage(self) -> bool:
        return self._has_final_usage and bool(self.reported)

    @property
    def shows_output(self) -> bool:
        """Whether the generated content has passed through this reader."""
        is_readable = self._is_known_stream or not self._has_events
        return self._is_stream and is_readable and not self.is_background

    def feed(self, chunk: bytes) -> None:
        """Consume the next part of the decompressed body. An empty chunk marks its end."""
        for document in self._framing.feed(chunk):
            if self._is_stream and as_text(document.get("event_type")).startswith(
                _INTERACTION_EVENTS
            ):
                self._read_interaction_event(document)
            elif self._is_stream:
                self._read_event(document)
                self._read_metrics(document)
            else:
                self._read_document(document)
                self.document_tokens += self._unreported_tokens(document)
        if chunk:
            return
        if not self._is_stream:
            if self._header_usage and not self.reported:
                self.reported.update({"usage": self._header_usage})
            self._has_final_usage = not self.pending_id
        self.complete |= self._has_finished or not self._is_stream

    def usage(
        self,
        estimate: Tokens,
        model: str = "",
        pricing: CallPricing | None = None,
        *,
        tier: tuple[str, str] | None = None,
        tools: HostedTools | None = None,
        hidden_output: int = 0,
    ) -> TokenUsage:
        """Return the reported usage, completed from the streamed content or else the estimate.

        `model`, `tier` and `tools` are the request's. `hidden_output` is the reasoning that a
        stream is thought to have left out, which can raise its output as far as the estimate.
        """
        streamed = max(-(-self._content_bytes // BYTES_PER_TOKEN), self._deltas)
        if self.is_background:
            estimate = Tokens(estimate.input, max(streamed, estimate.output))
        elif self.shows_output:
            streamed = max(streamed, self.document_tokens)
            output = max(streamed, min(streamed + hidden_output, estimate.output))
            estimate = Tokens(estimate.input, output)
        counts, is_exact = self.reported.resolve(estimate, is_final=self._has_final_usage)
        details = self.reported.details
        if tier and not self.reported:
            details = dataclasses.replace(details, tier=tier)
        if tools or self._tool_use:
            tool_use = self._tool_use or ToolUse()
            details = tool_use.add_to(details, tools or _NO_TOOLS, is_final=self._has_final_usage)
        for part in details.parts:
            counts = Counts(*map(operator.add, counts, part.counts))
        is_exact &= not self._framing.has_lost
        if is_exact:
            self.exact_counts = counts
        return price_call(counts, details, model, pricing, is_exact=is_exact)

    def _read_event(self, event: JsonObject) -> None:
        kind = as_text(event.get("type"))
        choices = as_list(event.get("choices") or event.get("candidates"))
        response = as_object(event.get("response"))
        message = as_object(event.get("message"))
        self._has_events = True
        is_preamble = kind == "ping" or "prompt_filter_results" in event or "role" in event
        self._is_known_stream |= (
            bool(response or message or choices) or "delta" in event or is_preamble
        )
        has_usage = self._read_document(response or message or event)
        if response:  # A gateway may send the output only in the last event.
            self.document_tokens = self._unreported_tokens(response)
        has_own_usage = has_usage and not (response or message)
        if not kind.endswith("audio.delta"):
            self._measure(choices, event.get("delta"), is_reasoning="reasoning" in kind)
        if kind == "error":
            self.error = self.error or event
        elif (response.get("usage") and not self.pending_id) or (
            has_own_usage and (kind in _USAGE_EVENTS or "metrics" in event)
        ):
            self.complete = self._has_final_usage = True
        elif "candidates" in event or "usageMetadata" in event:
            self._has_finished |= all(as_object(each).get("finishReason") for each in choices) and (
                bool(choices) or has_own_usage
            )
            self._has_final_usage = self._has_finished and (has_own_usage or self._usage_is_current)
        elif has_own_usage:
            self._has_final_usage = _ends_generation(event)
        if kind in _FINAL_EVENTS:
            self.complete = True
            self._has_final_usage |= self._usage_is_current
        if has_own_usage:
            self._usage_is_current = True

    def _read_metrics(self, event: JsonObject) -> None:
        """Take Bedrock's counts, unless the model has given its own."""
        if INVOCATION_METRICS in event and not self.has_final_usage:
            self.reported.update({"usage": usage_in_metrics(event)})
            self.complete = self._has_final_usage = True

    def _read_interaction_event(self, event: JsonObject) -> None:
        """Read an event of Gemini's Interactions API. Those of its steps may have the usage so far."""
        self._has_events = self._is_known_stream = True
        delta = as_object(event.get("delta"))
        self._measure([], delta, is_reasoning=delta.get("type") == "thought_summary")
        interaction = as_object(event.get("interaction"))
        usage = event.get("usage") or as_object(event.get("metadata")).get("total_usage")
        if interaction:
            self._usage_is_current |= self._read_document(interaction)
        self._usage_is_current |= self.reported.update({"usage": usage})
        if (interaction or event).get("status") not in (None, *_UNFINISHED):
            self._has_finished = True
            self._has_final_usage = self._usage_is_current
            self.complete |= bool(interaction)

    def _read_document(self, document: JsonObject) -> bool:
        """Return whether the document had usage."""
        error = document if document.get("object") == "error" else document.get("error")
        if error and not self.error:
            self.error = as_object(error) or {"message": error}
        if "status" in document or document.get("usage"):
            is_running = document.get("status") in _UNFINISHED
            self.pending_id = as_text(document.get("id"))[:_ID_LENGTH_MAX] if is_running else ""
            self.has_stopped = not is_running
        self.is_background |= document.get("background") is True
        is_interaction = "total_input_tokens" in as_object(document.get("usage"))
        if is_interaction or document.get("object") == "response":
            self.response_id = as_text(document.get("id"))[:_ID_LENGTH_MAX]
        if not TOOL_FIELDS.isdisjoint(document):
            self._tool_use = self._tool_use or ToolUse()
            self._tool_use.update(document)
        return self.reported.update(document)

    def _unreported_tokens(self, document: JsonObject) -> int:
        if self.reported.has_output:
            return 0
        size, _ = measure_content({field: document.get(field) for field in OUTPUT_FIELDS})
        return -(-size // BYTES_PER_TOKEN)

    def _measure(self, choices: list[object], delta: object, *, is_reasoning: bool) -> None:
        size, has_reasoning = measure_content({"choices": choices, "delta": delta})
        if size:
            self._content_bytes += size
            self._deltas += 1
            self.answer_events += not (is_reasoning or has_reasoning)
            self._has_final_usage = self._usage_is_current = False


def _ends_generation(event: JsonObject) -> bool:
    """Check whether an event's usage is the last, so that the reader may stop without loss."""
    if "delta" in event:
        return bool(as_object(event["delta"]).get("stop_reason"))
    return all(as_object(each).get("finish_reason") for each in as_list(event.get("choices")))
