"""A gated pod fares no worse than the same pod without the gate.

Each scenario runs twice, on nodes of its own. All runs proceed together, which saves time and makes
the controller handle them concurrently.
"""

import json
import time
from collections import Counter, defaultdict
from contextlib import ExitStack, suppress
from datetime import UTC, datetime
from functools import partial
from itertools import count

import pytest

from raftalloc.integrations.kubernetes.model.naming import QUEUE_LABEL
from tests.integrations.kubernetes.manifests import FPGA, PRIORITIES, SCENARIOS
from tests.integrations.kubernetes.site import PRIORITY_CLASSES, cli, is_unschedulable
from tools.support.kubernetes import devices
from tools.support.kubernetes.deployment import GATES
from tools.support.kubernetes.plane import eventually, node_body
from tools.support.waiting import WAIT_TIMEOUT_S

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

SETTLE_ROUNDS = 12
"""The observations within which a needless eviction would show."""
RUNNING = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
# kube-scheduler can repeat a preemption before its cache shows the first victim as terminating.
# It breaks ties by start time, so without distinct ones it would choose another victim each time.
START_TIMES = (datetime.fromtimestamp(each, UTC).isoformat() for each in count(1_700_000_000))


class Run:
    """One scenario in one namespace. It acts as the kubelet of its nodes."""

    def __init__(self, plane, system, cleanup, name, *, is_gated):
        self.plane, self.cleanup, self.is_gated = plane, cleanup, is_gated
        self.name = f"{'gated' if is_gated else 'plain'}-{name}"
        self.resumes_jobs = not is_gated
        self.steps, self.wanted = list(SCENARIOS[name].steps), {}
        self.seen, self.alive, self.nodes, self.bound = set(), set(), {}, {}
        self.create("api/v1/namespaces", {"metadata": {"name": "$"}})
        cleanup.callback(plane.delete, f"api/v1/namespaces/{self.name}/pods", gracePeriodSeconds=0)
        self.node_count = 0
        self.system = system
        self.deleted_node = ""
        self.unreachable_node = ""
        self.is_autoscaled = False
        self.is_completing = False
        self.rounds_to_settle = 0
        for options in SCENARIOS[name].nodes:
            self.add_node(**options)

    def add_node(self, cordoned=False, **options):
        body = node_body(f"$-{self.node_count}", **options)
        body["metadata"]["labels"]["run"] = "$"
        body["spec"]["unschedulable"] = cordoned
        self.create("api/v1/nodes", body)
        self.node_count += 1

    def delete_node(self):
        self.deleted_node = f"{self.name}-0"
        self.plane.delete(f"api/v1/nodes/{self.deleted_node}")

    def drain_node(self):
        node = f"{self.name}-0"
        self.plane.patch(f"api/v1/nodes/{node}", {"spec": {"unschedulable": True}})
        path = f"api/v1/namespaces/{self.name}/pods"
        for pod in self.plane.get(path, fieldSelector=f"spec.nodeName={node}")["items"]:
            metadata = {"name": pod["metadata"]["name"]}
            eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": metadata}
            self.plane.create(f"{path}/{metadata['name']}/eviction", eviction)

    def lose_node(self):
        """Delete the pods of a node that no longer responds, as Kubernetes does after five minutes."""
        node = self.unreachable_node = f"{self.name}-0"
        taints = [{"key": "node.kubernetes.io/unreachable", "effect": "NoSchedule"}]
        self.plane.patch(f"api/v1/nodes/{node}", {"spec": {"taints": taints}})
        conditions = [{"type": "Ready", "status": "Unknown"}]
        self.plane.patch(f"api/v1/nodes/{node}/status", {"status": {"conditions": conditions}})
        path = f"api/v1/namespaces/{self.name}/pods"
        assert self.plane.delete(path, fieldSelector=f"spec.nodeName={node}", gracePeriodSeconds=1)[
            "items"
        ]

    def limit_cpu(self):
        cli(self.system, f"quota set {self.name} cpu=12")

    def limit_gpus(self):
        cli(self.system, f"quota set {self.name} gpu=3")

    def settle(self):
        self.rounds_to_settle = SETTLE_ROUNDS

    def queue_later_jobs(self):
        """Keep them suspended in the plain run, where kube-scheduler's backoff would decide the order."""
        self.resumes_jobs = False

    def remove_a(self):
        path = f"api/v1/namespaces/{self.name}/pods"
        self.plane.delete(path, labelSelector="app=a", gracePeriodSeconds=0)

    def autoscale(self):
        self.is_autoscaled = True

    def complete_jobs(self):
        self.is_completing = True

    def has_unfinished_job(self):
        jobs = self.plane.get(f"apis/batch/v1/namespaces/{self.name}/jobs")["items"]
        if self.unreachable_node:  # A Job gets no completion time while a pod lingers there.
            return any(job["status"].get("succeeded") != job["spec"]["completions"] for job in jobs)
        return any("completionTime" not in job["status"] for job in jobs)

    def _scale_up(self, pods):
        """Keep an empty node for each unschedulable pod, as the Cluster Autoscaler does.

        A node is not tied to the pod that caused it, because another pod may bind there first.
        """
        active = [pod for pod in pods if pod["status"]["phase"] in ("Pending", "Running")]
        used_nodes = {pod["spec"]["nodeName"] for pod in active if "nodeName" in pod["spec"]}
        needed = len(used_nodes) + sum(map(is_unschedulable, active))
        while self.node_count < needed:
            self.add_node(**{FPGA: 1})

    def create(self, path, body):
        text, path = json.dumps(body).replace("$", self.name), path.replace("$", self.name)
        if not self.is_gated:
            text = text.replace(json.dumps(GATES), "[]").replace(QUEUE_LABEL, "plain")
        if self.resumes_jobs:
            text = text.replace('"suspend": true', '"suspend": false')
        name = self.plane.create(path, json.loads(text))["metadata"]["name"]
        self.cleanup.callback(self.plane.delete, f"{path}/{name}", propagationPolicy="Background")

    @property
    def running(self):
        return {app: len(nodes) for app, nodes in self.nodes.items()}

    def advance(self, pods, allocations):
        """Take the next step if the last one is complete. Return whether all are."""
        self.alive, self.nodes, self.bound = set(), {}, {}
        for pod in sorted(pods, key=lambda each: each["spec"].get("nodeName", "")):
            self._observe(pod["metadata"], pod["spec"].get("nodeName"), pod["status"]["phase"])
        if self.is_autoscaled:
            self._scale_up(pods)
        self.is_charged = self.bound == allocations
        if self.running != self.wanted or not self.is_charged:
            return False
        if self.rounds_to_settle:
            self.rounds_to_settle -= 1
            return False
        if not self.steps:
            return not (self.is_completing and self.has_unfinished_job())
        objects, self.wanted = self.steps.pop(0)
        for each in objects:
            if isinstance(each, str):
                getattr(self, each)()
            else:
                self.create(*each)
        return False

    def _observe(self, metadata, node, phase):
        # A Job that is suspended again deletes its gated pods, which loses no work.
        if node:
            self.seen.add(metadata["uid"])
        if node == self.unreachable_node:
            return
        # Kubernetes collects the pods of a deleted node, but only after a minute.
        if "deletionTimestamp" in metadata or phase == "Failed" or node == self.deleted_node:
            self.plane.remove_pod(self.name, metadata["name"])
            return
        self.alive.add(metadata["uid"])
        status_path = f"api/v1/namespaces/{self.name}/pods/{metadata['name']}/status"
        if node and phase == "Pending":
            self.plane.patch(status_path, {"status": RUNNING | {"startTime": next(START_TIMES)}})
        elif phase == "Running" and self.is_completing:
            self.plane.patch(status_path, {"status": {"phase": "Succeeded"}})
        elif phase == "Running":
            self.nodes.setdefault(metadata["labels"]["app"], []).append(int(node.split("-")[-1]))
            if named := metadata.get("annotations", {}).get("raftalloc.io/allocation-id"):
                self.bound[int(named)] = (
                    node,
                    int(metadata["annotations"]["raftalloc.io/fencing-token"]),
                )


