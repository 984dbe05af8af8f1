"""The work of checking a history is proportional to its size, and its progress is shown."""

import contextlib
import sys
from collections import Counter
from dataclasses import replace

from raftalloc.core.model import events as ev
from tests.tools.chaos.support import BOOKING, NODE, ended, grant
from tools.chaos import audit
from tools.chaos.checks import Entry, check_history
from tools.chaos.history import History

SMALL = (("cpu", 1), ("memory", 1))


def build_log(history: History, size: int) -> list[Entry]:
    """Hold `size` grants at once beside an open reservation, with a read and a repeated write for each."""
    steps = [[NODE, replace(BOOKING, start_ms=0), ev.ReservationOpened(9)]]
    for number in range(1, size + 1):
        steps.append([grant(number, demand=SMALL), NODE])
        index = len(steps)
        history.add("writes", "Granted", number, number, index - 1, index)
        history.add("writes", "NodeRegistered", "n", 0, index - 1, index)
        history.add("jobs", f"job{number}", 1)
        history.add("reads", index, index, "n1", number, number)
    steps += [[ended(number)] for number in range(1, size + 1)]
    return [Entry(index, 1, events) for index, events in enumerate(steps, 1)]


def count_work(size: int) -> Counter[str]:
    """Count the Python lines and SQLite instructions of a check."""
    work = Counter()

    def count_line(*_):
        work["python"] += 1
        return count_line

    with contextlib.closing(History(":memory:")) as history:
        log = build_log(history, size)
        database = history.query("SELECT 1").connection
        database.set_progress_handler(lambda: work.update(["sqlite"]), 100)
        previous = sys.gettrace()
        sys.settrace(count_line)
        try:
            violations = check_history(history, log)
        finally:
            sys.settrace(previous)
    assert violations == []
    return work


def test_four_times_the_history_takes_four_times_the_work():
    short, long = count_work(100), count_work(400)
    assert long["python"] < 4.2 * short["python"]
    assert long["sqlite"] < 4.2 * short["sqlite"]


def test_a_slow_check_reports_its_progress():
    log = [Entry(index, 0, []) for index in range(5)]
    times = iter([0, 1, 10, 11, 20, 21])
    lines = []
    assert list(audit.with_progress(log, len(log), lines.append, times.__next__)) == log
    assert lines == [
        "checked 2 of 5 log entries (40%)",
        "checked 4 of 5 log entries (80%)",
        "matching the acknowledged writes with the log",
    ]
