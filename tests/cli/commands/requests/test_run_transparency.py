"""Ordinary commands give the same results with and without `raftalloc run`.

In each script, `$RUN` is either empty or the `run` command up to its `--`.
"""

import asyncio
import os
import shlex
import shutil
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import pexpect
import psutil
import pytest

from raftalloc import SyncResourceManager
from raftalloc.api.v1 import fleet_pb2
from tests.doc_examples import ROOT, find_example
from tests.manager.fleet import list_allocations, until_pending
from tests.marks import skip_or_fail
from tests.single_replica import single_replica
from tools.support.waiting import WAIT_TIMEOUT_S, until

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

GUIDE = ROOT / "docs/guides/run.md"
JOBS = ROOT / "examples/jobs"
PROMISED = r"^(_|RAFTALLOC_\w+|CUDA_VISIBLE_DEVICES|\w+_THREADS|GOMAXPROCS)="
ENVIRONMENT = f"$RUN env | grep -avE '{PROMISED}' | sort"
STATE = (
    "$RUN grep -hE '^(Sig(Blk|Ign)|Umask|Cpus_allowed:|Max )' /proc/self/status /proc/self/limits"
)
COMMANDS = {
    "helpers": "$RUN bash -c 'exec > >(tee log); seq 9999 | tee >(sleep .3; sort -r > sorted) | wc -l' |& cat",
    "no locale": ENVIRONMENT,
    "changed state": f"umask 27; ulimit -Sn 200; env --ignore-signal=HUP,INT,CHLD --block-signal=USR1 {STATE}",
    "descriptors": "$RUN ls /proc/self/fd 7>seven",
    "background helper": "$RUN sh -c '(sleep .3; echo late) & exit 3' | cat; echo $PIPESTATUS",
    "C locale": rf"LC_CTYPE=C EMPTY= BYTES=$'\351\n' env odd.name=1 {ENVIRONMENT}",
    "UTF-8 locale": f"LC_CTYPE=C.UTF-8 {ENVIRONMENT}",
    "missing locale": f"LANG=xx_XX.UTF-8 {ENVIRONMENT}",
    "Latin-1 text": r"printf 'caf\351 x\n' | $RUN grep x",
    "default state": STATE,
    "closed input": "$RUN ls /proc/self/fd <&-",
    "closed output": "$RUN sh -c 'ls /proc/self/fd > open' >&- 2>&-",
    "arguments": r"$RUN printf '[%s]' '' 'a b' '*' '~' -- --help --json $'\351'",
    "streams": "seq 3 | { $RUN sh -c 'read a; echo $a >&2; test -t 1; exit 4$?'; echo $?; cat; }",
    "broken pipe": "$RUN yes | head -1; echo $PIPESTATUS",
    "terminal": "$RUN sh -c 'stty -echo </dev/tty; stty -a </dev/tty'",
    "nested terminal": "$RUN $RUN sh -c 'stty size </dev/tty'",
}
IN_CI = ("helpers", "no locale", "changed state", "descriptors")
# Each step uses the terminal while the other is running, and again when it is interrupted.
STEP = """
trap 'sleep .3; stty echo </dev/tty; exit 1' INT
stty -echo </dev/tty
touch started$1
until [ -e started1 -a -e started2 ]; do sleep .05; done
echo password:
head -1 </dev/tty >answer$1
"""
MAKE = "make -sj2"
XARGS = "echo 1 2 | xargs -n1 -P2 $RUN sh step"
PROMPT = "ready>"
SAVING = "python saving_programs.py"
RESUMABLE = "raftalloc run cpu=1 --"
CELERY_WORKER = "-A celery_tasks worker --concurrency 1"
# Without `run`, these get SIGTERM as from `kill`.
PROGRAMS = {
    "fork pool": f"{SAVING} pool fork",
    "forkserver pool": f"{SAVING} pool forkserver",
    "spawn pool": f"{SAVING} pool spawn",
    "forked data loader": f"{SAVING} data_loader fork",
    "data loader of a fork server": f"{SAVING} data_loader forkserver",
    "spawned data loader": f"{SAVING} data_loader spawn",
    "celery": f"celery {CELERY_WORKER}",
    "celery module": f"python -m celery {CELERY_WORKER}",
    "celery with threads": f"celery {CELERY_WORKER} --pool threads",
    "gunicorn": "gunicorn -c saving_programs.py -b unix:socket saving_programs:web_app",
}
# These do not forward the signal, so without `run` their whole group gets it.
LAUNCHERS = {
    "shell": f"sh -c '{SAVING} single; true'",
    "joined worker": f"{SAVING} waits_for_worker",
    "polling worker": f"{SAVING} polling_worker",
    "inherited handler": f"{SAVING} inherited_handler",
    "subprocess of a worker": f"{SAVING} sweep",
    "subshell of a trap": f"bash -c 'trap : TERM; ({SAVING} single; echo next >>saved) & wait; wait'",
    "launcher without a handler": f"{SAVING} rank spawn",
    "launcher with a fork server": f"{SAVING} rank forkserver",
    "forking launcher with a handler": f"{SAVING} rank_of_a_handler fork",
    "spawning launcher with a handler": f"{SAVING} rank_of_a_handler spawn",
    "driver with a handler": f"{SAVING} driver",
}
STOPPED_IN_CI = (
    "data loader of a fork server",
    "joined worker",
    "subshell of a trap",
    "forking launcher with a handler",
)


