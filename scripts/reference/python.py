"""The Python reference, from the signatures and Google-style docstrings of the public names."""

import dataclasses
import enum
import importlib
import inspect
import pkgutil
import re
import textwrap
from annotationlib import Format
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final

import raftalloc
from raftalloc import client, errors, manager
from raftalloc.integrations import llm
from scripts.reference.markdown import code_list, inline, table

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

LINE_LENGTH: Final = 100
FIRST_CLASSES: Final = ("ResourceManager", "ResourceRequest", "Allocation", "SyncResourceManager")
TABLE_SECTIONS: Final = {
    "Args": "Argument",
    "Keyword Args": "Keyword",
    "Attributes": "Attribute",
    "Raises": "Raises",
}
SECTION_HEADING: Final = re.compile(r"(?m)^([A-Z]\w+(?: Args)?):\n(?=    )")


class Source(str):
    """Text that `inspect.Signature` prints as it is, without quotes."""

    __slots__ = ()

    def __repr__(self) -> str:
        """Return the text."""
        return str(self)


def format_default(value: object) -> str:
    """Return a default as a caller would write it, or `...` if it has no stable literal."""
    if isinstance(value, enum.Enum):
        return f"{type(value).__name__}.{value.name}"
    if isinstance(value, str):
        return f'"{value}"'
    if value is None or isinstance(value, int | float | bytes | tuple):
        return repr(value)
    return "..."


def format_annotation(annotation: object) -> Any:
    """Return an annotation as source text."""
    if annotation is inspect.Signature.empty:
        return annotation
    text = getattr(annotation, "__forward_arg__", annotation)
    return Source(text if isinstance(text, str) else inspect.formatannotation(text))


def format_parameters(signature: inspect.Signature) -> list[str]:
    """Return the public parameters, with the `*` that precedes keyword-only ones."""
    parts: list[str] = []
    for parameter in signature.parameters.values():
        if parameter.name in ("self", "cls") or parameter.name.startswith("_"):
            continue
        if parameter.kind is parameter.KEYWORD_ONLY and not any(p[0] == "*" for p in parts):
            parts.append("*")
        default = parameter.default
        if default is not parameter.empty:
            default = Source(format_default(default))
        annotation = format_annotation(parameter.annotation)
        parts.append(str(parameter.replace(annotation=annotation, default=default)))
    return parts


def signature_block(name: str, member: Any) -> str:
    """Return the signature of a function or constructor as a code block."""
    signature = inspect.signature(member, annotation_format=Format.STRING)
    is_async = inspect.iscoroutinefunction(member) or inspect.isasyncgenfunction(member)
    head = f"{'async ' * is_async}def {name}"
    result = f" -> {format_annotation(signature.return_annotation)}"
    if inspect.isclass(member):
        head = f"class {name}"
        result = ""
    parameters = format_parameters(signature)
    text = f"{head}({', '.join(parameters)}){result}"
    if len(text) > LINE_LENGTH:
        lines = "".join(f"    {parameter},\n" for parameter in parameters)
        text = f"{head}(\n{lines}){result}"
    return f"```py\n{text}\n```"


def prose_blocks(text: str) -> Iterator[str]:
    """Yield paragraphs and lists. An indented paragraph is code."""
    for block in text.strip("\n").split("\n\n"):
        if block.startswith("    "):
            yield f"```py\n{textwrap.dedent(block)}\n```"
        elif block.startswith("- "):
            yield "\n".join(inline(item) for item in re.split(r"\n(?=- )", block))
        else:
            yield inline(block)


def docstring_blocks(docstring: str | None) -> Iterator[str]:
    """Convert a docstring, with a table for each section that lists names."""
    summary, *sections = SECTION_HEADING.split(inspect.cleandoc(docstring or ""))
    yield from prose_blocks(summary)
    for heading, content in zip(sections[::2], sections[1::2], strict=True):
        # A section ends at the first line that is not indented.
        indented, *rest = re.split(r"(?m)^(?=\S)", content, maxsplit=1)
        body = textwrap.dedent(indented).strip()
        if heading in TABLE_SECTIONS:
            _, *entries = re.split(r"(?m)^([\w*.]+(?:, \w+)*):", body)
            names = (code_list(names.split(", ")) for names in entries[::2])
            rows = zip(names, entries[1::2], strict=True)
            yield table((TABLE_SECTIONS[heading], "Description"), rows)
        elif heading.startswith("Example"):
            yield f"```py\n{body}\n```"
        else:
            yield f"**{heading}:** {inline(body)}"
        for text in rest:
            yield from prose_blocks(text)


def public_members(cls: type) -> dict[str, Any]:
    """Return the public methods and properties that raftalloc defines, in source order."""
    members: dict[str, Any] = {}
    for base in cls.__mro__:
        if not base.__module__.startswith("raftalloc."):
            continue
        for name, member in vars(base).items():
            is_method = inspect.isfunction(member) or isinstance(member, classmethod | staticmethod)
            if not name.startswith("_") and (is_method or is_property(member)):
                members.setdefault(name, getattr(cls, name))
    return members


def is_property(member: object) -> bool:
    """Return whether a class attribute is a plain or cached property."""
    return isinstance(member, property | cached_property)


