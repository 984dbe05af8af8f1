"""`raftalloc run`, as a process against a real replica."""

import asyncio
import contextlib
import os
import pwd
import shlex
import signal
import subprocess
import sys
from contextlib import ExitStack

import psutil
import pytest

from raftalloc import SyncResourceManager
from raftalloc.api.v1 import fleet_pb2
from tests.manager.fleet import list_allocations, until_ended, until_pending
from tests.single_replica import single_replica
from tools.support.waiting import WAIT_TIMEOUT_S, until

RUN = [sys.executable, "-m", "raftalloc.cli.main", "run"]
IGNORES_SIGTERM = (
    "trap 'echo TERM' TERM; echo $RAFTALLOC_ALLOCATION_ID; while :; do sleep 0.1; done"
)
SAVES = "trap 'echo saved; exit 0' TERM; echo $RAFTALLOC_ALLOCATION_ID; sleep 600 & wait"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with single_replica(tmp_path_factory.mktemp("run")) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def manager(cluster):
    with SyncResourceManager(config_path=cluster.config.path, timeout=WAIT_TIMEOUT_S) as manager:
        manager.register_node("elsewhere", {"cpu": 1, "disk": 1})
        attributes = {"hostname": os.uname().nodename, "gpu.indices": "40,41"}
        manager.register_node(
            "here", {"cpu": 4, "memory": 2}, devices=["T4"] * 2, attributes=attributes
        )
        manager.register_node("gateway", {"api_quota": 100}, provider=True)
        manager.set_queue(preemption="lower_priority", grace=1, min_run=0)
        yield manager


@pytest.fixture
def start(cluster, manager):
    def start(options, script, prefix=(), **settings):
        process = subprocess.Popen(
            [*prefix, *RUN, "-e", cluster.endpoints[0], *options.split(), "--", "sh", "-c", script],
            cwd=cluster.directory.parent,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            **settings,
        )
        stack.enter_context(process)
        stack.callback(process.kill)
        return process

    with ExitStack() as stack:
        yield start
    assert manager.run(list_allocations(manager.asynchronous, "cli")) == []


@pytest.mark.parametrize(
    ("words", "code", "text"),
    [
        ("cpu=1 -- no-such-program", 127, "command not found"),
        ("cpu=1 -- ./", 126, "Permission denied"),
        ("cpu=1", 2, "COMMAND"),
        ("cpu=1 --", 2, "COMMAND"),
        ("cpu=1 true -p low", 2, "must follow --"),
        ("cpu=1 true -p low -- file", 2, "true"),
        ("cpu=1 -- gpu=1 true", 127, "command not found"),
        ("-- true", 2, "KIND=AMOUNT"),
        ("cpu=1 --count 2 -- true", 2, "--count"),
        ("cpu=1 --enforce -- true", 2, "--enforce"),
        ("cpu=1 --duration 5s --notice 5s -- true", 2, "--notice"),
        ("cpu=1 -- true -o json --help", 1, "raftalloc agent"),
    ],
)
def test_mistakes_fail_before_allocating(fake_cluster, raftalloc, words, code, text):
    fake_cluster.respond("ListNodes", fleet_pb2.ListNodesResponse())
    result = raftalloc("run", *words.split())
    assert (result.exit_code, fake_cluster.requests("Allocate")) == (code, [])
    assert text in result.stderr


def test_help_omits_the_options_that_are_rejected(raftalloc):
    printed = raftalloc("run", "--help").stdout
    assert [word for word in ("--count", "--gang", "requeue") if word in printed] == []


def python(program):
    return shlex.join([sys.executable, "-c", program])


def nested(cluster, words):
    return f"{shlex.join(RUN)} -e {cluster.endpoints[0]} {words}"


