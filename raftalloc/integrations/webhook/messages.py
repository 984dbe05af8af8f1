"""Combine alerts into the bodies of posts."""

from typing import TYPE_CHECKING, Final

from raftalloc.integrations.export.availability import to_json
from raftalloc.values.times import iso_time

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from raftalloc.integrations.webhook.alerts import Alert

TEXT_CHARACTERS_MAX: Final = 3_900
"""Leaves room for the count of omitted alerts. Slack splits a text of over 4,000 characters."""
FACTS_BYTES_MAX: Final = 250_000
"""Mattermost refuses a body of over 300,000 bytes by default, and a retry would not help."""


def compose(cluster_id: str, alerts: Iterable[Alert]) -> Iterator[str]:
    """Yield one JSON body for the alerts, or several if it would be too large."""
    lines: list[str] = []
    records: list[object] = []
    size = 0
    for alert in alerts:
        record = {"type": alert.type, "time": iso_time(alert.at_ms), "cluster_id": cluster_id}
        record_with_facts = {**record, **alert.facts}
        record_size = len(to_json(record_with_facts).encode()) + 1
        if size + record_size > FACTS_BYTES_MAX:
            yield _to_body(lines, records)
            lines, records, size = [], [], 0
        lines.append(alert.text)
        records.append(record_with_facts)
        size += record_size
    if records:
        yield _to_body(lines, records)


def _to_body(lines: Sequence[str], records: Sequence[object]) -> str:
    # Chat servers interpret other top-level keys, such as `type`.
    return to_json({"text": _summarize(lines), "alerts": records})


def _summarize(lines: Sequence[str]) -> str:
    length = 0
    for count, line in enumerate(lines):
        length += len(line) + 1
        if length > TEXT_CHARACTERS_MAX:
            omitted = f"Alerts not shown: {len(lines) - count} of {len(lines)}."
            return "\n".join([*lines[:count], omitted])
    return "\n".join(lines)
