"""Command-line options, Hypothesis profiles and fixtures for all tests."""

import asyncio
import contextlib
import gc
import itertools
import os
import re
import shutil
import socket
import subprocess
from typing import TYPE_CHECKING, Any, Protocol

import pytest
from hypothesis import HealthCheck, given, settings, strategies

from raftalloc.cli.replicas import ports
from raftalloc.config import discovery
from raftalloc.core.codec.entries import decode_entry
from raftalloc.runtime.memory import gc_paused
from raftalloc.service.fsm.entry_cache import EntryCache
from tests import main_tier, rotation
from tests.cost_report import CostReport
from tests.isolation import WANTS_NO_COLOR, isolate_environment
from tests.marks import ALL_VARIABLE, LONG_VARIABLE, WITHOUT_NUMBA, skip_or_fail
from tools.chaos.power import NoPowerDisk, PowerDisk, unavailable_reason
from tools.support.forking.launcher import forked_children
from tools.support.namespaces import require as require_namespaces
from tools.support.volumes import small_volume
from tools.support.waiting import WAIT_TIMEOUT_S

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Generator, Iterator
    from pathlib import Path

    from raftalloc.core.model.commands import Entry

_CLEANUP_TIMEOUT_S = 10.0
_CLEANUP_ITERATIONS_MAX = 10
_QUICK_EXAMPLES = 25
_LONG_TIMEOUT_S = 6 * 3600
_SERVER_FIXTURES = {"plane", "postgres_server", "redis", "program", "shared_cluster"}
_SLOW_FILE = re.compile(r"^pytestmark = .*pytest\.mark\.(slow|heavy)", re.MULTILINE)
_CPU_BOUND_PATHS = (
    "tests/analytics/",
    "tests/client/throttle/test_pacing.py",
    "tests/client/throttle/test_state.py",
    "tests/concepts/",
    "tests/core/",
    "tests/conformance/",
    "tests/compat/test_decisions.py",
    "tests/compat/test_named_rules.py",
    "tests/scenarios/",
    "tests/test_scenarios.py",
    "tests/values/",
    "tests/tools/simulation/",
)
_FAST_PATH_PATHS = (
    "tests/cluster/test_compaction.py",
    "tests/cluster/test_divergence.py",
    "tests/cluster/test_herd.py",
    "tests/cluster/test_local_cluster.py",
    "tests/cluster/test_upgrade.py",
    "tests/core/",
    "tests/random_api/",
    "tests/replay/",
    "tests/server/wiring/",
    "tests/service/",
    "tests/tools/bench/",
    "tests/tools/chaos/",
    "tests/tools/fuzz/",
    "tests/tools/simulation/",
)
"""The tests whose child processes handle batches, and so load the compiled kernel."""
_FRESH_INTERPRETER_PATHS = (
    "tests/cli/commands/cluster/test_up.py",
    "tests/cli/test_main.py",
    "tests/cli/test_startup.py",
    "tests/cluster/test_encryption.py",
    "tests/cluster/test_upgrade.py",
    "tests/compat/",
    "tests/server/test_main.py",
    "tests/server/wiring/test_jit_warmup.py",
    "tests/test_packaging.py",
    "tests/tools/bench/",
)
"""The tests of start-up, installation and upgrades, and those that read a child's command line in /proc."""

isolate_environment()

# Deadlines are unreliable on shared machines. CI uses fixed examples, so that failures reproduce.
_SHARED = {"deadline": None, "print_blob": True, "suppress_health_check": [HealthCheck.too_slow]}
settings.register_profile("ci", derandomize=True, **_SHARED)
settings.register_profile("local", derandomize=False, **_SHARED)
settings.load_profile("ci" if os.environ.get("CI") else "local")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--all", action="store_true", help="also run the tests marked slow or heavy")
    parser.addoption("--rewrite", action="store_true", help="regenerate expected-output files")
    parser.addoption("--long", action="store_true", help="--all, with long randomized campaigns")
    parser.addoption(
        "--rotation",
        type=int,
        metavar="TURN",
        help="of the heavy tests, run only this turn's fortieth",
    )
    parser.addoption(
        "--sample-slow", action="store_true", help="with --rotation, also rotate the slow tests"
    )
    parser.addoption("--costs", type=int, metavar="N", help="list the N costliest files and tests")


def pytest_configure(config: pytest.Config) -> None:
    if WANTS_NO_COLOR and config.option.color == "auto":
        config.option.color = "no"
    if rows := config.getoption("--costs"):
        config.pluginmanager.register(CostReport(rows))
    if config.getoption("--long"):
        os.environ[LONG_VARIABLE] = "1"
        config.option.all = True
        settings.load_profile("local")  # A campaign looks for new examples, also in CI.
    if config.getoption("--all"):
        os.environ[ALL_VARIABLE] = "1"
    else:
        settings.register_profile("quick", settings.default, max_examples=_QUICK_EXAMPLES)
        settings.load_profile("quick")


