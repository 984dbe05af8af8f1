"""The guide's script runs a command only while it holds the resources."""

import os
import signal
import subprocess
import time

import pytest

from tests.doc_examples import ROOT, code_blocks, read
from tests.integrations.llm.support import eventually
from tools.support.waiting import WAIT_TIMEOUT_S

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

SCRIPT = ROOT / "examples/hold.sh"
# Like most scripts, it leaves its child running when it gets a signal.
ENDLESS = ("sh", "-c", "sh -c 'echo started; exec sleep 600'; exit")


@pytest.fixture
def start(tenant, program):
    program("curl"), program("jq"), program("pgrep")
    variables = os.environ | {"RAFTALLOC_URL": tenant.url, "RAFTALLOC_TOKEN": tenant.token}

    def start(*command, amount=2, shell="sh"):
        arguments = [program(shell), SCRIPT, f'{{"{tenant.kind}": {amount}}}', *command]
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        return subprocess.Popen(arguments, env=variables, text=True, process_group=0, **pipes)

    return start


def finish(script, text=""):
    """Return the results once the script and its command have closed their output."""
    output, errors = script.communicate(text, WAIT_TIMEOUT_S)
    return script.returncode, output, errors


def test_the_guide_shows_the_script_of_20_lines():
    assert read(SCRIPT) in code_blocks(ROOT / "docs/guides/grpc.md", "sh")
    assert len(read(SCRIPT).splitlines()) <= 20


@pytest.mark.parametrize("shell", ["sh", "bash"])
def test_it_waits_and_keeps_the_commands_input_output_and_exit_code(tenant, start, shell):
    holder = tenant.acquire()
    script = start("sh", "-c", 'cat; echo "$0"; exit 7', "a  b", shell=shell)
    eventually(tenant.load, (1, 1))
    tenant.release(holder)
    assert finish(script, "input\n") == (7, "input\na  b\n", "")
    assert tenant.load() == (0, 0)


def test_it_runs_nothing_without_a_grant(start):
    code, output, errors = finish(start("echo", "started", amount=3))
    assert (code, output, errors.startswith('not granted: {"error"')) == (1, "", True)


@pytest.mark.parametrize("grace", [None, "30s"])
def test_it_stops_the_command_on_a_loss_or_a_notice(tenant, manager, start, grace):
    script = start(*ENDLESS)
    assert script.stdout.readline() == "started\n"
    (allocation,) = manager.allocations_of(f"{tenant.name}-http", keep_alive=False)
    manager.terminate(allocation.id, reason="disk swap", grace=grace)
    code, _, errors = finish(script)
    assert (code, "disk swap" in errors, tenant.load()) == (143, True, (0, 0))


@pytest.mark.parametrize(("stop", "load"), [("terminate", (0, 0)), ("kill", (1, 0))])
def test_the_command_does_not_outlive_the_script(tenant, start, stop, load):
    script = start(*ENDLESS)
    assert script.stdout.readline() == "started\n"
    getattr(script, stop)()
    script.wait()
    finish(script)
    assert tenant.load() == load


@pytest.mark.parametrize("send", [os.kill, os.killpg])
def test_a_child_that_is_slow_to_stop_keeps_the_resources(tenant, start, send):
    child = "trap 'sleep 1; echo stopping; read line; exit' TERM; echo started; while :; do sleep 0.1; done"
    script = start("sh", "-c", 'sh -c "$0"; true', child)
    assert script.stdout.readline() == "started\n"
    if send is os.killpg:  # This orphans the child at once, so the script must have seen it before.
        time.sleep(5)
    send(script.pid, signal.SIGTERM)
    assert script.stdout.readline() == "stopping\n"
    assert tenant.load() == (1, 0)
    assert (finish(script)[0], tenant.load()) == (143, (0, 0))
