"""Find out whether a request has input whose tokens it does not show, such as a document or a cache.

Within a prompt, only known forms of text count as shown, so a new kind of attachment is treated with
caution. Outside it, only known references add input, because every server has options of its own.
"""

import re
from typing import Final, NamedTuple

from raftalloc.integrations.llm.attachments import Attachment, image_tokens_max, measure_attachment
from raftalloc.integrations.llm.estimate import ATTACHMENT_TOKENS, UPLOAD_BYTES, uncounted_tokens
from raftalloc.integrations.llm.payload import JsonObject, as_list, as_object, as_text


def _names(text: str) -> frozenset[str]:
    """Return each name in snake case and in camel case. Gemini accepts both."""
    camel = re.sub(r"_(\w)", lambda match: match[1].upper(), text)
    return frozenset(f"{text} {camel}".split())


_REFERENCES: Final = _names("""
    agent attachments audio_url cached_content container continuation_token conversation data_sources
    document environment file file_id file_ids file_url files image image_url images mcp_servers plugins
    prompt_variables search_parameters thread url video_url
""")
_PROMPTS: Final = _names(
    "content contents input inputs instructions messages prefill prompt requests system system_instruction texts"
)

_TEXT_TYPES: Final = _names("""
    apply_patch_call apply_patch_call_output compaction content custom_tool_call
    custom_tool_call_output function_call function_call_output input_text local_shell_call
    local_shell_call_output message output_text reasoning_text redacted_thinking refusal search_result
    server_tool_use shell_call text thinking tool_reference tool_result tool_search_call
    tool_search_output tool_use computer_call model_output system_input thought user_input
""")
_STRUCTURED_TYPES: Final = _names(
    "additional_tools shell_call_output tool_addition tool_removal tool_search_tool_result"
)
"""Text in a form of its own, which has no parts."""
# The members of a message, or of a part without a type, as Gemini and Bedrock have them.
_NESTED: Final = _names("content function_response guard_content parts tool_result")
_TEXT_FIELDS: Final = _names("""
    annotations cache_control cache_point code_execution_result executable_code function_call id json
    model name output_dimensionality reasoning_content reasoning_details response role status
    task_type text thinking_blocks thought thought_signature title tool_calls tool_use tool_use_id
""")


class Unseen(NamedTuple):
    """The input of a request that its estimate may miss, other than a previous response.

    Attributes:
        is_unknown: Whether it has stored input, or attachments other than images.
        attached: The most tokens that those can add.
        encoded: The tokens of text that looks like media, such as encrypted reasoning.
        images: The most tokens that its images can add to the estimate.
        likely: The tokens that the other attachments probably add to it, as far as their content tells.
        is_sized: Whether there are such attachments, and the content of each tells.
    """

    is_unknown: bool = False
    attached: int = 0
    encoded: int = 0
    images: int = 0
    likely: int = 0
    is_sized: bool = False


def find_unseen_input(body: JsonObject, model: str) -> Unseen:
    attached = []
    encoded = 0
    pending: list[object] = []
    # Gemini's OpenAI-compatible API takes a cache here.
    extensions = as_object(as_object(body.get("extra_body")).get("google"))
    for field, value in (*body.items(), *extensions.items()):
        if not value:
            continue
        if field == UPLOAD_BYTES:  # The estimate has its size.
            attached.append(Attachment(most=0))
        elif field == "prompt" and isinstance(value, dict):  # a stored template
            attached.append(Attachment())
        elif field in _PROMPTS:
            pending.append(value)
            encoded += uncounted_tokens(value, field)
        elif field in _REFERENCES:
            attached.append(measure_attachment({field: value}))
    while pending:
        value = pending.pop()
        if isinstance(value, dict):
            if (nested := _nested_parts(value)) is None:
                attached.append(measure_attachment(value))
                encoded -= uncounted_tokens(value)
            else:
                pending += nested
        elif isinstance(value, list) and value and not isinstance(value[0], int):  # not token IDs
            pending += value
    return _total(attached, max(encoded, 0), model)


def _total(attached: list[Attachment], encoded: int, model: str) -> Unseen:
    files = [each for each in attached if not each.is_image]
    images = (len(attached) - len(files)) * image_tokens_max(model)
    # The estimate already has `ATTACHMENT_TOKENS` for each.
    sizes = [max(0, each.likely - ATTACHMENT_TOKENS) for each in files if each.likely]
    most = sum(each.most for each in files)
    is_sized = 0 < len(sizes) == len(files)
    return Unseen(bool(files), most, encoded, images, sum(sizes), is_sized)


def _nested_parts(part: JsonObject) -> list[object] | None:
    """Return the parts within a message or a part, or None if it is not known to be text."""
    kind = as_text(part.get("type"))
    if not kind:
        nested = []
        is_message = "role" in part
        for field, value in part.items():
            if field in _NESTED:
                nested.append(value)
            elif field in _TEXT_FIELDS or not value:
                continue
            elif not is_message or isinstance(value, list | dict):
                return None
        is_reference = "id" in part and not any(part[key] for key in part.keys() - {"id", "status"})
        return None if is_reference else nested
    if kind == "document":
        return [part["source"]] if isinstance(part.get("source"), dict) else None
    if kind == "reasoning":  # Without these, the provider restores it from its ID.
        return [] if part.get("encrypted_content") or part.get("content") else None
    if kind == "function_result":  # Anything but a list of typed parts is the caller's own JSON.
        return [each for each in as_list(part.get("result")) if "type" in as_object(each)]
    if kind in _STRUCTURED_TYPES:
        return []
    return [part.get("content"), part.get("output")] if kind in _TEXT_TYPES else None
