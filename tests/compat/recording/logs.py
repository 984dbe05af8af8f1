"""Record logs that end on the release's newest rules, with the digests of its decisions.

The logs come from the release's quick tests of the core, its random tester and `backlog`. For each
named rule, the first log whose decisions depend on it is stored once more as `rulesN/named/RULE`.
"""

import lzma
import sys
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import fields, replace
from pathlib import Path
from unittest.mock import patch

import msgpack
import pytest

from raftalloc.core.codec.entries import encode_entry
from raftalloc.core.machine import apply
from raftalloc.core.model.commands import Entry
from raftalloc.core.model.rules import RULES, Rules
from raftalloc.core.state.root import RULES_VERSION, State
from tests.compat.decisions import replay
from tests.compat.recording.backlog import SETTINGS, backfill_log, backlog_log
from tests.core.support.harness import Harness
from tools.statemachine.workload import Workload

TESTS = ("tests/core", "tests/conformance", "tests/test_scenarios.py")
IGNORED_TESTS = ("codec", "columnar", "encoding", "fastpath", "state", "test_golden.py")
"""Tests in `tests/core` of data structures and of the compiled kernel, which add no decisions."""
TEST_LOG_ENTRIES_MAX = 200
TEST_LOG_BYTES_MAX = 8_000
"""Longer logs of tests are searches and load tests, which replay slowly and add little."""
LOGS_PER_TEST = 2
RANDOM_SEEDS = 30
RANDOM_ENTRIES = 100

Log = list[bytes]


class HarnessLogs:
    """A pytest plugin that keeps the longest logs that each test writes through `Harness`."""

    def __init__(self) -> None:
        self.by_subject: dict[str, list[Log]] = defaultdict(list)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Iterator[None]:
        with patch.object(Harness, "__init__", autospec=True, side_effect=Harness.__init__) as init:
            result = yield
        harnesses = [call.args[0] for call in init.call_args_list]
        logs = []
        for harness in harnesses:
            if harness.state.rules_version != RULES_VERSION:
                continue
            if len(harness.history) > TEST_LOG_ENTRIES_MAX:
                continue
            try:
                logs.append(encode(harness.entries))
            except TypeError:  # No replica could receive these commands.
                print(f"skipped {item.nodeid}: a command has a field of the wrong type")
        short_logs = [log for log in logs if size(log) <= TEST_LOG_BYTES_MAX]
        subject = item.path.parent.name if item.path.parent.name != "tests" else "scenarios"
        self.by_subject[subject] += sorted(short_logs, key=size)[-LOGS_PER_TEST:]
        return result


class RuleReads:
    """Stands in for `Rules`, and notes the rules that the state machine reads."""

    def __init__(self, rules: Rules) -> None:
        self._rules = rules
        self.names: set[str] = set()

    def __getattr__(self, name: str) -> bool:
        self.names.add(name)
        return getattr(self._rules, name)


def encode(entries: list[Entry]) -> Log:
    return [encode_entry(entry) for entry in entries]


def size(log: Log) -> int:
    return sum(map(len, log))


def random_log(seed: int, first_rules: int) -> Log:
    state, log = State.genesis(), []
    entries = Workload(seed, state, first_rules, RULES_VERSION).entries()
    for index in range(1, RANDOM_ENTRIES + 1):
        entry = next(entries)
        apply(state, entry, index)
        log.append(encode_entry(entry))
    return log


def candidate_logs() -> Iterator[tuple[str, list[Log]]]:
    """Yield each subject with its logs."""
    plugin = HarnessLogs()
    ignored = [f"--ignore=tests/core/{name}" for name in IGNORED_TESTS]
    if pytest.main(["-q", *ignored, *TESTS], plugins=[plugin]):
        sys.exit("the release's tests must pass")
    newest = f"rules{RULES_VERSION}"
    for subject, logs in plugin.by_subject.items():
        yield f"{newest}/{subject}", logs
    yield f"{newest}/backfill", [encode(backfill_log(seed)) for seed in range(len(SETTINGS))]
    yield f"{newest}/backlog", [encode(backlog_log(seed)) for seed in range(len(SETTINGS))]
    yield f"{newest}/random", [random_log(seed, RULES_VERSION) for seed in range(RANDOM_SEEDS)]
    for older in range(1, RULES_VERSION):
        seeds = range(100 * older, 100 * older + RANDOM_SEEDS // 6)
        yield f"rules{older}to{RULES_VERSION}/random", [random_log(seed, older) for seed in seeds]


def without_prefixes(logs: list[Log]) -> list[Log]:
    """Drop each log that another one repeats or continues."""
    ordered = sorted(logs)
    successors = [*ordered[1:], []]
    return [
        log for log, after in zip(ordered, successors, strict=False) if after[: len(log)] != log
    ]


def depends_on(rule: str, log: Log, digests: list[bytes]) -> bool:
    """Return whether the log is decided differently with the rule switched off."""
    with patch.dict(RULES, {RULES_VERSION: replace(RULES[RULES_VERSION], **{rule: False})}):
        return any(ours != theirs for ours, theirs in zip(replay(log), digests, strict=True))


def record() -> dict[str, tuple[Log, list[bytes]]]:
    recorded, readers = {}, defaultdict(list)
    for subject, logs in candidate_logs():
        for number, log in enumerate(without_prefixes(logs)):
            reads = RuleReads(RULES[RULES_VERSION])
            with patch.dict(RULES, {RULES_VERSION: reads}):
                recorded[f"{subject}/{number}"] = decided = log, list(replay(log))
            for rule in reads.names:
                readers[rule].append(decided)
    for rule in (field.name for field in fields(Rules)):
        for log, digests in sorted(readers[rule], key=lambda decided: size(decided[0])):
            if depends_on(rule, log, digests):
                recorded[f"rules{RULES_VERSION}/named/{rule}"] = log, digests
                break
        else:
            print(f"no log depends on {rule}; see WITHOUT_LOG in tests/compat/test_named_rules.py")
    return recorded


if __name__ == "__main__":
    Path(sys.argv[1]).write_bytes(lzma.compress(msgpack.packb(record())))
