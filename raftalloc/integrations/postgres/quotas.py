"""Replace the contents of the quota tables. Unchanged rows are not rewritten."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.integrations.export.availability import Document
    from raftalloc.integrations.postgres.database import Transaction


async def write_quotas(transaction: Transaction, quotas: Sequence[Document]) -> None:
    resources = [
        {"quota": quota["name"], "kind": kind, **amounts}
        for quota in quotas
        for kind, amounts in quota["resources"].items()
    ]
    await transaction.execute_json(_replace_rows("quotas", "name"), quotas)
    await transaction.execute_json(_replace_rows("quota_resources", "quota, kind"), resources)


def _replace_rows(table: str, key: str) -> str:
    # Reading the count makes the deletion finish before the insertion starts.
    return f"""
        WITH latest AS (SELECT * FROM jsonb_populate_recordset(NULL::{table}, %s::jsonb)),
        deleted AS (
            DELETE FROM {table}
            WHERE ({key}) IN (SELECT {key} FROM (TABLE {table} EXCEPT TABLE latest) AS outdated)
            RETURNING 1
        )
        INSERT INTO {table}
        SELECT * FROM (TABLE latest EXCEPT TABLE {table}) AS changed
        WHERE (SELECT count(*) FROM deleted) >= 0
    """
