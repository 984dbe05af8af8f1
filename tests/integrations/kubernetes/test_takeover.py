"""An upgrade from the released controller, and a restore, with pods running and waiting."""

import os
import shutil
import subprocess
import sys

import pytest

from raftalloc.api.v1.types_pb2 import PRIORITY_HIGH
from raftalloc.integrations.kubernetes.model.naming import JOB_FINALIZER
from tests.integrations.kubernetes.jobs import (
    GPU_TAINT,
    finish,
    has_condition,
    job_path,
    job_status,
    label_job,
    queue_job,
    running_jobs,
    terminating,
)
from tests.integrations.kubernetes.site import LIVE, Site, admin_environment, cli
from tests.marks import release_source
from tools.support.kubernetes.deployment import deployment
from tools.support.kubernetes.plane import eventually
from tools.support.releases import LATEST_RELEASE

pytestmark = [pytest.mark.cluster, pytest.mark.heavy]

COMPLETIONS = {
    "sweep": 4,
    "short": 2,
    "untracked": 1,
    "requeued": 1,
    "waiting": 2,
    "granted": 1,
    "rejected": 1,
}
"""The Jobs that are taken over, named after their state."""


def use_release(version, monkeypatch):
    """Make child processes run a release's code, until `monkeypatch` is undone."""
    released = release_source(version)
    monkeypatch.setenv("PYTHONPATH", str(released))
    monkeypatch.chdir(released)


@pytest.mark.timeout(600)
def test_jobs_of_the_released_controller_finish_under_the_new_one(
    plane, namespace, tmp_path, monkeypatch, request
):
    use_release(LATEST_RELEASE, monkeypatch)
    with deployment(tmp_path / "cluster") as system:
        system.start_controller(plane.kubeconfig)
        monkeypatch.undo()
        site = Site(plane, system, namespace)
        request.addfinalizer(lambda: remove_jobs_and_nodes(site))
        leave_jobs_in_every_state(site)

        controller = system.start_controller(plane.kubeconfig)
        label_job(site, "waiting", "high")
        eventually(lambda: PRIORITY_HIGH in {each.priority for each in site.allocations()})
        eventually(lambda: all(map(is_tracked, map(site.pods().get, site.placed()))))

        def is_complete():
            site.remove(*terminating(site))
            finish(site)
            return all(has_condition(site, name, "Complete") for name in COMPLETIONS)

        eventually(is_complete, interval=0.5)
        phases = [pod["status"]["phase"] for pod in site.pods().values()]
        assert phases.count("Succeeded") == sum(COMPLETIONS.values())
        assert [name for name in COMPLETIONS if job_status(site, name).get("failed")] == ["short"]
        site.await_states()
        assert "Traceback" not in controller.log.read_text()


def leave_jobs_in_every_state(site):
    """Bring each Job of `COMPLETIONS` into its state, and kill the controller."""

    def add(name, count, node="", **spec):
        pod = {"select": {"job": node or name}}
        if not node:
            site.add_node({"job": name}, cpu=count)
        queue_job(site, name, count, pod=pod, completions=COMPLETIONS[name], **spec)

    def pod_of(name):
        return next(pod for pod in site.placed() if pod.startswith(name))

    add("sweep", 2)
    add("short", 2, backoffLimit=1)
    add("untracked", 1)
    add("requeued", 1)
    site.add_node({"job": "granted"}, cpu=1)
    site.add_pod("blocker", select={"job": "granted"})
    taint = {"key": "closed", "effect": "NoSchedule"}
    gpu_node = site.add_node({"job": "rejected"}, gpu=1, taints=[taint])
    site.await_agreement(7)
    add("waiting", 2, node="sweep")
    add("granted", 1, node="granted")
    queue_job(site, "rejected", 1, pod={"gpu": 1})
    for name, reason in (("waiting", "Queued"), ("granted", "Queued"), ("rejected", "Rejected")):
        site.await_event(name, reason)
    cli(site.system, f"node drain {site.placed()[pod_of('requeued')]}")
    site.plane.patch(job_path(site, "requeued"), {"spec": {"suspend": True}})
    eventually(lambda: terminating(site))
    site.system.kill_controller()

    site.plane.patch(f"/api/v1/nodes/{gpu_node}", {"spec": {"taints": [GPU_TAINT]}})
    requeued_node = site.placed()[pod_of("requeued")]
    site.remove(*terminating(site))
    cli(site.system, f"node uncordon {requeued_node}")
    site.set_phase(pod_of("sweep"), "Succeeded")
    site.set_phase(pod_of("short"), "Failed")
    # The released controller left this behind when a disruption budget refused an eviction.
    site.plane.patch(f"{site.path}/pods/{pod_of('untracked')}", {"metadata": {"finalizers": None}})
    (blocker,) = (each for each in site.allocations() if "/blocker/" in each.agent_id)
    site.remove("blocker")
    cli(site.system, f"allocation terminate {blocker.id} --reason test")


def run_command(system, *words):
    """Run a command that needs a main thread of its own."""
    command = [sys.executable, "-m", "raftalloc.cli.main", *words]
    subprocess.run(command, env=os.environ | admin_environment(system), check=True)


def is_tracked(pod):
    return JOB_FINALIZER in pod["metadata"].get("finalizers", ())


def remove_jobs_and_nodes(site):
    site.plane.delete(job_path(site), propagationPolicy="Background")
    for node in site.nodes:
        site.plane.delete(f"api/v1/nodes/{node}")


@pytest.mark.timeout(600)
def test_running_pods_are_charged_again_after_a_restore(plane, namespace, tmp_path, request):
    with deployment(tmp_path / "cluster") as system:
        system.start_controller(plane.kubeconfig)
        site, cluster = Site(plane, system, namespace), system.cluster
        request.addfinalizer(lambda: remove_jobs_and_nodes(site))
        site.add_node()
        cli(system, f"quota set {namespace} cpu=1")
        site.add_pod("blocker")
        site.await_node("blocker")
        site.add_pod("pending-in-backup")
        site.await_event("pending-in-backup", "Queued")
        run_command(system, "backup", tmp_path / "backup")
        cli(system, f"quota set {namespace} cpu=4")
        queue_job(site, "first", 2)
        site.await_agreement(4)
        running = site.placed()

        system.run(cluster.stop())
        shutil.rmtree(cluster.directory / "data")
        queue_job(site, "second", 1)
        run_command(
            system, "restore", tmp_path / "backup", "--config", cluster.directory / "group.toml"
        )
        cluster.start()
        system.run(cluster.wait_responsive())
        assert "used: cpu=4, limited: cpu=1" in site.await_event("second", "Queued")
        site.await_agreement(4)
        charged = {each.id for each in site.allocations() if each.state == LIVE}

        system.kill_controller()
        system.start_controller(plane.kubeconfig)
        site.remove("blocker", "pending-in-backup")
        site.await_agreement(2)
        assert {each.id for each in site.allocations() if each.state == LIVE} < charged
        assert site.placed().items() < running.items()
        assert not terminating(site)
        finish(site)
        eventually(lambda: running_jobs(site) == {"second"})