def result_annotation(member: Any) -> str:
    """Return the result type of a method or property as source text."""
    function = getattr(member, "fget", None) or getattr(member, "func", member)
    signature = inspect.signature(function, annotation_format=Format.STRING)
    return str(format_annotation(signature.return_annotation))


def summary_of(member: object) -> str:
    """Return a docstring without its sections."""
    return SECTION_HEADING.split(inspect.getdoc(member) or "")[0]


def is_blocking_twin(cls: type, name: str) -> bool:
    """Return whether a `Sync` class's member has the docstring of its asynchronous version."""
    original = getattr(raftalloc, cls.__name__.removeprefix("Sync"), cls)
    if original is cls or not hasattr(original, name):
        return False
    return inspect.getdoc(getattr(cls, name)) == inspect.getdoc(getattr(original, name))


def has_public_constructor(cls: type) -> bool:
    """Return whether programs create instances. Handles and errors come from the library."""
    if dataclasses.is_dataclass(cls) or issubclass(cls, tuple):
        return True
    return cls in (raftalloc.ResourceManager, raftalloc.SyncResourceManager, raftalloc.Client)


def class_blocks(cls: type) -> Iterator[str]:
    """Yield the section of a class."""
    name = cls.__name__
    yield f"### {name}"
    if name not in (*raftalloc.__all__, *llm.__all__):
        yield f"Defined in `{cls.__module__}`."
    if has_public_constructor(cls):
        yield signature_block(name, cls)
    if issubclass(cls, errors.RaftallocError):
        yield f"A subclass of `{cls.__bases__[0].__name__}`."
    yield from docstring_blocks(cls.__doc__)
    if issubclass(cls, enum.Enum):
        yield f"Values: {code_list(cls.__members__)}."
    elif has_public_constructor(cls) and not dataclasses.is_dataclass(cls):
        constructor = vars(cls).get("__init__") or getattr(cls, "__init__", None)
        if inspect.isfunction(constructor):
            yield from docstring_blocks(constructor.__doc__)

    members = public_members(cls)
    if twins := [member for member in members if is_blocking_twin(cls, member)]:
        original = name.removeprefix("Sync")
        yield f"As in [{original}](#{original.lower()}), but blocking: {code_list(twins)}."
    own = {key: member for key, member in members.items() if key not in twins}
    properties = (
        (f"`{key}`", f"`{result_annotation(member)}`", summary_of(member))
        for key, member in own.items()
        if is_property(member)
    )
    yield table(("Property", "Type", "Description"), properties)
    for key, member in own.items():
        if not is_property(member):
            yield f"#### {name}.{key}"
            yield signature_block(key, member)
            yield from docstring_blocks(inspect.getdoc(member))


def result_classes(exported: Iterable[type]) -> list[type]:
    """Return the client's classes that public members return, but `raftalloc` does not export."""
    mentioned = {
        word
        for cls in exported
        for member in public_members(cls).values()
        for word in re.findall(r"(?<![.\w])[A-Z]\w+", result_annotation(member))
    }
    modules = [
        importlib.import_module(module.name)
        for package in (client, manager)
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}.")
    ]
    found = {
        cls
        for module in modules
        for name in mentioned.difference(raftalloc.__all__)
        if inspect.isclass(cls := vars(module).get(name)) and cls.__module__ == module.__name__
    }
    return sorted(found, key=lambda cls: (cls.__name__, cls.__module__))


def python_page() -> Iterator[str]:
    """Yield the reference of every name that `raftalloc` and its LLM integration export."""
    names = dict.fromkeys([*FIRST_CLASSES, *sorted(raftalloc.__all__)])
    exported = [cls for name in names if inspect.isclass(cls := getattr(raftalloc, name))]
    exceptions = [cls for cls in exported if issubclass(cls, Exception)]
    yield "# Python reference"
    yield (
        "Import these names from `raftalloc`, whose `__version__` is the release. The "
        "[Python guide](../guides/python.md) has examples, and [value syntax](values.md) the forms "
        "of an `Amount`, a `Duration` and a `Timestamp`. A type such as `quotas_pb2.Quota` is a "
        "message of the [gRPC API](../api.md)."
    )
    yield ", ".join(f"[{cls.__name__}](#{cls.__name__.lower()})" for cls in exported)
    yield "## Classes"
    for cls in exported:
        if cls not in exceptions:
            yield from class_blocks(cls)
    yield "## Functions"
    for name in names:
        if inspect.isfunction(function := getattr(raftalloc, name)):
            yield f"### {name}"
            yield signature_block(name, function)
            yield from docstring_blocks(function.__doc__)
    yield "## Results"
    yield "Methods return these types. Programs need not import them."
    for cls in result_classes(exported):
        yield from class_blocks(cls)
    yield "## Exceptions"
    for cls in exceptions:
        yield from class_blocks(cls)
    yield "## LLM integration"
    yield "Import these names from `raftalloc.integrations.llm`, which needs the extra `llm`."
    for name in llm.__all__:
        member = getattr(llm, name)
        if inspect.isclass(member):
            yield from class_blocks(member)
        else:
            yield f"### {name}"
            yield signature_block(name, member)
            yield from docstring_blocks(member.__doc__)
