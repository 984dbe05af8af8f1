"""The reference page of the exported PostgreSQL tables, from their commented definitions."""

import re
from typing import TYPE_CHECKING, Final

from raftalloc.integrations.postgres.schema import DEFINITION
from scripts.reference.markdown import inline, table

if TYPE_CHECKING:
    from collections.abc import Iterator

    from scripts.reference.markdown import Row

TABLE: Final = re.compile(r"(?ms)((?:^-- [^\n]*\n)*)^CREATE TABLE (\w+) \(\n(.*?)^\);")
COLUMN: Final = re.compile(r"(?m)^ +([a-z_0-9]+) (\w+)(.*?)(?: -- (.*))?$")
PRIMARY_KEY: Final = re.compile(r"PRIMARY KEY \((.*)\)")


def postgresql_page() -> Iterator[str]:
    """Yield a section for each table."""
    yield "# PostgreSQL tables"
    yield (
        "The [exporter](../guides/export.md#postgresql) creates these tables. Amounts are in whole "
        "units, such as cores and GB. The `usage` and `cost` tables have one row per hour (UTC), or "
        "per day for a period that the cluster kept only by day when it was first exported. Their "
        "`team` is the quota's ancestor below `root` at the time."
    )
    for comment, name, body in TABLE.findall(DEFINITION):
        if not comment:
            raise SystemExit(f"docs: the table {name} has no comment")
        yield f"## {name}"
        yield inline(re.sub(r"(?m)^-- ", "", comment))
        yield table(("Column", "Type", "Meaning"), column_rows(body))


def column_rows(body: str) -> Iterator[Row]:
    """Yield the name, type and comment of each column in a table's definition."""
    composite_key = PRIMARY_KEY.search(body)
    key_columns = composite_key[1].split(", ") if composite_key else []
    for name, sql_type, constraints, comment in COLUMN.findall(body):
        if name in key_columns or "PRIMARY KEY" in constraints:
            yield f"`{name}`", f"{sql_type}, key", comment
        elif "NOT NULL" in constraints:
            yield f"`{name}`", sql_type, comment
        else:
            yield f"`{name}`", f"{sql_type} or null", comment
