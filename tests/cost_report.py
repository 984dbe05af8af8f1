"""A pytest plugin that reports the CPU time of tests, including that of their child processes.

A shared fixture counts towards the tests during which it runs. Processes that outlive their parent are missed.
"""

import contextlib
import os
import time
from collections import defaultdict

import psutil
import pytest

_SCAN_INTERVAL_S = 0.2
"""Listing the running children costs more than most tests do."""


class CostReport:
    """Measures in the process that runs a test, and adds up in the one that prints the summary."""

    def __init__(self, rows):
        self._rows = rows
        self._cpu_s = defaultdict(float)
        self._elapsed_s = defaultdict(float)
        self._scanned_at = 0.0
        self._children_s = 0.0
        self._reported_s = 0.0

    def pytest_collection_finish(self):
        self._take_cpu_s()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, call):
        report = yield
        if call.when == "teardown":
            report.cpu_s = self._take_cpu_s()
        return report

    def pytest_runtest_logreport(self, report):
        self._cpu_s[report.nodeid] += getattr(report, "cpu_s", 0.0)
        self._elapsed_s[report.nodeid] += report.duration

    def pytest_terminal_summary(self, terminalreporter):
        groupings = {
            "total cost": lambda _: "all tests",
            "costliest files": lambda test: test.partition("::")[0],
            "costliest functions": lambda test: test.partition("[")[0],
            "costliest single tests": lambda test: test,
        }
        for title, group_of in groupings.items():
            terminalreporter.section(title)
            terminalreporter.line("   CPU s elapsed s  tests")
            for cpu_s, elapsed_s, count, name in self._costliest(group_of):
                terminalreporter.line(f"{cpu_s:8.1f} {elapsed_s:9.1f} {count:6}  {name}")

    def _costliest(self, group_of):
        groups = defaultdict(list)
        for test in self._cpu_s:
            groups[group_of(test)].append(test)
        rows = []
        for name, tests in groups.items():
            cpu_s = sum(self._cpu_s[test] for test in tests)
            elapsed_s = sum(self._elapsed_s[test] for test in tests)
            rows.append((cpu_s, elapsed_s, len(tests), name))
        return sorted(rows, reverse=True)[: self._rows]

    def _take_cpu_s(self):
        """Return the CPU time since the previous call."""
        if time.perf_counter() - self._scanned_at > _SCAN_INTERVAL_S:
            self._children_s = _children_cpu_s()
            self._scanned_at = time.perf_counter()
        before_s = self._reported_s
        self._reported_s = time.process_time() + self._children_s
        return max(0.0, self._reported_s - before_s)


def _children_cpu_s():
    """Return the CPU time of the exited and the running descendants."""
    own = os.times()
    total_s = own.children_user + own.children_system
    for child in psutil.Process().children(recursive=True):
        with contextlib.suppress(psutil.Error):
            times = child.cpu_times()
            total_s += times.user + times.system + times.children_user + times.children_system
    return total_s
