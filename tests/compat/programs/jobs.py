"""Shell scripts that use `raftalloc run`."""

from pathlib import Path

from tests.compat.programs import shell
from tests.compat.programs.support import AGENT, CORE, gives, held

RUN = f"raftalloc run cpu=1 --agent {AGENT}"
TRAIN = """
[ ! -e checkpoint ] || { echo "resumed from $(cat checkpoint)"; exit 0; }
trap 'echo step 7 >checkpoint; exit 0' TERM
touch started
while :; do sleep .05; done
"""
"""A job that saves its work on SIGTERM, and finishes when it starts again."""


@gives([0, "a\nb\n", ""])
def step_of_a_pipeline_adds_no_output(manager):
    return shell.run(f"printf 'b\\na\\n' | {RUN} -- sort")


@gives([3, 0])
def failed_job_keeps_its_exit_code(manager):
    return shell.run(f"{RUN} -- sh -c 'exit 3'")[0], held(manager)


@gives('it\'s "$HOME"|kept|1|box\n')
def job_gets_its_arguments_and_environment(manager):
    job = """sh -c 'echo "$0|$OWN|$RAFTALLOC_GRANTED_CPU|$RAFTALLOC_NODE_ID"' "$WORDS" """
    return shell.run(f"{RUN} -- {job}", OWN="kept", WORDS='it\'s "$HOME"')[1]


@gives([1, ""])
def rejected_job_does_not_run(manager):
    with manager.acquire(**CORE):
        return shell.run(f"{RUN} -- echo ran")[:2]


@gives(124)
def job_is_stopped_at_the_end_of_its_duration(manager):
    return shell.run(f"{RUN} --duration 3s -- sleep 600")[0]


@gives("preempted\nresumed from step 7\n")
def loop_resumes_after_a_preemption(manager):
    manager.set_queue(preemption="lower_priority", grace="1m", min_run=0)
    Path("train.sh").write_text(TRAIN)
    loop = f"""
    while
      {RUN} -p low --wait forever -- sh train.sh
      [ $? -eq 75 ]
    do echo preempted; done
    """
    with shell.start(loop) as script:
        shell.wait_for_file("started", script)
        manager.acquire(cpu=1, agent_id="check", priority="critical", wait=True).release()
        return script.communicate()[0]


@gives(["not published\n", "step 7\n"])
def terminated_job_saves_and_is_no_success(manager):
    Path("train.sh").write_text(TRAIN)
    with shell.start(f"{RUN} -- sh train.sh && echo published || echo not published") as script:
        shell.wait_for_file("started", script)
        (allocation,) = manager.allocations_of(AGENT, keep_alive=False)
        manager.terminate(allocation.id, reason="test", grace="1m")
        return script.communicate()[0], Path("checkpoint").read_text()


@gives("ended\n")
def loop_ends_after_a_termination(manager):
    Path("train.sh").write_text(TRAIN)
    loop = f"""
    while
      {RUN} -p low --wait forever -- sh train.sh
      [ $? -eq 75 ]
    do :; done
    echo ended
    """
    with shell.start(loop) as script:
        shell.wait_for_file("started", script)
        (allocation,) = manager.allocations_of(AGENT, keep_alive=False)
        manager.terminate(allocation.id, reason="test", grace="1m")
        return script.communicate()[0]


@gives(3)
def exited_command_keeps_its_code_at_the_end_of_its_duration(manager):
    return shell.run(f"{RUN} --duration 5s -- sh -c 'sleep 600 & exit 3'")[0]


@gives([0, "ran\n", True])
def job_of_a_misspelt_type_runs_with_a_warning(manager):
    manager.set_quota("research", budgets={"cpu": "100h/month"})
    try:
        code, output, errors = shell.run(f"{RUN} --type reserch -- echo ran")
    finally:
        manager.delete_quota("research")
    return code, output, "research" in errors


@gives([0, "ran\n", ""])
def job_without_a_type_is_quiet_beside_a_budget(manager):
    manager.set_quota("research", budgets={"cpu": "100h/month"})
    try:
        return shell.run(f"{RUN} -- echo ran")
    finally:
        manager.delete_quota("research")