@pytest.mark.slow
@pytest.mark.cluster
class TestProcess:
    def test_environment_input_exit_code_and_leftovers(self, start, manager):
        variables = "$CUDA_VISIBLE_DEVICES $RAFTALLOC_ALLOCATION_ID $RAFTALLOC_FENCING_TOKEN"
        process = start(
            "gpu=2", f"sleep 600 & echo {variables}; read code; exit $code", stderr=subprocess.PIPE
        )
        line = process.stdout.readline()
        (held,) = manager.allocations_of("cli", keep_alive=False)
        assert line == f"40,41 {held.id} {held.fencing_token}\n"
        _, warning = process.communicate("42\n")  # Returns when `sleep` has closed the pipe too.
        assert "stopping 'sleep'" in warning
        assert process.returncode == 42

    def test_listings_show_the_user_program_and_cards(self, start, manager, cluster, raftalloc):
        def rows(*command):
            printed = raftalloc(*command, "-e", cluster.endpoints[0]).stdout
            assert "secret" not in printed
            return [line.split() for line in printed.splitlines() if " cli " in line]

        first = start("gpu=2", "echo secret; cat")
        first.stdout.readline()
        second = start("gpu=1 --wait 1h", "true")
        manager.run(until_pending(manager.asynchronous, "cli"))
        user = pwd.getpwuid(os.getuid()).pw_name
        with contextlib.chdir(cluster.directory.parent):
            listed = rows("allocation", "list")
            queued = rows("queue", "list")
        assert [row[-4:-1] for row in listed] == [[user, "sh", "40,41"], [user, "sh", "-"]]
        assert [row[-2:] for row in queued] == [[user, "sh"]]
        first.communicate()
        assert second.wait() == 0

    def test_scoped_caller_is_charged_to_its_quota(self, start, manager):
        manager.set_quota("vision", {"cpu": 4})
        manager.bind_role("alice", "agent", quota="vision")
        environment = os.environ | {"RAFTALLOC_TOKEN": manager.issue_token("alice").secret}
        process = start("gpu=1", "echo $RAFTALLOC_AGENT_TYPE", env=environment)
        assert process.communicate()[0] == "vision\n"

    def test_job_can_survive_an_outage(self, start, manager, cluster):
        options = "cpu=1 --lease 4s --survive-outage"
        surviving = start(options, "echo $RAFTALLOC_ALLOCATION_ID; cat", stderr=subprocess.PIPE)
        allocation_id = int(surviving.stdout.readline())
        stopped = start("cpu=1 --lease 4s --agent other", "echo $$; exec cat")
        limited = start(f"{options} --duration 12s --agent other", "echo $$; exec cat")
        pids = [int(each.stdout.readline()) for each in (stopped, limited)]
        asyncio.run(cluster.kill("n1"))
        asyncio.run(until(lambda: not any(map(psutil.pid_exists, pids))))
        cluster.start()
        assert any("has been renewed" in line for line in surviving.stderr)
        assert surviving.poll() is None
        manager.terminate(allocation_id, reason="test")
        assert (surviving.wait(), stopped.wait(), limited.wait()) == (69, 75, 124)
        asyncio.run(until(lambda: not manager.allocations_of("other", keep_alive=False)))

    @pytest.mark.heavy
    def test_wait_covers_an_outage_before_the_job_starts(self, start, cluster):
        asyncio.run(cluster.kill("n1"))
        try:
            process = start("cpu=1 --wait 10m --timeout 2", "echo started", stderr=subprocess.PIPE)
            warning = next(line for line in process.stderr if "still waiting" in line)
        finally:
            cluster.start()
        assert "raftalloc up --detach" in warning
        assert process.communicate()[0] == "started\n"
        assert process.returncode == 0

    def test_kind_that_only_another_machine_has(self, start):
        process = start("disk=1", "true", stderr=subprocess.PIPE)
        assert "this machine is too small" in process.communicate()[1]
        assert process.returncode == 1

    def test_use_is_reported(self, start, manager):
        burn = (
            "import time; held = b'x' * 200_000_000; exec('while time.process_time() < 1.2: pass')"
        )
        process = start("cpu=4 memory=2 --type burner", f"{python(burn)}; true")
        assert process.wait() == 0
        cpu, memory = manager.analyze_efficiency(quota="burner").kinds
        assert 1.1 < cpu.used_hours * 3600 < 1.6
        (size,) = (
            each
            for each in manager.analyze_efficiency(quota="burner").sizes
            if each.kind == memory.kind
        )
        assert 0.18 < size.peak < 0.3

    def test_runs_here_without_gpus_and_forwards_signals(self, start):
        process = start("cpu=1", "echo $RAFTALLOC_NODE_ID ${CUDA_VISIBLE_DEVICES-unset}; sleep 600")
        assert process.stdout.readline() == "here\n"
        process.send_signal(signal.SIGUSR1)
        assert process.wait() == 128 + signal.SIGUSR1

    def test_preemption_terminates_and_then_kills(self, start, manager):
        process = start("cpu=4 -p low", IGNORES_SIGTERM)
        process.stdout.readline()
        with manager.acquire(cpu=4, agent_id="urgent", priority="high", wait=WAIT_TIMEOUT_S):
            assert process.stdout.read() == "TERM\n"
        assert process.wait() == 75

    def test_notice_of_a_spent_budget_names_it(self, start, manager, capfd):
        manager.set_quota("capped", {}, budgets={"gpu": "1h/month"})
        process = start("gpu=1 --type capped", SAVES)
        process.stdout.readline()
        manager.adjust_spending("capped", "gpu", "1h", reason="test")
        assert process.wait() == 75
        assert "the gpu budget of quota capped is spent" in " ".join(capfd.readouterr().err.split())

    def test_signal_while_waiting_withdraws(self, start, manager):
        with manager.acquire(cpu=4, agent_id="holder"):
            process = start("cpu=4 --wait 1h", "echo started")
            manager.run(until_pending(manager.asynchronous, "cli"))
            process.terminate()
            assert (process.stdout.read(), process.wait()) == ("", 128 + signal.SIGTERM)

    def test_cancelled_waiter_says_so(self, start, manager, capfd):
        with manager.acquire(cpu=4, agent_id="holder"):
            process = start("cpu=4 --wait 1h", "true")
            pending = manager.run(until_pending(manager.asynchronous, "cli"))
            manager.terminate(pending.id, reason="not needed")
            process.wait()
        error = capfd.readouterr().err
        assert f"request {pending.id} was cancelled" in error
        assert "capacity" not in error

    def test_killed_waiter_leaves_the_queue(self, start, manager):
        with manager.acquire(cpu=4, agent_id="holder"):
            process = start("cpu=4 --wait 1h --lease 1s", "true")
            pending = manager.run(until_pending(manager.asynchronous, "cli"))
            process.kill()
            manager.run(until_ended(manager.asynchronous, pending.id))
        with manager.acquire(cpu=4, agent_id="next", wait=WAIT_TIMEOUT_S) as allocation:
            assert allocation.node_id == "here"
        assert manager.allocations_of("cli", keep_alive=False) == []

    def test_command_dies_with_a_killed_runner(self, start, manager):
        process = start("cpu=1", "(setsid sleep 600 &); " + IGNORES_SIGTERM)
        process.stdout.readline()
        process.kill()
        assert process.stdout.read() == ""
        manager.allocations_of("cli", keep_alive=False)[0].release()

    @pytest.mark.parametrize(
        "script", ["read word; echo got $word; read word", "echo got hello; exec sleep 600"]
    )
    def test_ctrl_c_also_stops_the_calling_script(self, start, script):
        in_terminal = (
            "import os, pty, signal, sys; signal.signal(signal.SIGINT, signal.SIG_DFL); "
            "sys.exit(-os.waitstatus_to_exitcode(pty.spawn(sys.argv[1:])))"
        )
        caller = ["bash", "-c", '"$@"; echo next', "bash"]
        process = start("cpu=1", script, prefix=[sys.executable, "-c", in_terminal, *caller])
        print("hello", file=process.stdin, flush=True)
        assert "got hello\n" in iter(process.stdout.readline, "")
        print("\x03", end="", file=process.stdin, flush=True)
        assert process.wait() == signal.SIGINT
        assert "next" not in process.stdout.read()

    @pytest.mark.parametrize(("option", "code"), [("", 75), ("--preempted-exit-code 0", 0)])
    def test_descendants_end_before_the_release(self, start, manager, option, code):
        manager.set_queue(grace="1h")
        child = "sh -c 'echo $$; exec sleep 600'"
        script = f"trap 'exit 0' TERM; (setsid {child} &); timeout 1h {child} & wait"
        process = start(f"cpu=4 -p low {option}", script)
        children = [psutil.Process(int(process.stdout.readline())) for _ in range(2)]
        with manager.acquire(cpu=4, agent_id="urgent", priority="high", wait="2h"):
            assert not any(each.is_running() for each in children)
        manager.set_queue(grace=1)
        assert process.wait() == code
        record = manager.get_allocation_history(agent_id="cli")[0]
        assert (record.end_reason, record.preempted) == ("RELEASED", True)

    def test_notice_precedes_the_end_of_the_duration(self, start, manager):
        options = "cpu=1 --duration 1h --notice 3599s --preempted-exit-code 9"
        assert start(options, "sleep 600").wait() == 124
        assert manager.get_allocation_history(agent_id="cli")[0].end_reason == "RELEASED"

    @pytest.mark.parametrize("lease", ["30s", "0"])
    def test_job_that_handles_the_end_of_its_duration_exits_with_124(self, start, lease):
        process = start(f"cpu=1 --duration 3s --lease {lease}", SAVES)
        assert (process.stdout.readlines()[1:], process.wait()) == (["saved\n"], 124)

    @pytest.mark.parametrize("grace", [0, "1h"])
    def test_terminated_job_that_exits_with_0_gives_69(self, start, manager, grace):
        process = start("cpu=1 --preempted-exit-code 0", SAVES)
        manager.terminate(int(process.stdout.readline()), reason="test", grace=grace)
        assert (process.stdout.read(), process.wait()) == ("saved\n", 69)

    def test_termination_during_a_preemption_gives_69(self, start, manager):
        manager.set_queue(grace="1h")
        script = (
            "trap 'echo TERM; read _; exit 0' TERM; echo $RAFTALLOC_ALLOCATION_ID; sleep 600 & wait"
        )
        process = start("cpu=4 -p low", script)
        allocation_id = int(process.stdout.readline())
        urgent = start("cpu=4 -p high --wait 2h", "true")
        assert process.stdout.readline() == "TERM\n"
        manager.set_queue(grace=1)
        manager.terminate(allocation_id, reason="test", grace="2h")
        process.communicate("\n")
        assert (process.returncode, urgent.wait()) == (69, 0)

    @pytest.mark.parametrize("code", [0, 3])
    def test_command_that_exited_before_a_termination_keeps_its_code(self, start, manager, code):
        script = f"echo $RAFTALLOC_ALLOCATION_ID; sleep 600 & exit {code}"
        process = start("cpu=1", script, stderr=subprocess.PIPE)
        assert any("the command has exited" in line for line in process.stderr)
        manager.terminate(int(process.stdout.readline()), reason="test")
        assert process.wait() == code

    def test_command_that_exited_before_the_end_of_its_duration_keeps_its_code(self, start):
        assert start("cpu=1 --duration 5s", "sleep 600 & exit 3").wait() == 3

    @pytest.mark.parametrize(("options", "code"), [("--duration 4s", 124), ("-p low", 75)])
    def test_job_that_ignores_sigterm_is_gone_before_its_successor(
        self, start, manager, options, code
    ):
        script = "trap 'echo TERM' TERM; while :; do date +%s.%N; sleep 0.02; done"
        process = start(f"cpu=4 {options}", script)
        process.stdout.readline()
        priority = "high" if code == 75 else "medium"
        with manager.acquire(cpu=4, agent_id="next", priority=priority, wait="1m") as successor:
            lines = process.stdout.read().split()
        lines.remove("TERM")
        assert float(lines[-1]) < successor.granted_at.timestamp()
        assert process.wait() == code

    def test_short_job_fits_a_short_duration(self, start):
        assert start("cpu=1 --duration 1s", "sleep 0.1; exit 3").wait() == 3

    @pytest.mark.parametrize("options", ["--lease 1h", "--lease 0", "--lease 1h --notice 2s"])
    def test_extension_between_renewals_spares_the_job(self, start, cluster, raftalloc, options):
        process = start(f"cpu=1 --duration 6s {options}", "echo $RAFTALLOC_ALLOCATION_ID; sleep 7")
        words = "allocation", "renew", process.stdout.readline().strip(), "--extend", "1h"
        with contextlib.chdir(cluster.directory.parent):
            assert raftalloc(*words, "-e", cluster.endpoints[0]).exit_code == 0
        assert process.wait() == 0

    def test_job_that_its_caller_stops_keeps_its_code(self, start):
        # The child reports, because one that misses the signal would have the whole notice.
        script = "trap 'sleep 4; exit 3' TERM; sh -c 'echo; exec sleep 600' & wait"
        process = start("cpu=1 --duration 1h --notice 3597s", script)
        process.stdout.readline()
        process.terminate()
        assert process.wait() == 3

    def test_notice_longer_than_the_default_duration_starts_nothing(self, start, manager):
        manager.set_quota("brief", {}, default_duration="5m")
        process = start("cpu=1 --type brief --notice 10m", "echo started")
        assert (process.stdout.read(), process.wait()) == ("", 2)
        assert manager.allocations_of("cli", keep_alive=False) == []

    def test_job_of_a_suspended_runner_ends_with_its_lease(self, start):
        process = start("cpu=1 --lease 3s", "setsid sh -c 'echo $$; exec sleep 600'; true")
        pid = int(process.stdout.readline())
        process.send_signal(signal.SIGSTOP)
        asyncio.run(until(lambda: not psutil.pid_exists(pid)))
        process.send_signal(signal.SIGCONT)
        assert process.wait() == 75

    def test_script_without_an_interpreter_line_gets_its_size(self, cluster, manager, tmp_path):
        script = tmp_path / "job"
        script.write_text(
            "echo $1 $RAFTALLOC_GRANTED_CPU $RAFTALLOC_GRANTED_MEMORY_MIB $OMP_NUM_THREADS $MKL_NUM_THREADS"
        )
        script.chmod(0o755)
        printed = subprocess.check_output(
            shlex.split(nested(cluster, f"cpu=2.5 memory=64Mi -- {script} word")),
            cwd=cluster.directory.parent,
            env=os.environ | {"OMP_NUM_THREADS": "", "MKL_NUM_THREADS": "7"},
            text=True,
        )
        assert printed == "word 2.5 64 2 7\n"

    def test_overuse_gives_warnings(self, start):
        hog = python("held = b'x' * 100_000_000\nwhile True: pass")
        process = start("cpu=0.001 memory=64Mi", hog, stderr=subprocess.STDOUT)
        warnings = process.stdout.readline() + process.stdout.readline()
        assert "of memory but holds 64 MiB" in warnings
        assert "cores but holds 0.001" in warnings
        process.terminate()
        assert process.wait() == 128 + signal.SIGTERM

    def test_enforce_counts_a_detached_process(self, start):
        hog = python("import time; held = b'x' * 100_000_000; time.sleep(600)")
        process = start("memory=64Mi --enforce", f"(setsid {hog} &); sleep 600")
        assert (process.stdout.read(), process.wait()) == ("", 128 + signal.SIGKILL)

    def test_enforce_follows_a_resize_between_renewals(self, start, cluster, raftalloc, tmp_path):
        resized = tmp_path / "resized"
        hog = python("import time; held = b'x' * 100_000_000; time.sleep(2)")
        script = (
            f"echo $RAFTALLOC_ALLOCATION_ID; until [ -e {resized} ]; do sleep 0.05; done; {hog}"
        )
        process = start("memory=64Mi --enforce --lease 1h", script)
        words = "allocation", "resize", process.stdout.readline().strip(), "memory=400Mi"
        with contextlib.chdir(cluster.directory.parent):
            assert raftalloc(*words, "-e", cluster.endpoints[0]).exit_code == 0
        resized.touch()
        assert process.wait() == 0

    def test_forked_workers_share_their_memory(self, start, manager):
        forks = "import os, time; held = b'x' * 100_000_000; os.fork(); os.fork(); os.fork(); time.sleep(2)"
        assert start("memory=400Mi --enforce", python(forks)).wait() == 0

    def test_nested_job_keeps_gpus_and_agent_and_names_a_deadlock(self, start, cluster):
        names = "CUDA_VISIBLE_DEVICES RAFTALLOC_GPU_INDICES RAFTALLOC_AGENT_ID"
        show = nested(cluster, f"api_quota=10 -- printenv {names}")
        stuck = nested(cluster, "cpu=1 --wait 1h -- true")
        process = start("cpu=4 gpu=2 -a train", f"{show}; {stuck} 2>&1")
        printed = process.stdout.read()
        assert printed.startswith("40,41\n40,41\ntrain\n")
        assert "deadlock" in printed
        assert process.wait() == 1