def advance_all(plane, system, runs):
    pods, allocations = defaultdict(list), defaultdict(dict)
    for pod in plane.get("api/v1/pods")["items"]:
        pods[pod["metadata"]["namespace"]].append(pod)
    for each in system.allocations():
        if each.node_id not in ("", "(unplaced)"):
            allocations[each.agent_type][each.id] = each.node_id, each.fencing_token
    return not Counter(run.advance(pods[run.name], allocations[run.name]) for run in runs)[False]


def finish_all(plane, system, runs):
    """Time out only without progress, since a busy machine makes every observation slow."""

    def remaining():
        return [(len(run.steps), run.rounds_to_settle) for run in runs]

    def advance(before):
        is_finished = advance_all(plane, system, runs)
        return "finished" if is_finished else remaining() != before

    while eventually(partial(advance, remaining()), 2 * WAIT_TIMEOUT_S, interval=0.5) != "finished":
        time.sleep(0.5)


@pytest.mark.heavy
@pytest.mark.timeout(900)
def test_gated_pods_run_like_ungated_ones(plane, system):
    system.kill_controller()
    # Groups must bind in time on a busy machine.
    system.start("--bind-timeout", "20s", "--headroom", "cpu.example_com_fpga=4")
    with ExitStack() as cleanup:
        for value in PRIORITIES:
            plane.create(PRIORITY_CLASSES, {"metadata": {"name": f"value{value}"}, "value": value})
            cleanup.callback(plane.delete, f"{PRIORITY_CLASSES}/value{value}")
        for device_type in ("gpu", "mig"):
            plane.create(devices.CLASSES, devices.nvidia_class(device_type))
            cleanup.callback(plane.delete, f"{devices.CLASSES}/{device_type}.nvidia.com")
        pairs = {
            name: [Run(plane, system, cleanup, name, is_gated=each) for each in (False, True)]
            for name in SCENARIOS
        }
        runs = [run for pair in pairs.values() for run in pair]
        for run in runs:
            eventually(
                lambda run=run: plane.get(f"api/v1/namespaces/{run.name}/serviceaccounts/default")
            )
        eventually(
            lambda: len(system.nodes()) >= 2 * sum(len(each.nodes) for each in SCENARIOS.values())
        )
        with suppress(AssertionError):  # The comparison says more than a timeout.
            finish_all(plane, system, runs)
        unfinished = [run.name for run in runs if run.is_completing and run.has_unfinished_job()]

    assert len(pairs) >= 25
    assert not {run.name: run.running for run in runs if run.steps or run.running != run.wanted}
    assert not unfinished
    for name, (plain, gated) in pairs.items():
        assert gated.running == plain.running, name
        assert SCENARIOS[name].holds(gated.nodes), (name, gated.nodes, plain.nodes)
        assert len(gated.seen - gated.alive) <= len(plain.seen - plain.alive), name
        assert len(gated.seen) <= len(plain.seen), name
        assert gated.is_charged, name