def heavy(*values):
    return pytest.param(*values, marks=pytest.mark.heavy)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with single_replica(tmp_path_factory.mktemp("transparency")) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def manager(cluster):
    with SyncResourceManager(config_path=cluster.config.path, timeout=WAIT_TIMEOUT_S) as manager:
        manager.register_node(
            "here", {"cpu": 4}, devices=["T4"] * 2, attributes={"hostname": os.uname().nodename}
        )
        manager.set_queue(preemption="lower_priority", grace="1h", min_run=0)
        yield manager


@pytest.fixture
def environment(cluster, manager, tmp_path):
    """Return an environment without a locale, as under cron. Afterwards, expect every grant to be released."""
    yield {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "HOME": str(tmp_path),
        "RAFTALLOC_ENDPOINTS": cluster.endpoints[0],
        "RAFTALLOC_TLS_DIRECTORY": cluster.config.tls.directory,
        "RUN": "raftalloc run cpu=1 --lease 10m --",
    }
    asyncio.run(until(lambda: not manager.allocations_of("cli", keep_alive=False)))


def observe(script, directory, environment, has_terminal):
    """Return the output, exit status and files of a script that runs in a new directory."""
    directory.mkdir()
    command = ["bash", "-c", f"export -n RUN; {script}; exit $?"]
    settings = {"cwd": directory, "env": environment, "timeout": WAIT_TIMEOUT_S}
    if has_terminal:
        output, status = pexpect.run(
            shlex.join(command), withexitstatus=True, preexec_fn=reset_signals, **settings
        )
    else:
        result = subprocess.run(
            command, input=b"", capture_output=True, start_new_session=True, check=False, **settings
        )
        output, status = (result.stdout, result.stderr), result.returncode
    files = {path.name: path.read_bytes() for path in directory.iterdir()}
    shutil.rmtree(directory)
    return {"output": output, "status": status, "files": files}


