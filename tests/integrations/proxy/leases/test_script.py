"""examples/hold.sh runs a command only while it holds the resources."""

import contextlib
import json
import os
import signal
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import psutil
import pytest
import yaml

from tests.doc_examples import ROOT, read
from tools.support.waiting import WAIT_TIMEOUT_S

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

SCRIPT = ROOT / "examples/hold.sh"
# Like most scripts, it leaves its child running when it gets a signal.
ENDLESS = ("sh", "-c", "sh -c 'echo started; exec sleep 600'; exit")
IGNORING = ("sh", "-c", "trap 'echo stopping' TERM; echo started; while :; do sleep 0.1; done")
PRINT_VARIABLES = (sys.executable, "-c", "import json, os; print(json.dumps(dict(os.environ)))")
HOSTILE = """it's "$(touch pwned)" `touch pwned` \\n \\ $HOME *"""
SHELLS = ["dash", "bash", "busybox"]


@pytest.fixture
def start(tenant, program, tmp_path):
    program("ps")
    processes = []

    def start(*command, amount=2, resources=None, options=(), shell="sh", flags=(), **variables):
        variables = {"RAFTALLOC_URL": tenant.url, "RAFTALLOC_TOKEN": tenant.token} | variables
        interpreter = [program(shell)]
        tools = {name: program(name) for name in ("curl", "jq")}
        if shell == "busybox":  # Nothing but its applets, curl and jq.
            interpreter.append("ash")
            variables["PATH"] = str(link_applets(tmp_path / "bin", program(shell), tools))
        resources = json.dumps(resources or {tenant.kind: amount})
        process = subprocess.Popen(
            [*interpreter, *flags, SCRIPT, *options, resources, *command],
            env=os.environ | variables,
            cwd=tmp_path,
            text=True,
            process_group=0,
            **dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE),
        )
        processes.append(process)
        return process

    yield start
    for process in processes:
        with process, contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)


def link_applets(directory, busybox, tools):
    if not directory.exists():
        directory.mkdir()
        applets = subprocess.check_output([busybox, "--list"], text=True).split()
        for name, path in (dict.fromkeys(applets, busybox) | tools).items():
            (directory / name).symlink_to(path)
    return directory


def request(**fields):
    return "--request", json.dumps(fields)


def allocation_of(tenant):
    (allocation,) = tenant.call("GET", "/-/allocations")["allocations"]
    return allocation


def finish(script, text=""):
    """Return the results once the script and its command have closed their output."""
    output, errors = script.communicate(text, WAIT_TIMEOUT_S)
    return script.returncode, output, errors


def variables_of(script):
    code, output, errors = finish(script)
    assert (code, errors) == (0, "")
    return json.loads(output)


def test_it_passes_shellcheck(program):
    subprocess.run([program("shellcheck"), SCRIPT], check=True)


@pytest.mark.parametrize("shell", SHELLS)
def test_it_waits_and_keeps_the_commands_input_output_and_exit_code(tenant, start, shell):
    holder = tenant.acquire(agent="release-7")
    script = start("sh", "-c", 'cat; echo "$0"; exit 7', "a  b", shell=shell)
    cause = script.stderr.readline()
    assert (cause.startswith("waiting: "), "release-7" in cause) == (True, True)
    assert tenant.load() == (1, 1)
    tenant.release(holder)
    assert finish(script, "input\n") == (7, "input\na  b\n", "")
    assert tenant.load() == (0, 0)


def test_a_nested_wait_names_the_outer_holder_once(tenant, start):
    inner = (SCRIPT, *request(wait="3s", lease="3s"), json.dumps({tenant.kind: 2}), "echo", "inner")
    code, output, errors = finish(start(*inner, options=("--agent", "outer")))
    cause, end = errors.splitlines()
    assert (code, output, "outer" in cause, "DEADLINE" in end) == (1, "", True, True)


def test_an_interrupted_wait_leaves_the_queue(tenant, start):
    tenant.acquire()
    script = start("echo", "started", options=request(lease="6s"))
    script.stderr.readline()
    script.terminate()
    assert (finish(script), tenant.load()) == ((143, "", ""), (1, 0))


