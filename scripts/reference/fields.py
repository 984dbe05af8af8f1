"""Tables of fields, from the protos' comments, modules' docstrings and the configuration schema."""

import re
from typing import TYPE_CHECKING, Any

from raftalloc.core.model import quantities
from raftalloc.core.state.queue.plans import PlanKind
from raftalloc.server.setup.json_schema import build_json_schema
from scripts.reference import ROOT
from scripts.reference.markdown import Row, code_list, table

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping


def read_list(source: str, title: str) -> list[tuple[str, str]]:
    """Return the names and descriptions that a proto comment or a docstring lists under a title.

    The list has the layout of a docstring's `Args` section. An entry is `NAMES: TEXT`, indented by four
    spaces, and its further lines are indented by eight.
    """
    text = re.sub(r"(?m)^ *// ?", "", (ROOT / source).read_text("utf-8"))
    found = re.findall(rf"(?m)^{re.escape(title)}:\n((?: {{4}}.*\n)+)", text)
    if len(found) != 1:
        raise SystemExit(f"docs: {source} must have one list with the title {title!r}")
    _, *parts = re.split(r"(?m)^ {4}(\S.*?):\s", found[0])
    return list(zip(parts[::2], parts[1::2], strict=True))


def listed(source: str, *titles: str) -> Iterator[str]:
    """Yield a table for each of a file's lists."""
    for title in titles:
        yield table((title, "Meaning"), read_list(source, title))


def described_keys(schema: Mapping[str, Any], prefix: str = "") -> Iterator[Row]:
    """Yield the keys of a table of the schema that have a description, other than resource kinds."""
    for key, field in schema["properties"].items():
        if "description" in field and key not in quantities.BASE_KINDS:
            yield f"`{prefix}{key}`", field["description"]


def setup_sections() -> Iterator[str]:
    """Yield the table of a set-up file's sections."""
    yield table(("Section", "Meaning"), described_keys(build_json_schema()))


def setup_keys(name: str) -> Iterator[str]:
    """Yield the keys of one of the schema's tables, and name those that have no description."""
    schema = build_json_schema()["$defs"][name]
    yield table(("Key", "Meaning"), described_keys(schema))
    if others := [key for key, field in schema["properties"].items() if "description" not in field]:
        yield f"The other keys are {code_list(others)}."


def policy_keys() -> Iterator[str]:
    """Yield the table of the keys under `policies`."""
    tables = build_json_schema()["$defs"]
    rows: list[Row] = []
    for section, field in tables["Policies"]["properties"].items():
        rows += described_keys(tables[field["$ref"].rpartition("/")[2]], f"{section}.")
    yield table(("Key under `policies`", "Effect"), rows)


def unit_scales() -> Iterator[str]:
    """Yield the table of each built-in kind's unit."""
    yield table(
        ("Kind", "Whole unit", "Canonical units per whole unit"),
        (
            (f"`{kind}`", quantities.display_unit(kind), str(quantities.unit_scale(kind)))
            for kind in quantities.BASE_KINDS
        ),
    )


def plan_kinds(source: str) -> Iterator[str]:
    """Yield the table of the kinds of plan, whose purposes `source` lists."""
    purposes = dict(read_list(source, "Kinds"))
    rows = []
    for kind in PlanKind:
        name = f"`{kind.name}`"
        _, passers, endings = (code_list(str(flag.name) for flag in each) for each in kind.value)
        rows.append((name, purposes[name], passers or "Nobody", endings))
    yield table(("Kind", "Kept for", "Who may pass it", "When it ends"), rows)
