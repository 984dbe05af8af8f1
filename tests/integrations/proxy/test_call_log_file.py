"""The call log's file follows a rotation, and counts the lines that it loses."""

import errno
import os

import pytest

from raftalloc.errors import InvalidRequest
from raftalloc.integrations.llm.records import format_cost
from raftalloc.integrations.proxy import call_log
from raftalloc.integrations.proxy.call_log import CallLog
from tests.integrations.llm.support import eventually


def test_log_appends_and_follows_a_rotation(tmp_path):
    path, rotated = tmp_path / "calls", tmp_path / "calls.1"
    path.write_text("old\n")
    log = CallLog(path)
    log.append("a")
    eventually(path.read_text, "old\na\n")
    path.rename(rotated)
    log.append("b")
    log.close()
    assert (rotated.read_text(), path.read_text(), log.lost) == ("old\na\n", "b\n", 0)
    assert path.stat().st_mode & 0o777 == 0o600


def test_path_that_cannot_be_opened_is_an_error(tmp_path):
    with pytest.raises(InvalidRequest, match="call_log"):
        CallLog(tmp_path / "missing" / "calls")


def test_full_disk_loses_whole_lines_and_says_so(tmp_path, monkeypatch, caplog):
    path = tmp_path / "calls"
    log = CallLog(path)
    space, write = [8], os.write

    def write_within_space(descriptor, data):
        if descriptor != log._descriptor:
            return write(descriptor, data)
        if not space[0]:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        written = write(descriptor, data[: space[0]])
        space[0] -= written
        return written

    monkeypatch.setattr(os, "write", write_within_space)
    for line in ("first", "second", "third"):
        log.append(line)
    eventually(lambda: log.lost, 2)
    space[0] = 100
    log.append("fourth")
    log.close()
    assert path.read_text() == "first\nfourth\n"
    assert "No space left" in caplog.text
    assert "lost 2 lines in all" in caplog.text


def test_queue_is_bounded(tmp_path, monkeypatch):
    monkeypatch.setattr(call_log, "QUEUED_LINES_MAX", 0)
    log = CallLog(tmp_path / "calls")
    log.append("a")
    log.close()
    assert log.lost == 1


def test_cost_has_no_exponent():
    texts = [format_cost(each) for each in (0, 1, 10**13, 15 * 10**11)]
    assert texts == ["0", "0.000000000001", "10", "1.5"]