@pytest.fixture
def serve():
    """`serve(*replies)` returns the URL of a fake proxy. After those replies, it answers only DELETE."""
    is_over = threading.Event()
    replies = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            if not replies:
                is_over.wait()
                return
            self.send_response(200)
            self.end_headers()
            self.wfile.write(json.dumps(replies.pop(0)).encode())

        def do_DELETE(self):
            self.send_response(204)
            self.end_headers()

    def serve(*more):
        replies.extend(more)
        return f"http://127.0.0.1:{server.server_port}"

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        yield serve
        is_over.set()
        server.shutdown()


def grant(expires_in=300, **environment):
    identity = {"id": 1, "fencing_token": 2, "state": "granted", "resources": {}}
    return identity | {"expires_in": expires_in, "environment": {"RAFTALLOC_A": ""} | environment}


@pytest.mark.parametrize("shell", SHELLS)
def test_control_characters_stay_data(serve, start, tmp_path, shell):
    """The cluster refuses them, so they come from a fake proxy."""
    value = f"\n{HOSTILE}\ntouch pwned\x1b\n"
    waiting = {"id": 1, "state": "waiting", "message": "a\x1b[2J\x9bb\rc\nd"}
    url = serve(waiting, *[grant(RAFTALLOC_A=value)] * 99)
    code, output, errors = finish(start(*PRINT_VARIABLES, shell=shell, RAFTALLOC_URL=url))
    assert (code, errors) == (0, "waiting: a [2J b c d\n")
    assert json.loads(output)["RAFTALLOC_A"] == value
    assert not (tmp_path / "pwned").exists()


@pytest.mark.parametrize("shell", SHELLS)
def test_it_leaves_no_process_behind(serve, start, shell):
    script = start("true", shell=shell, RAFTALLOC_URL=serve(*[grant()] * 99))
    assert finish(script) == (0, "", "")
    with pytest.raises(ProcessLookupError):
        os.killpg(script.pid, 0)


@pytest.mark.parametrize("flags", [(), ("-eu",)])
def test_the_command_does_not_outlive_its_supervisor(serve, start, flags):
    url = serve(*[grant(RAFTALLOC_ENCLOSING_ALLOCATIONS="1:2")] * 99)
    script = start(*ENDLESS, flags=flags, RAFTALLOC_URL=url)
    assert script.stdout.readline() == "started\n"
    (supervisor,) = psutil.Process(script.pid).children()
    supervisor.kill()
    assert finish(script)[0] == 137


@pytest.mark.parametrize("flags", [(), ("-eu",)])
def test_it_kills_the_command_when_renewals_get_no_answer(serve, start, flags):
    url = serve(*[grant(12)] * 2)
    code, output, errors = finish(start(*IGNORING, flags=flags, RAFTALLOC_URL=url))
    assert (code, output.startswith("started\n"), "lost: curl" in errors) == (143, True, True)


@pytest.mark.parametrize("options", [("--agnet", "a"), ("--request", "[1]"), ("--request", "{")])
def test_it_runs_nothing_after_a_mistake(start, options):
    assert finish(start("echo", "started", options=options))[:2] == (1, "")


@pytest.fixture
def run_variables(cluster, tenant, tmp_path):
    """Return the environment of a command under `raftalloc run`."""

    def run_variables(*arguments, **variables):
        connection = {
            "RAFTALLOC_ENDPOINTS": ",".join(cluster.endpoints),
            "RAFTALLOC_TLS_DIRECTORY": str(cluster.config.tls.directory),
        }
        command = [sys.executable, "-m", "raftalloc.cli.main", "run", "--type", tenant.name]
        output = subprocess.check_output(
            [*command, *arguments, "--", *PRINT_VARIABLES],
            env=os.environ | connection | variables,
            cwd=tmp_path,
        )
        return {name: value for name, value in json.loads(output).items() if name not in connection}

    return run_variables


@pytest.fixture(scope="module")
def _devices(manager):
    here = {"hostname": os.uname().nodename, "gpu.memory_gb": "24"}
    manager.register_node("here", {"cpu": 4, "gpu": 1}, devices=["L4"], attributes=here)
    manager.register_node(
        "away", {"cpu": 4, "gpu": 1}, devices=["L4"], attributes={"hostname": "b"}
    )
    manager.register_node("phone-a", {"phone": 1}, provider=True, attributes={"serial": HOSTILE})
    manager.register_node("locks", {"deploy": 1}, provider=True)


