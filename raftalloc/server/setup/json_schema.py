"""Derive the JSON Schema for editors from the schema that validates files."""

from collections.abc import Sequence
from typing import Any, Final

from raftalloc.api.quota_fields import FIELDS
from raftalloc.config.schema.file import ConfigFile
from raftalloc.config.setup import QUOTA_FAMILIES
from raftalloc.core.model.quantities import BASE_KINDS, PROVIDER, display_unit, kind_scope

_LENIENT: Final = {
    "object": ["object", "null"],
    "integer": ["integer", "string"],
    "boolean": ["boolean", "string"],
}
"""The loader also reads an empty section, `80%` and `yes`."""


def build_json_schema() -> dict[str, Any]:
    """Return the schema, with the quota settings and resource kinds that the API's parsers check."""
    schema: dict[str, Any] = ConfigFile.model_json_schema()
    tables = schema["$defs"]
    for name in ("Node", "Provider"):
        kinds = [
            each for each in BASE_KINDS if (kind_scope(each) == PROVIDER) == (name == "Provider")
        ]
        _allow_kinds(tables[name], kinds)
        tables[name]["additionalProperties"] = {"type": "number", "description": "A custom kind."}
    tables["Provider"]["patternProperties"][r"^cache\."] = {}
    settings = {
        "parent": "The parent quota.",
        "weight": "Fair-share weight, in steps of 0.001. Weight 0 sorts last once the quota holds anything.",
        "limits": "Limits by kind.",
    }
    settings |= {each.key: each.help for each in FIELDS}
    tables["Quota"] = {"type": "object", "properties": {}}
    for name in ("Quota", "_GlobalQuota"):
        tables[name]["properties"] |= {key: {"description": text} for key, text in settings.items()}
        _allow_kinds(tables[name], BASE_KINDS)
        tables[name]["patternProperties"][r"^max_|_per_agent$|^gpu:|\.\*$"] = {}
    for family in (
        schema["properties"]["quotas"],
        *map(tables["limits"]["properties"].get, QUOTA_FAMILIES),
    ):
        family["additionalProperties"] = {"$ref": "#/$defs/Quota"}
    _tidy(schema)
    return {
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "title": "raftalloc configuration",
        **schema,
    }


def _allow_kinds(table: dict[str, Any], kinds: Sequence[str]) -> None:
    table["properties"] |= {kind: {"description": f"In {display_unit(kind)}."} for kind in kinds}
    table["patternProperties"] = {rf"^({'|'.join(kinds)})\.": {}}
    table["additionalProperties"] = False


def _tidy(schema: dict[str, Any]) -> None:
    """Drop generated titles and empty hints, and widen the types."""
    schema.pop("title", None)
    for key in ("default", "examples"):
        if not schema.get(key):
            schema.pop(key, None)
    if isinstance(schema.get("type"), str):
        schema["type"] = _LENIENT.get(schema["type"], schema["type"])
    inner = [schema.get("items"), schema.get("additionalProperties"), *schema.get("anyOf", ())]
    for each in (*inner, *schema.get("properties", {}).values(), *schema.get("$defs", {}).values()):
        if isinstance(each, dict):
            _tidy(each)
