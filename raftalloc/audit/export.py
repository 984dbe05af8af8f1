"""The export format: JSON lines in parts, each a signed checkpoint followed by its records.

A record's line ends with `chain`, the SHA-256 of the previous `chain` and the line without that key.
The checkpoint fixes the chain at the end of its part. It also lists a short digest of each record,
so the first bad record can be named even if the chain was recomputed.

The chain starts as 32 zero bytes, and does not cover newlines. A checkpoint's `after` repeats the
previous one's `next`.
"""

import re
from dataclasses import dataclass
from hashlib import sha256
from typing import TYPE_CHECKING, Final

from raftalloc.values.times import iso_time

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.api.audit_record import AuditRecord
    from raftalloc.audit.checkpoints import Body
    from raftalloc.audit.records import RecordFilter

FORMAT: Final = "raftalloc-audit 1"
CHAIN_START: Final = bytes(32)
_CHAIN_KEY: Final = b',"chain":"'
_SUFFIX_BYTES: Final = len(_CHAIN_KEY) + 64 + len(b'"}\n')
_NUMBER: Final = "([0-9]{1,18})"
_CURSOR: Final = re.compile(
    rf"{_NUMBER}\.{_NUMBER}:{_NUMBER}:([0-9a-f]{{64}}):{_NUMBER}:((?:[0-9a-f]{{64}})?)"
)


@dataclass(frozen=True, slots=True)
class ExportCursor:
    """The state between two parts. Checkpoints sign it, so a forged one breaks their sequence.

    Attributes:
        index, sequence: The position of the next record.
        head_index: The last log index that the export covers.
        chain: The records' hash chain so far.
        log_index, log_chain: The last whole block that was read, and the log's chain there.
    """

    index: int
    sequence: int
    head_index: int
    chain: bytes
    log_index: int
    log_chain: bytes

    def __str__(self) -> str:
        return (
            f"{self.index}.{self.sequence}:{self.head_index}:{self.chain.hex()}"
            f":{self.log_index}:{self.log_chain.hex()}"
        )

    @classmethod
    def parse(cls, text: str) -> ExportCursor | None:
        """Reverse `str`, or return None."""
        match = _CURSOR.fullmatch(text)
        if match is None:
            return None
        index, sequence, head_index, chain, log_index, log_chain = match.groups()
        position = int(index), int(sequence), int(head_index)
        return cls(*position, bytes.fromhex(chain), int(log_index), bytes.fromhex(log_chain))


@dataclass(frozen=True, slots=True)
class ChainedRecords:
    """The lines of a part's records, their labels for the checkpoint, and the chain after them."""

    data: bytes
    labels: list[str]
    chain: bytes


def chain_records(records: Sequence[AuditRecord], chain: bytes) -> ChainedRecords:
    """Encode records and extend the chain."""
    lines = []
    labels = []
    for record in records:
        content = record.to_json().encode()
        chain = next_chain(chain, content)
        lines.append(to_line(content, chain))
        labels.append(f"{record.log_index}.{record.sequence}:{short_digest(content)}")
    return ChainedRecords(b"".join(lines), labels, chain)


def describe_filter(wanted: RecordFilter) -> Body:
    """Return the conditions of an export, as its checkpoints state them."""
    return {
        "since": iso_time(wanted.since_ms) if wanted.since_ms else "",
        "until": iso_time(wanted.until_ms) if wanted.until_ms else "",
        "principal": wanted.principal,
        "kinds": sorted(wanted.kinds),
        "name": wanted.name,
        **({"name_contains": wanted.name_contains} if wanted.name_contains else {}),
        **({"principal_contains": wanted.principal_contains} if wanted.principal_contains else {}),
        **({"excluded_events": sorted(wanted.excluded_events)} if wanted.excluded_events else {}),
    }


def next_chain(chain: bytes, content: bytes) -> bytes:
    """Extend the chain by a record's JSON."""
    return sha256(chain + content).digest()


def short_digest(content: bytes) -> str:
    """Identify a record within its part. Integrity rests on the full chain."""
    return sha256(content).hexdigest()[:16]


def to_line(content: bytes, chain: bytes) -> bytes:
    """Append the chain to a record's JSON."""
    return b'%s%s%s"}\n' % (content[:-1], _CHAIN_KEY, chain.hex().encode())


def content_of(line: bytes) -> bytes:
    """Reverse `to_line`."""
    return line[:-_SUFFIX_BYTES] + b"}"