ENCLOSING = {
    "RAFTALLOC_ENCLOSING_ALLOCATIONS": "900001:900002",
    "RAFTALLOC_NODE_ID": "outer",
    "RAFTALLOC_GPU_INDICES": "5",
    "RAFTALLOC_GRANTED_THREADS": "8",
    "RAFTALLOC_ATTRIBUTE_PHONE_COLOR": "red",
    "CUDA_VISIBLE_DEVICES": "5",
    "OMP_NUM_THREADS": "8",
    "MKL_NUM_THREADS": "7",
}
SHARE = {
    "RAFTALLOC_GRANTED_GPU_MEMORY_MIB": "12288",
    "XLA_PYTHON_CLIENT_PREALLOCATE": "false",
    "TF_FORCE_GPU_ALLOW_GROWTH": "true",
}


@pytest.mark.usefixtures("_devices")
@pytest.mark.parametrize(
    ("resources", "variables", "expected"),
    [
        ({"gpu": 1, "cpu": 2}, {}, {"CUDA_VISIBLE_DEVICES": "0", "RAFTALLOC_NODE_ID": "here"}),
        ({"gpu": 0.5, "cpu": 2}, {"OMP_NUM_THREADS": "3"}, SHARE),
        ({"gpu": 0.5}, {"XLA_CLIENT_MEM_FRACTION": ".4", "TF_FORCE_GPU_ALLOW_GROWTH": "false"}, {}),
        ({"gpu": 1}, ENCLOSING | SHARE, {}),
        ({"phone": 1}, {}, {"RAFTALLOC_ATTRIBUTE_PHONE_SERIAL": HOSTILE}),
        ({"deploy": 1}, {"CUDA_VISIBLE_DEVICES": "3", "url": "mine"}, {"url": "mine"}),
        ({"cpu": 2}, {"OMP_NUM_THREADS": "3,1"}, {"GOMAXPROCS": "3"}),
        ({"cpu": 2}, ENCLOSING, {"OMP_NUM_THREADS": "2", "MKL_NUM_THREADS": "7"}),
        ({"phone": 1}, ENCLOSING, {"CUDA_VISIBLE_DEVICES": "5", "RAFTALLOC_NODE_ID": "outer"}),
    ],
)
def test_the_command_has_the_same_variables_as_under_run(
    start, run_variables, tmp_path, resources, variables, expected
):
    def comparable(found):
        own = f"{found.pop('RAFTALLOC_ALLOCATION_ID')}:{found.pop('RAFTALLOC_FENCING_TOKEN')}"
        name = "RAFTALLOC_ENCLOSING_ALLOCATIONS"
        found[name] = found[name].replace(own, "own")
        unrelated = ("RAFTALLOC_URL", "RAFTALLOC_TOKEN", "PATH", "PWD", "OLDPWD", "SHLVL", "_")
        return {name: value for name, value in found.items() if name not in unrelated}

    amounts = [f"{kind}={amount}" for kind, amount in resources.items()]
    wanted = comparable(run_variables("--agent=job", "--workflow=w", *amounts, **variables))
    assert expected.items() <= wanted.items()
    options = ("--agent", "job", *request(workflow="w"))
    for shell in SHELLS:
        script = start(
            *PRINT_VARIABLES, resources=resources, options=options, shell=shell, **variables
        )
        assert comparable(variables_of(script)) == wanted
    assert not (tmp_path / "pwned").exists()


@pytest.mark.usefixtures("_devices")
def test_the_caller_can_choose_another_machine(start):
    options = request(host=None, constraints=["hostname=b"])
    script = start(*PRINT_VARIABLES, resources={"gpu": 1}, options=options)
    assert variables_of(script)["RAFTALLOC_NODE_ID"] == "away"


@pytest.mark.parametrize("shell", SHELLS)
def test_ctrl_c_reaches_the_command_as_one_sigterm(tenant, start, shell):
    command = "trap 'echo INT' INT; trap 'echo TERM; exit' TERM; echo started; sleep 600 & wait"
    script = start("sh", "-c", command, shell=shell)
    assert script.stdout.readline() == "started\n"
    os.killpg(script.pid, signal.SIGINT)
    assert (finish(script)[:2], tenant.load()) == ((143, "TERM\n"), (0, 0))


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


@pytest.mark.parametrize("shell", SHELLS)
@pytest.mark.parametrize("send", [os.kill, os.killpg])
def test_a_child_that_is_slow_to_stop_keeps_the_resources(tenant, start, send, shell):
    child = "trap 'sleep 1; echo stopping; read line; exit' TERM; echo started; while :; do sleep 0.1; done"
    script = start("sh", "-c", 'sh -c "$0"; true', child, shell=shell)
    assert script.stdout.readline() == "started\n"
    send(script.pid, signal.SIGTERM)
    assert script.stdout.readline() == "stopping\n"
    assert tenant.load() == (1, 0)
    assert (finish(script)[0], tenant.load()) == (143, (0, 0))


