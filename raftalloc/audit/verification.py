"""Verify an export offline, and name the first record that is wrong.

The bytes of every line are checked, so a file that passes holds nothing that a replica did not sign.
"""

import re
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, BinaryIO, Final

from raftalloc.audit import checkpoints, export
from raftalloc.audit.chain import BrokenTrail

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftalloc.audit.checkpoints import Body, Trust

LINE_BYTES_MAX: Final = 32 << 20
_POSITION: Final = re.compile(rb'\{"index":([0-9]{1,18}),"sequence":([0-9]{1,18}),')
_LABEL: Final = re.compile(r"([0-9]{1,18})\.([0-9]{1,18}):([0-9a-f]{16})")
_BODY_TYPES: Final = {
    "filter": dict, "complete_from": str, "after": str, "next": str, "chain": str,
    "log_index": int, "log_chain": str, "records": list, "lost": list,
}  # fmt: skip


@dataclass(slots=True)
class Verified:
    """A summary of authentic audit data.

    Attributes:
        count: The number of records in an export, or of log entries in an archive.
        signers: The replicas that signed it. Empty if any part is unsigned.
        log_index, log_chain: The last log entry that it covers, and the log's chain there.
        complete_from: The time before which the replica had no records, or "".
        conditions: The filter of an export.
        lost: A sentence for each period in it that a restore lost.
    """

    cluster_id: str = ""
    count: int = 0
    signers: list[str] = field(default_factory=list)
    is_signed: bool = True
    signed_at: str = ""
    log_index: int = 0
    log_chain: str = ""
    complete_from: str = ""
    conditions: Body = field(default_factory=dict)
    lost: list[str] = field(default_factory=list)

    def add(self, body: Body, count: int) -> None:
        """Account for a verified checkpoint."""
        self.cluster_id, self.signed_at = body["cluster_id"], body["signed_at"]
        self.log_index, self.log_chain = body["log_index"], body["log_chain"]
        self.count += count
        self.is_signed = self.is_signed and bool(body["certificates"])
        self.signers = sorted({*self.signers, body["replica_id"]}) if self.is_signed else []


def verify_export(file: BinaryIO, trust: Trust) -> Verified:
    """Check a whole export. Raises BrokenTrail at the first fault."""
    return _Verifier(file, trust).run()


class _Verifier:
    def __init__(self, file: BinaryIO, trust: Trust) -> None:
        self._lines: Iterator[bytes] = iter(partial(file.readline, LINE_BYTES_MAX), b"")
        self._trust = trust
        self._number = 0
        self._chain = export.CHAIN_START
        self._cursor = ""
        self._result = Verified()
        self._last = "the start of the file"

    def run(self) -> Verified:
        while True:
            body = self._read_checkpoint()
            labels = [_LABEL.fullmatch(str(label)) for label in body["records"]]
            expected = [(int(each[1]), int(each[2]), each[3]) for each in labels if each]
            for slot in range(len(expected)):
                self._read_record(expected, slot)
            if self._chain.hex() != body["chain"]:
                raise self._fault("altered", f"the records up to {self._last} were altered")
            self._result.add(body, len(expected))
            self._cursor = body["next"]
            if not self._cursor:
                break
        if self._next_line():
            raise self._fault("inserted", "text was added after the end of the export")
        return self._result

    def _next_line(self) -> bytes:
        self._number += 1
        return next(self._lines, b"")

    def _fault(self, problem: str, message: str, index: int = 0, sequence: int = -1) -> BrokenTrail:
        return BrokenTrail(problem, message, index=index, sequence=sequence, line=self._number)

    def _read_checkpoint(self) -> Body:
        line = self._next_line()
        if self._number == 1:
            self._check_start(line)
        elif not line.endswith(b"\n"):
            raise self._fault("truncated", f"the file is cut off after {self._last}")
        elif not line.startswith(checkpoints.PREFIX):
            raise self._misplaced_part(line)
        try:
            body = self._trust.verify(line, export.FORMAT)
        except BrokenTrail as error:
            raise self._fault(error.problem, str(error)) from error
        body.setdefault("lost", [])
        if any(type(body.get(key)) is not kind for key, kind in _BODY_TYPES.items()):
            raise self._fault("altered", "the checkpoint was altered")
        result = self._result
        if self._number == 1:
            result.cluster_id, result.conditions = body["cluster_id"], body["filter"]
            result.complete_from = body["complete_from"]
            result.lost = list(map(str, body["lost"]))
        if body["after"] != self._cursor:
            raise self._misplaced_part(line)
        if (body["cluster_id"], body["filter"]) != (result.cluster_id, result.conditions):
            raise self._fault("inserted", f"the records after {self._last} are of another export")
        return body

    def _check_start(self, line: bytes) -> None:
        if line.endswith(b"\r\n") or line.startswith((b"\xef\xbb\xbf", b"\xff\xfe", b"\xfe\xff")):
            problem = "the line endings or the encoding were converted; copy the file as binary"
            raise self._fault("altered", problem)
        if _POSITION.match(line):
            raise self._fault("missing", "the first checkpoint is missing")
        if not line.startswith(checkpoints.PREFIX):
            raise self._fault("unreadable", "this is not a file from `raftalloc audit export`")

    def _misplaced_part(self, line: bytes) -> BrokenTrail:
        """Explain a line that stands where the next checkpoint should."""
        link = f'"after":"{self._cursor}"'.encode()
        if not any(link in later for later in self._lines):
            return self._fault("missing", f"a checkpoint or records after {self._last} are missing")
        if line.startswith(checkpoints.PREFIX) or self._number == 1:
            return self._fault("reordered", f"the records after {self._last} are out of order")
        return self._fault("inserted", f"a line was inserted or moved here, after {self._last}")

    def _read_record(self, expected: list[tuple[int, int, str]], slot: int) -> None:
        index, sequence, digest = expected[slot]
        line = self._next_line()
        content = export.content_of(line)
        chain = export.next_chain(self._chain, content)
        name = f"record {index}.{sequence}"
        if export.short_digest(content) != digest or export.to_line(content, chain) != line:
            problem, message = self._diagnose(line, expected, slot)
            raise self._fault(problem, message.format(name), index, sequence)
        self._chain = chain
        self._last = name

    def _diagnose(
        self, line: bytes, expected: list[tuple[int, int, str]], slot: int
    ) -> tuple[str, str]:
        """Explain a line that is not the expected record, using the rest of the file."""
        index, sequence, digest = expected[slot]
        if not line.endswith(b"\n") and len(line) < LINE_BYTES_MAX:
            return "truncated", "the file is cut off at {}"
        match = _POSITION.match(line)
        position = (int(match[1]), int(match[2])) if match else (0, 0)
        is_later = position > expected[-1][:2] or _digest(line) in {
            later for *_, later in expected[slot + 1 :]
        }
        is_genuine = is_later or line.startswith(checkpoints.PREFIX)
        found = next((at for at, later in enumerate(self._lines) if _digest(later) == digest), None)
        if found is None:
            return ("missing", "{} is missing") if is_genuine else ("altered", "{} was altered")
        if is_genuine and position != (index, sequence):
            return "reordered", f"{{}} is out of order: it is on line {self._number + found + 1}"
        return "inserted", "a line was inserted before {}"


def _digest(line: bytes) -> str:
    return export.short_digest(export.content_of(line))