def _initialize_hypothesis() -> None:
    """Run one example. The first looks for references to its generator, which `gc.freeze` would hide."""
    settings(database=None)(given(strategies.none())(lambda _: None))()


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the imported modules and collected tests out of every garbage collection."""
    _initialize_hypothesis()
    with gc_paused():
        result = yield
    gc.freeze()
    gc.set_threshold(10_000)
    return result


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Keep a run from importing files that have only tests of higher tiers."""
    if main_tier.is_selected(config) and not main_tier.includes(collection_path):
        return True
    if config.getoption("--all") or not collection_path.match("test_*.py"):
        return None
    return True if _SLOW_FILE.search(collection_path.read_text("utf-8")) else None


def pytest_itemcollected(item: pytest.Function) -> None:
    """Add the markers that follow from a test's location and fixtures."""
    if _SERVER_FIXTURES.intersection(item.fixturenames) or item.get_closest_marker("heavy"):
        item.add_marker("slow")
    if main_tier.includes(item.path):
        item.add_marker("main")
    uses_real_time = "run" in item.fixturenames or hasattr(item.module, "subprocess")
    if item.nodeid.startswith(_CPU_BOUND_PATHS) and not uses_real_time:
        item.add_marker("cpu_bound")
    # pytest-timeout would let a test's own limit override the command line.
    timeout = item.config.getoption("--timeout")
    if timeout is not None or item.config.getoption("--long"):
        item.add_marker(
            pytest.mark.timeout(_LONG_TIMEOUT_S if timeout is None else timeout), append=False
        )


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deselect the tests of higher tiers, and schedule the files with slow tests first.

    An idle worker steals from the end of another's queue. With this order, clusters of real
    processes rarely overlap, and a file's tests stay together to share their fixtures.
    """
    for option, marker in (("--long", "long"), ("--all", "slow")):
        if not config.getoption(option):
            _deselect(config, items, [item for item in items if item.get_closest_marker(marker)])
    if (turn := config.getoption("--rotation")) is not None:
        _deselect(config, items, _find_out_of_turn(config, items, turn))
    if hasattr(config, "workerinput"):
        long = {i.path for i in items if any(map(i.get_closest_marker, ("slow", "cluster")))}
        items.sort(key=lambda item: item.path not in long)


def _find_out_of_turn(
    config: pytest.Config, items: list[pytest.Item], turn: int
) -> list[pytest.Item]:
    slow = [item for item in items if item.get_closest_marker("slow")]
    heavy = {item.nodeid for item in slow if item.get_closest_marker("heavy")}
    due = {item.nodeid for item in slow} - heavy
    if config.getoption("--sample-slow"):
        due = rotation.sample_slow(due, turn)
    due.update(test_id for test_id in heavy if rotation.is_due(test_id, turn))
    return [item for item in slow if item.nodeid not in due]


def _deselect(config: pytest.Config, items: list[pytest.Item], unwanted: list[pytest.Item]) -> None:
    config.hook.pytest_deselected(items=unwanted)
    unwanted_set = set(unwanted)
    items[:] = [item for item in items if item not in unwanted_set]


def pytest_terminal_summary(
    terminalreporter: pytest.TerminalReporter, config: pytest.Config
) -> None:
    if main_tier.is_selected(config):
        terminalreporter.line(main_tier.HINT)


@pytest.fixture(scope="session", autouse=True)
def _config_homes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Iterator[str]]:
    """Yield unused values for XDG_CONFIG_HOME. Shared fixtures run with the first."""
    root = tmp_path_factory.mktemp("config-homes")
    homes = (str(root / str(number)) for number in itertools.count())
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_CONFIG_HOME", next(homes))
        yield homes


@pytest.fixture(scope="session", autouse=True)
def _empty_working_directory(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Hide a cluster or embedded data that the user has in or above the source tree."""
    with contextlib.chdir(tmp_path_factory.mktemp("working-directory")):
        yield


@pytest.fixture(scope="session", autouse=True)
def _closed_default_ports() -> Iterator[None]:
    """Send a command that finds no cluster to a closed port, because the default ones may be the user's."""
    with socket.socket() as closed, pytest.MonkeyPatch.context() as patch:
        closed.bind((ports.HOST, 0))
        host, port = closed.getsockname()
        unreachable = discovery.FoundCluster((f"{host}:{port}",), discovery.Source("default"))
        patch.setattr(discovery, "DEFAULT_CLUSTER", unreachable)
        yield


@pytest.fixture(scope="session", autouse=True)
def _cached_entries_are_exact() -> Iterator[None]:
    """Stop any replica in this process that applies an entry other than the one that its followers decode."""
    decode = EntryCache.decode

    def decode_and_compare(cache: EntryCache, data: bytes) -> Entry:
        cached = cache._entry
        entry = decode(cache, data)
        # Unlike equality, the text tells True from 1, and a numpy number from a plain one.
        assert entry is not cached or repr(entry) == repr(decode_entry(data))
        return entry

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(EntryCache, "decode", decode_and_compare)
        yield


