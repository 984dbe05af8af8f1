"""The clients' observations and a copy of the event log, in SQLite, because a soak's do not fit in memory.

In every table, `floor` is the highest log index that any client had seen when the call began.
"""

import sqlite3
from collections import defaultdict
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from pathlib import Path

PROGRESS: Final = -1
"""The `sequence` of a delivery that only reports a watch's progress."""
_BUFFERED_ROWS: Final = 1000
_SCHEMA: Final = """
PRAGMA journal_mode = OFF;
PRAGMA synchronous = OFF;
CREATE TABLE writes (kind, subject, token, floor, log_index);
CREATE TABLE jobs (workflow, members);
CREATE TABLE reads (log_index, floor, replica, allocations, memory);
CREATE TABLE deliveries (watch, log_index, sequence, type, subject);
CREATE TABLE permits (began, ended);
CREATE TABLE refused_draws (log_index, floor, reservation_id, code);
CREATE TABLE rollups (until_ms, replica, totals_json);
CREATE TABLE blocks (log_index INTEGER PRIMARY KEY, block);
CREATE TABLE effects (kind, subject, token, log_index);
"""


class History:
    """Append-only tables. The checker fills `effects` from `blocks`."""

    def __init__(self, path: Path | str) -> None:
        """Create the database."""
        self._database = sqlite3.connect(path, check_same_thread=False)
        self._database.executescript(_SCHEMA)
        self._buffers: dict[str, list[tuple[Any, ...]]] = defaultdict(list)

    def add(self, table: str, *row: Any) -> None:
        """Append a row."""
        self._buffers[table].append(row)
        if len(self._buffers[table]) >= _BUFFERED_ROWS:
            self._flush()

    def query(self, statement: str, *parameters: Any) -> sqlite3.Cursor:
        """Run a statement on all rows added so far."""
        self._flush()
        return self._database.execute(statement, parameters)

    def count(self, table: str, condition: str = "1") -> int:
        """Count a table's rows."""
        return self.query(f"SELECT count(*) FROM {table} WHERE {condition}").fetchone()[0]

    def close(self) -> None:
        """Save and close the database."""
        self._flush()
        self._database.commit()
        self._database.close()

    def _flush(self) -> None:
        while self._buffers:
            table, rows = self._buffers.popitem()
            marks = ",".join("?" * len(rows[0]))
            self._database.executemany(f"INSERT INTO {table} VALUES ({marks})", rows)
