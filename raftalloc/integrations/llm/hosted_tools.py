"""Find the tools in a request that the provider runs. They add input, and some have a fee."""

import re
from typing import TYPE_CHECKING, Final, NamedTuple

from raftalloc.client.throttle.pricing.billable import (
    IMAGES,
    STORAGE_SEARCHES,
    WEB_SEARCHES,
    always_searches,
)
from raftalloc.integrations.llm.endpoints import MODEL_LENGTH_MAX
from raftalloc.integrations.llm.payload import JsonObject, as_list, as_object, as_text

if TYPE_CHECKING:
    from collections.abc import Iterator

UNLISTED: Final = "unlisted"
"""The unit of a fee that genai-prices does not list."""

# Names are in snake case for a tool's type, and in camel case for Gemini's keys.
_OWN_TOOLS: Final = {
    "apply_patch", "bash", "browser_toolset", "cachePoint", "computer", "computer_toolset",
    "computer_use_preview", "computerUse", "custom", "function", "functionDeclarations",
    "local_shell", "memory", "namespace", "shell", "text_editor", "tool_search",
    "tool_search_tool_bm25", "tool_search_tool_regex", "toolSpec",
}  # fmt: skip
"""The caller runs these, or they only search the request's other tools."""
_FREE_TOOLS: Final = {
    "advisor", "codeExecution", "fileSearch", "mcp", "mcp_toolset", "mcpServer", "urlContext",
    "web_fetch",
}  # fmt: skip
"""These cost only the tokens that the response reports."""
_FEES: Final = {
    **dict.fromkeys(("web_search", "web_search_preview", "web_search_options"), WEB_SEARCHES),
    **dict.fromkeys(("googleSearch", "googleSearchRetrieval"), WEB_SEARCHES),
    "file_search": STORAGE_SEARCHES,
    "image_generation": IMAGES,
    **dict.fromkeys(("code_execution", "code_interpreter", "hosted shell"), UNLISTED),
    **dict.fromkeys(("enterpriseWebSearch", "googleMaps", "retrieval"), UNLISTED),
    **dict.fromkeys(("browser_search", "nova_grounding", "x_search"), UNLISTED),
}
_VERSION: Final = re.compile(r"_\d{4}_?\d\d_?\d\d$")
_UNDERSCORE: Final = re.compile(r"_(\w)")


class HostedTools(NamedTuple):
    """The tools that a request lets the provider run.

    Attributes:
        fees: The name and unit of each that is known to have a fee.
        has_unknown_fee: Whether one may have a fee that the bill would miss.
        hides_searches: Whether the response may not count its searches.
        image_model: The model that draws, if the request names it.
        models: The models that the tools run, with "" for one that a tool does not name.
    """

    fees: tuple[tuple[str, str], ...] = ()
    has_unknown_fee: bool = False
    hides_searches: bool = False
    image_model: str = ""
    models: tuple[str, ...] = ()


def find_hosted_tools(
    path: str, model: str, body: JsonObject, parts: list[JsonObject]
) -> HostedTools | None:
    """Return None if the provider runs no tool for this request. `parts` are its `request_parts`."""
    tools = list(_declared_tools(body, parts))
    searches = body.get("web_search_options") is not None or always_searches(model)
    if not (tools or searches):
        return None
    names = {name for tool in tools for name in _names(as_object(tool))} - _OWN_TOOLS
    if path.endswith("/interactions"):  # Its types are Gemini's keys, in snake case.
        names = set(map(_camel_case, names)) - _OWN_TOOLS
    if searches:
        names.add("web_search_options")
    if not names:
        return None
    fees = tuple(sorted((name, _FEES[name]) for name in names if name in _FEES))
    has_search = any(unit == WEB_SEARCHES for _, unit in fees)
    return HostedTools(
        fees,
        has_unknown_fee=any(_FEES.get(name, UNLISTED) == UNLISTED for name in names - _FREE_TOOLS),
        hides_searches=has_search and path.endswith("/chat/completions"),
        image_model=find_image_model(tools),
        models=tuple(model for tool in tools for model in _find_models(as_object(tool))),
    )


def _find_models(tool: JsonObject) -> Iterator[str]:
    kind = as_text(tool.get("type"))
    settings = as_object(tool.get("parameters")) if kind.startswith("openrouter:") else tool
    if model := as_text(settings.get("model")):
        yield model
    elif kind.removeprefix("openrouter:") == "image_generation":
        yield ""


def find_image_model(tools: list[object]) -> str:
    """Return the model of the image tool in a request, or in a response that repeats its tools."""
    for tool in map(as_object, tools):
        if tool.get("type") == "image_generation":
            return as_text(tool.get("model"))[:MODEL_LENGTH_MAX]
    return ""


def _declared_tools(body: JsonObject, parts: list[JsonObject]) -> Iterator[object]:
    """Yield a request's tools, including those that its input adds."""
    tools = body.get("tools") or as_object(body.get("toolConfig")).get("tools")
    yield from (
        [tools] if isinstance(tools, dict) else as_list(tools)
    )  # Gemini accepts a single one.
    for part in parts:
        kind = part.get("type")
        if kind in ("additional_tools", "tool_search_output"):
            yield from as_list(part.get("tools"))
        elif kind == "system_input":
            yield from as_list(part.get("added_tools"))
        elif kind == "tool_addition":
            yield as_object(part.get("tool")).get("definition")


def _names(tool: JsonObject) -> Iterator[str]:
    kind = as_text(tool.get("type"))
    if kind == "shell" and as_object(tool.get("environment")).get("type", "local") != "local":
        yield "hosted shell"
    elif kind:
        yield kind if kind in _OWN_TOOLS else _VERSION.sub("", kind)
    elif "systemTool" in tool:  # Bedrock
        yield as_text(as_object(tool["systemTool"]).get("name"))
    elif "name" not in tool and "function" not in tool:  # The caller's own tools need no type.
        for key, value in tool.items():
            if value is not None:
                yield _camel_case(key)


def _camel_case(name: str) -> str:
    return _UNDERSCORE.sub(lambda match: match[1].upper(), name)