def reset_signals():
    for signum in (signal.SIGINT, signal.SIGQUIT, signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(signum, signal.SIG_DFL)


@pytest.mark.parametrize("has_terminal", [False, heavy(True)])
@pytest.mark.parametrize("name", [name if name in IN_CI else heavy(name) for name in COMMANDS])
def test_command_gives_the_same_result(name, has_terminal, environment, tmp_path):
    plain = observe(COMMANDS[name], tmp_path / "work", environment | {"RUN": ""}, has_terminal)
    wrapped = observe(COMMANDS[name], tmp_path / "work", environment, has_terminal)
    assert wrapped == plain


@contextmanager
def started(command, directory, environment):
    """Start one of the saving programs, and yield its processes once it is ready, the first one first."""
    directory.mkdir(exist_ok=True)
    for name in ("saving_programs.py", "celery_tasks.py"):
        shutil.copy(Path(__file__).with_name(name), directory)
    first = psutil.Popen(
        shlex.split(command), cwd=directory, env=environment, start_new_session=True
    )
    try:
        asyncio.run(until((directory / "ready").exists))
        yield [first, *first.children(recursive=True)]
    finally:
        with suppress(ProcessLookupError):
            os.killpg(first.pid, signal.SIGKILL)
        first.wait()


@contextmanager
def guide_loop(environment, directory):
    """Yield the guide's resume loop around a job that sleeps, or finishes if it is started again."""
    (directory / "train.py").write_text(
        "import os, time\nif not os.path.exists('ready'): open('ready', 'w'); time.sleep(600)"
    )
    loop = shlex.join(["bash", "-c", find_example(GUIDE, "bash", "while")])
    with started(loop, directory, environment) as (script, *_):
        yield script


def preempt(manager):
    return manager.acquire(cpu=4, gpu=2, agent_id="urgent", priority="high", wait="2h")


@pytest.mark.parametrize(
    "name", [name if name in STOPPED_IN_CI else heavy(name) for name in PROGRAMS | LAUNCHERS]
)
def test_preempted_program_saves_the_same(name, environment, manager, tmp_path):
    command = (PROGRAMS | LAUNCHERS)[name]
    if not shutil.which(command.split()[0], path=environment["PATH"]):
        skip_or_fail(f"{name} is not installed")
    plain, wrapped = tmp_path / "plain", tmp_path / "wrapped"
    with started(command, plain, environment) as processes:
        (os.kill if name in PROGRAMS else os.killpg)(processes[0].pid, signal.SIGTERM)
        processes[0].wait()
        asyncio.run(until(lambda: (plain / "saved").exists() and (plain / "saved").read_text()))
    with started(f"{environment['RUN']} {command}", wrapped, environment) as (runner, *job):
        with preempt(manager):
            assert [process for process in job if process.is_running()] == []
        runner.wait()
    assert (wrapped / "saved").read_text() == (plain / "saved").read_text()


@pytest.mark.parametrize(
    ("program", "saved"),
    [
        ("executor forkserver", "progress"),
        ("starting_data_loader forkserver", "True"),
        ("starting_worker spawn", -signal.SIGTERM),
        heavy("starting_data_loader spawn", "True"),
        heavy("starting_worker forkserver", -signal.SIGTERM),
        heavy("rank forkserver data_loader forkserver", "True"),
        heavy("rank spawn data_loader fork", "True"),
    ],
)
def test_preempted_worker_finishes_its_step(program, saved, environment, manager, tmp_path):
    with started(f"{environment['RUN']} {SAVING} {program}", tmp_path, environment) as (runner, *_):
        preempt(manager).release()
        runner.wait()
    assert (tmp_path / "saved").read_text() == f"{saved}\n"


@pytest.mark.heavy
@pytest.mark.parametrize("runs", ["{RUN}", "{RUN} {RUN}"])
def test_program_keeps_its_data_loader_when_run_is_terminated(runs, environment, tmp_path):
    command = f"{runs.format(**environment)} {SAVING} data_loader fork"
    with started(command, tmp_path, environment) as (runner, *_):
        runner.terminate()
        assert runner.wait() == 0
    assert (tmp_path / "saved").read_text() == "True\n"


def test_preempted_exit_code_applies_after_a_keyboard_interrupt(environment, manager, tmp_path):
    command = f"{RESUMABLE} {SAVING} keyboard_interrupt"
    with started(command, tmp_path, environment) as (runner, *_):
        preempt(manager).release()
        assert runner.wait() == 75


def test_preempted_exit_code_applies_after_a_handled_sigint(environment, manager, tmp_path):
    command = f"env --default-signal=INT {RESUMABLE} {SAVING} handled_sigint"
    with started(command, tmp_path, environment) as (runner, *_):
        runner.send_signal(signal.SIGINT)
        asyncio.run(until((tmp_path / "handled").exists))
        preempt(manager).release()
        assert runner.wait() == 75
    assert (tmp_path / "saved").read_text() == "after 1 signal\n"


@pytest.mark.heavy
def test_ctrl_c_overrides_the_preempted_exit_code(environment, manager, tmp_path):
    command = f"env --default-signal=INT {RESUMABLE} {SAVING} keyboard_interrupt never"
    with started(command, tmp_path, environment) as (runner, *_), ThreadPoolExecutor() as threads:
        urgent = threads.submit(preempt, manager)
        asyncio.run(until((tmp_path / "saved").exists))
        runner.send_signal(signal.SIGINT)
        urgent.result().release()
        assert runner.wait() == -signal.SIGINT


@pytest.mark.heavy
def test_program_that_waits_for_a_worker_saves_although_its_shell_has_ended(environment, tmp_path):
    command = f"{environment['RUN']} sh -c '{SAVING} waits_for_worker; true'"
    with started(command, tmp_path, environment) as (runner, *_):
        runner.terminate()
        runner.wait()
    assert (tmp_path / "saved").read_text() == "after 1 signal\n"


@pytest.mark.heavy
@pytest.mark.parametrize("program", ["rank_of_a_handler fork", "waits_for_worker"])
def test_program_that_waits_for_a_worker_saves_within_a_short_notice(
    program, environment, tmp_path
):
    command = f"raftalloc run cpu=1 --duration 10s --notice 4s -- {SAVING} {program}"
    with started(command, tmp_path, environment) as (runner, *_):
        assert runner.wait() == 124
    assert (tmp_path / "saved").read_text() == "after 1 signal\n"


@pytest.fixture(params=[heavy("plain"), "wrapped"])
def shell(request, environment, tmp_path):
    """Return an interactive shell on a terminal."""
    if not shutil.which("make"):
        pytest.skip("make is not installed")
    (tmp_path / "step").write_text(STEP)
    (tmp_path / "Makefile").write_text("all: 1 2\n1 2:\n\t$(RUN) sh step $@\n")
    if request.param == "plain":
        environment["RUN"] = ""
    with pexpect.spawn(
        "bash --norc --noediting -b",
        cwd=tmp_path,
        env=environment | {"PS1": PROMPT},
        timeout=WAIT_TIMEOUT_S,
        preexec_fn=reset_signals,
    ) as shell:
        shell.expect(PROMPT)
        yield shell


def expect_prompts(shell):
    shell.expect("password:")
    shell.expect("password:")


def answer_prompts(shell, directory):
    shell.sendline("one")
    shell.sendline("two")
    shell.expect("status 0")
    assert {path.read_text() for path in directory.glob("answer*")} == {"one\n", "two\n"}


@pytest.mark.parametrize("launcher", [MAKE, heavy(XARGS), heavy(f"$RUN {MAKE}")])
def test_parallel_steps_can_prompt(shell, launcher, tmp_path):
    shell.sendline(f"{launcher}; echo status $?")
    expect_prompts(shell)
    answer_prompts(shell, tmp_path)


@pytest.mark.parametrize("launcher", [XARGS, heavy(MAKE), heavy(f"$RUN {MAKE}")])
def test_ctrl_c_ends_parallel_steps(shell, launcher, manager):
    shell.sendline(launcher)
    expect_prompts(shell)
    shell.send("\x03")
    shell.expect(PROMPT)
    asyncio.run(until(lambda: not manager.allocations_of("cli", keep_alive=False)))
    shell.sendline("echo status $?")
    shell.expect("status 130")


@pytest.mark.heavy
@pytest.mark.parametrize("launcher", [MAKE, XARGS])
def test_parallel_steps_survive_ctrl_z_bg_and_fg(shell, launcher, tmp_path):
    shell.sendline(launcher)
    expect_prompts(shell)
    shell.delaybeforesend = 0.5  # The speed of a typist.
    shell.send("\x1a")
    shell.expect("Stopped")
    shell.sendline("bg")
    shell.expect("Stopped")
    shell.sendline("fg; echo status $?")
    answer_prompts(shell, tmp_path)


@pytest.mark.heavy
def test_pager_shares_the_terminal_with_the_job(shell):
    job = "stty size; until [ -e paged ]; do sleep .05; done; stty echo"
    pager = "read size; stty echo </dev/tty; touch paged"
    shell.sendline(f"$RUN sh -c '{job}' | sh -c '{pager}'; echo status $?")
    shell.expect(r"status (\d+)")
    assert shell.match[1] == b"0"


@pytest.mark.heavy
def test_job_that_no_shell_can_continue_fails_to_read_the_terminal(shell):
    shell.sendline("($RUN sh -c 'sleep .3; cat /dev/tty' &)")
    shell.expect("Input/output error")


@pytest.mark.parametrize(
    "command",
    [
        "echo $($RUN sed 's/^/got /;q')",
        "$RUN timeout 600 sed 's/^/got /;q'",
        heavy("$RUN timeout 600 sh -c 'sleep .3; stty echo; read a; echo got $a'"),
    ],
)
def test_job_reads_the_terminal_although_stop_signals_are_ignored(shell, command):
    shell.sendline(command)
    shell.sendline("answer")
    shell.expect("got answer")
    shell.expect(PROMPT)


def test_job_reads_the_terminal_although_its_launcher_catches_stop_signals(shell):
    launcher = "import os, signal, sys; signal.signal(signal.SIGTTIN, lambda *_: None); os.system(sys.argv[1])"
    shell.sendline(f"$RUN python -c '{launcher}' 'sleep .3; read word; echo got-$word'")
    shell.sendline("answer")
    shell.expect("got-answer")
    shell.expect(PROMPT)


@pytest.mark.parametrize(("end", "mode"), [("kill $$", b" echo "), heavy("exit", b" -echo ")])
def test_terminal_modes_are_restored_only_after_a_signal(shell, end, mode):
    shell.sendline(f"$RUN sh -c 'stty -echo; {end}'")
    shell.expect(PROMPT)
    shell.sendline("stty -a")
    shell.expect(r" -?echo ")
    assert shell.after == mode


@pytest.mark.heavy
def test_terminal_modes_are_restored_if_a_launcher_turns_sigterm_into_a_code(shell):
    job = 'trap "exit 143" TERM; stty -echo; while :; do sleep .05; done'
    shell.sendline(f"raftalloc run cpu=1 --duration 1h --notice 3597s -- sh -c '{job}'")
    shell.expect(PROMPT)
    assert shell.getecho()


@pytest.mark.parametrize("inner", ["bash --norc", heavy("sh")])
def test_ctrl_c_in_an_interactive_shell_spares_its_caller(shell, inner):
    shell.sendline(rf"""sh -c "$RUN env PS1=in'ner>' {inner}; echo status \$?" """)
    shell.expect("inner>")
    shell.send("\x03")
    shell.expect("inner>")
    shell.sendline("sleep .5; exit 0")
    assert shell.expect(["status 0", PROMPT]) == 0


@pytest.mark.heavy
class TestGuide:
    @pytest.fixture
    def bash(self, environment, tmp_path):
        return lambda script: subprocess.check_output(
            ["bash", "-ec", script], cwd=tmp_path, env=environment, text=True
        )

    @pytest.mark.parametrize("launcher", ["make", "parallel"])
    def test_launcher_runs_every_step(self, bash, launcher, tmp_path):
        if not shutil.which(launcher):
            pytest.skip(f"{launcher} is not installed")
        (tmp_path / "Makefile").write_text(find_example(GUIDE, "make", "sort"))
        bash("seq 2 -1 1 | tee a.txt b.txt")
        bash(
            "make -j a.sorted b.sorted"
            if launcher == "make"
            else find_example(GUIDE, "bash", "xargs")
        )
        assert bash("cat a.sorted b.sorted").split() == ["1", "2", "1", "2"]

    def test_exclusive_job_rejects_a_second(self, bash, tmp_path):
        job = find_example(GUIDE, "bash", "exclusive").strip()
        (tmp_path / "backup").write_text("echo >started; cat finish")
        bash("chmod +x backup; mkfifo started finish")
        printed = bash(f"{job} & cat started; {job} || echo $?; echo done >finish; wait")
        assert printed.split() == ["1", "done"]

    def test_joblib_workers_get_one_thread_each(self, bash, tmp_path):
        (tmp_path / "sweep.py").write_text(
            "import joblib, os\n"
            "print(*joblib.Parallel(2)([joblib.delayed(os.getenv)('MKL_NUM_THREADS')] * 2))"
        )
        command = find_example(GUIDE, "bash", "sweep.py")
        assert bash(command) == "1 1\n"
        assert bash(command.removeprefix("OMP_NUM_THREADS=1")) == "2 2\n"

    def test_loop_resumes_a_preempted_job(self, environment, manager, tmp_path):
        (tmp_path / "train.py").write_text(
            "import os, saving_programs\n"
            "print('resumed') if os.path.exists('saved') else saving_programs.pool('fork')"
        )
        loop = shlex.join(["bash", "-c", find_example(GUIDE, "bash", "while")])
        with started(loop, tmp_path, environment) as (script, *_):
            preempt(manager).release()
            script.wait()
        assert (tmp_path / "train.log").read_text().endswith("waiting to resume\nresumed\n")

    @pytest.mark.parametrize("grace", [0, "1h"])
    def test_loop_ends_after_a_termination(self, environment, manager, tmp_path, grace):
        with guide_loop(environment, tmp_path) as script:
            (allocation,) = manager.run(list_allocations(manager.asynchronous, "cli"))
            manager.terminate(allocation.id, reason="forgotten", grace=grace)
            script.wait()
        log = (tmp_path / "train.log").read_text()
        assert "forgotten" in log
        assert "resume" not in log

    @pytest.mark.heavy
    @pytest.mark.timeout(300)
    @pytest.mark.parametrize("grace", [0, "1h"])
    def test_loop_ends_after_an_idle_timeout(self, environment, manager, tmp_path, grace):
        manager.set_quota("cli", {}, gpu_idle_timeout="1m")
        manager.set_queue(grace=grace)
        report = fleet_pb2.HeartbeatRequest(
            node_ids=["here"], measured=[{"node_id": "here", "idle_ms": [10**9] * 2}]
        )
        try:
            with guide_loop(environment, tmp_path) as script:
                while script.poll() is None:
                    manager.run(manager.asynchronous.client.fleet.heartbeat(report))
                    time.sleep(1)
        finally:
            manager.set_queue(grace="1h")
        log = (tmp_path / "train.log").read_text()
        assert "its GPUs were idle for 1m" in log
        assert "resume" not in log

    def test_own_pool_survives_until_the_program_has_saved(self, environment, manager, tmp_path):
        program = (JOBS / "own_pool.py").read_text()
        program = program.replace("range(-100, 0)))", "range(-100, 0))); open('ready', 'w')")
        # A forked worker would inherit the handler, and survive without the initializer.
        program = program.replace("Executor(2,", "Executor(2, get_context('forkserver'),")
        program = f"from multiprocessing import get_context\n{program}"
        (tmp_path / "own_pool.py").write_text(program)
        command = f"sh -c 'exec {environment['RUN']} python own_pool.py >saved'"
        with started(command, tmp_path, environment) as (runner, *_):
            preempt(manager).release()
            assert runner.wait() == 75
        assert (tmp_path / "saved").read_text() == "saving 5050\n"

    def test_launcher_gets_card_numbers(self, bash):
        command = find_example(GUIDE, "bash", "deepspeed")
        assert (
            bash(command.replace("deepspeed train.py", "printenv CUDA_VISIBLE_DEVICES")) == "0,1\n"
        )

    def test_stopped_sweep_starts_no_more_trials(self, bash, environment, manager, tmp_path):
        trial = "raftalloc run gpu=2 --wait 1h --workflow lr-search --"
        with started(f"{trial} {SAVING} single", tmp_path, environment) as (running, *_):
            waiting = subprocess.Popen(
                [*trial.split(), "touch", "next"], cwd=tmp_path, env=environment
            )
            manager.run(until_pending(manager.asynchronous, "cli"))
            bash(find_example(GUIDE, "bash", "allocation cancel"))
            running.wait()
        assert waiting.wait() == 1
        assert not (tmp_path / "next").exists()

    def test_xdist_workers_get_different_cards(self, bash, tmp_path):
        (tmp_path / "conftest.py").write_text((JOBS / "gpu_fixture.py").read_text())
        (tmp_path / "test_cards.py").write_text(
            "def test_send(device): open('pipe', 'w').write(device)\n"
            "def test_receive(device): assert {open('pipe').read(), device} == {'cuda:0', 'cuda:1'}\n"
        )
        assert "2 passed" in bash("mkfifo pipe; pytest -n 2 --timeout 60")