@pytest.mark.parametrize("shell", SHELLS)
def test_a_server_that_the_command_starts_outlives_the_lease(tenant, start, shell):
    script = start("sh", "-c", "exec 4<&0; cat <&4 & exit 7", shell=shell)
    assert (script.wait(WAIT_TIMEOUT_S), tenant.load()) == (7, (0, 0))
    assert finish(script, "alive\n") == (7, "alive\n", "")


@pytest.mark.heavy
def test_a_child_that_ignores_sigterm_is_killed_before_the_release(tenant, start):
    script = start("sh", "-c", '"$@"; true', "sh", *IGNORING)
    assert script.stdout.readline() == "started\n"
    script.terminate()
    assert (finish(script)[:2], tenant.load()) == ((143, "stopping\n"), (0, 0))


@pytest.mark.heavy
@pytest.mark.parametrize("shell", SHELLS)
def test_a_handler_has_the_time_of_a_notice(tenant, manager, start, shell):
    """The handler is a child's, and outlasts both the lease and the five seconds of a leftover."""
    child = "trap 'sleep 11; echo cleaned; read line; exit' TERM; echo started; sleep 600 & wait"
    options = request(lease="10s")
    script = start("sh", "-c", 'sh -c "$0"; true', child, options=options, shell=shell)
    assert script.stdout.readline() == "started\n"
    manager.terminate(allocation_of(tenant)["id"], reason="disk swap", grace="1m")
    assert script.stdout.readline() == "cleaned\n"
    assert tenant.read(allocation_of(tenant))["state"] == "ending"
    assert (finish(script)[0], tenant.load()) == (143, (0, 0))


@pytest.mark.parametrize("grace", [None, "6s"])
def test_a_command_that_ignores_sigterm_is_killed(tenant, manager, start, grace):
    script = start(*IGNORING)
    assert script.stdout.readline() == "started\n"
    manager.terminate(allocation_of(tenant)["id"], reason="disk swap", grace=grace)
    code, _, errors = finish(script)
    assert (code, "lost: " in errors, tenant.load()) == (143, True, (0, 0))


def test_a_long_grace_period_lets_the_command_finish(tenant, manager, start):
    script = start("sh", "-c", "echo started; read line; sleep 4; echo finished")
    assert script.stdout.readline() == "started\n"
    manager.terminate(allocation_of(tenant)["id"], reason="disk swap", grace="10m")
    assert finish(script) == (0, "finished\n", "")


def test_a_distant_drain_lets_the_command_finish(tenant, manager, start):
    manager.register_node("drained", {"slot": 1}, attributes={"hostname": "c"})
    command = ("sh", "-c", "echo started; read line; sleep 4; echo finished")
    script = start(*command, resources={"slot": 1}, options=request(host="c"))
    assert script.stdout.readline() == "started\n"
    manager.drain("drained", deadline="1h")
    assert tenant.read(allocation_of(tenant))["state"] == "ending"
    assert finish(script) == (0, "finished\n", "")


@pytest.mark.usefixtures("_devices")
def test_the_steps_of_the_guides_workflow_get_their_grants(new_tenant, program, tmp_path):
    tenant = new_tenant(role="operator")
    workflow = yaml.safe_load(read(ROOT / "examples/github_workflow.yaml"))
    (tmp_path / "ci").mkdir()
    (tmp_path / "ci/hold.sh").symlink_to(SCRIPT)
    (tmp_path / "Makefile").write_text(
        "test deploy:\n\t@echo $$RAFTALLOC_AGENT_ID $$CUDA_VISIBLE_DEVICES $$RAFTALLOC_SUPPLIER_DEPLOY\n"
    )
    program("make")
    variables = {"RAFTALLOC_URL": tenant.url, "RAFTALLOC_TOKEN": tenant.token, "GITHUB_RUN_ID": "7"}
    outputs = [
        subprocess.check_output(
            ["sh", "-c", job["steps"][-1]["run"]],
            env=os.environ | variables,
            cwd=tmp_path,
            text=True,
        )
        for job in workflow["jobs"].values()
    ]
    assert outputs == ["test-7 0\n", "deploy-7 locks\n"]