@pytest.fixture(scope="module", autouse=True)
def _children_without_kernel(request: pytest.FixtureRequest) -> Iterator[None]:
    """Save each replica process the seconds that it takes to load a kernel that it would not use."""
    with pytest.MonkeyPatch.context() as patch:
        if not request.node.nodeid.startswith(_FAST_PATH_PATHS):
            patch.setenv("PYTHONPATH", WITHOUT_NUMBA, prepend=os.pathsep)
        yield


@pytest.fixture(scope="module", autouse=True)
def _forked_children(
    request: pytest.FixtureRequest, _children_without_kernel: None
) -> Iterator[None]:
    """Save replicas, workers and commands the time that their imports take."""
    is_fresh = request.node.nodeid.startswith(_FRESH_INTERPRETER_PATHS)
    with contextlib.nullcontext() if is_fresh else forked_children():
        yield


@pytest.fixture(autouse=True)
def _own_config_home(_config_homes: Iterator[str]) -> Iterator[None]:
    """Hide the saved connection and running allocators of the user and of other tests."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_CONFIG_HOME", next(_config_homes))
        yield


class Run(Protocol):
    """Runs a coroutine on a new event loop."""

    def __call__[T](self, coroutine: Coroutine[Any, Any, T], timeout: float = WAIT_TIMEOUT_S) -> T:
        """Return its result. Fail if it times out or leaves tasks running."""


class Ports(Protocol):
    """Reserves ports."""

    def __call__(self, count: int) -> list[int]:
        """Return distinct free loopback ports."""


async def _run_and_check_tasks[T](coroutine: Coroutine[Any, Any, T], timeout: float) -> T:
    result = await asyncio.wait_for(coroutine, timeout)
    await _let_tasks_finish()
    left = _other_tasks()
    assert not left, f"the test left tasks running: {left}"
    return result


async def _let_tasks_finish() -> None:
    """Wait for cancelled tasks and cleanup tasks, each of which may cancel further tasks as it ends."""
    for _ in range(_CLEANUP_ITERATIONS_MAX):
        await asyncio.sleep(0)
        tasks = _other_tasks()
        if cleanups := list(filter(_is_cleanup, tasks)):
            _, still_open = await asyncio.wait(cleanups, timeout=_CLEANUP_TIMEOUT_S)
            if still_open:
                return
        elif not any(task.cancelling() for task in tasks):
            return


def _is_cleanup(task: asyncio.Task[Any]) -> bool:
    """Return whether a task ends by itself, at a time that the test does not control.

    gRPC's internal tasks end when its polling thread notifies them. gRPC also abandons the
    generators of cancelled streams, which asyncio closes in a task once they are garbage collected.
    """
    return any(name in repr(task) for name in ("_cygrpc", "_AioCall", "async_generator_athrow"))


def _other_tasks() -> list[asyncio.Task[Any]]:
    return [task for task in asyncio.all_tasks() if task is not asyncio.current_task()]


@pytest.fixture
def small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make a client send even two concurrent writes as one `Apply`."""
    monkeypatch.setattr("raftalloc.client.batching.writes.ROWS_MIN", 2)


@pytest.fixture
def run() -> Run:
    """`run(coroutine())` runs a coroutine from a synchronous test."""

    def runner[T](coroutine: Coroutine[Any, Any, T], timeout: float = WAIT_TIMEOUT_S) -> T:
        return asyncio.run(_run_and_check_tasks(coroutine, timeout))

    return runner


@pytest.fixture(scope="session")
def program() -> Callable[[str], str]:
    """`program("promtool")` returns its path. A missing program skips the test, or fails it in CI."""

    def path(name: str) -> str:
        found = shutil.which(name)
        if found is None:
            skip_or_fail(f"{name} is not on PATH; .ci/install.sh shows how to install it")
        return found

    return path


@pytest.fixture(scope="session")
def namespaces() -> None:
    """Skip the test if network namespaces cannot be created. In CI, fail it."""
    require_namespaces()


@pytest.fixture
def free_ports() -> Ports:
    """`free_ports(3)` reserves three distinct loopback ports."""
    return ports.free_ports


@pytest.fixture
def power_disk(tmp_path: Path) -> Iterator[PowerDisk]:
    """A file system whose power can be cut. The test is skipped where none can be mounted."""
    if unavailable_reason():
        pytest.skip(unavailable_reason())
    try:
        disk = PowerDisk(tmp_path / "image", tmp_path / "mount")
    except NoPowerDisk as error:
        pytest.skip(str(error))
    yield disk
    with contextlib.suppress(subprocess.CalledProcessError):  # the test may have left it unmounted
        disk.unmount()


@pytest.fixture
def volume(tmp_path):
    """An empty file system of 128 MiB."""
    with small_volume(tmp_path / "volume") as path:
        yield path
