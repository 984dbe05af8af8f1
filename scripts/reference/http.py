"""The tables of the HTTP API, from its OpenAPI description."""

from typing import TYPE_CHECKING, Any, Final

import yaml

from scripts.reference import ROOT
from scripts.reference.markdown import Row, table

if TYPE_CHECKING:
    from collections.abc import Iterator

OPENAPI: Final = "raftalloc/integrations/proxy/leases/openapi.yaml"


def _read_description() -> Any:
    return yaml.safe_load((ROOT / OPENAPI).read_text("utf-8"))


def calls() -> Iterator[str]:
    """Yield the table of the calls."""
    rows: list[Row] = []
    for path, operations in _read_description()["paths"].items():
        for method, operation in operations.items():
            if method != "parameters":
                purpose = f"{operation['summary']} {operation.get('description', '')}"
                rows.append((f"`{method.upper()} {path}`", purpose.strip()))
    yield table(("Call", "Purpose"), rows)


def fields(name: str) -> Iterator[str]:
    """Yield the table of one schema's fields."""
    properties = _read_description()["components"]["schemas"][name]["properties"]
    rows = [(f"`{key}`", field["description"]) for key, field in properties.items()]
    yield table((f"Field of `{name}`", "Meaning"), rows)
