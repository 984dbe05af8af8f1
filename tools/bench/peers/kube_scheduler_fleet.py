"""The last stage of the `fleet` workload on kube-scheduler, with its default profile.

Only the scheduler's process is timed. The API server and etcd, which store and validate every pod,
are left out.
"""

from concurrent.futures import ThreadPoolExecutor
from itertools import count

from tools.bench.peers.kube_scheduler import PODS, create_all, pod_body
from tools.bench.profiling.machine import cpu_seconds
from tools.bench.scheduling import fleet_workload as workload
from tools.support.choices import SeededRandom
from tools.support.kubernetes.plane import control_plane, eventually, node_body

TIMEOUT_SECONDS = 300


class _Pods:
    """Creates and deletes the workload's pods."""

    def __init__(self, plane):
        self._plane, self._numbers = plane, count()
        self.rng, self.running = SeededRandom(1), []

    def create(self, tasks, nodes=None):
        """Create a pod for each task, already bound if `nodes` are given. Return their names."""
        nodes = nodes or [None] * len(tasks)
        bodies = [self._body(task, node) for task, node in zip(tasks, nodes, strict=True)]
        create_all(self._plane, PODS, bodies)
        return [body["metadata"]["name"] for body in bodies]

    def release(self):
        names = [self.take_random(self.running) for _ in range(workload.TURNOVER)]
        with ThreadPoolExecutor(8) as threads:
            list(threads.map(lambda name: self._plane.remove_pod("default", name), names))

    def take_random(self, items):
        return items.pop(self.rng.choice(range(len(items))))

    def wait_bound(self, names):
        def are_bound():
            unbound = self._plane.get(PODS, fieldSelector="spec.nodeName=", resourceVersion="0")
            return {pod["metadata"]["name"] for pod in unbound["items"]}.isdisjoint(names)

        # The list comes from the API server's cache, which may not have the last pod yet.
        last = f"{PODS}/{names[-1]}"
        eventually(lambda: self._plane.get(last)["spec"].get("nodeName"), TIMEOUT_SECONDS)
        eventually(are_bound, TIMEOUT_SECONDS)

    def _body(self, task, node):
        spec = {"priorityClassName": "urgent"} if task.is_urgent else {}
        gpus = {"gpu": task.gpus} if task.gpus else {}
        return pod_body(
            f"{task.tenant}-{next(self._numbers)}",
            spec=spec | ({"nodeName": node} if node else {}),
            cpu=task.cores,
            memory=f"{task.memory_mib}Mi",
            **gpus,
        )


def _fill(plane, pods, nodes):
    size = {"cpu": workload.CORES, "memory": f"{workload.MEMORY_MIB}Mi", "gpu": workload.GPUS}
    names = [f"n{n}" for n in range(nodes)]
    zones = ({"zone": f"z{n % workload.ZONES}"} for n in range(nodes))
    bodies = [node_body(n, labels=z, **size) for n, z in zip(names, zones, strict=True)]
    create_all(plane, "api/v1/nodes", bodies)
    slots = names * workload.TASKS_PER_NODE
    used = [pods.take_random(slots) for _ in range(int(len(slots) * workload.UTILIZATION))]
    pods.running += pods.create([pods.rng.choice(workload.SIMPLE) for _ in used], used)


def assignments_per_cpu_second(nodes):
    stage = workload.STAGES[-1]
    with control_plane(controller_manager=False) as plane:
        priority = {"metadata": {"name": "urgent"}, "value": 1000}
        plane.create("apis/scheduling.k8s.io/v1/priorityclasses", priority)
        pods, pid = _Pods(plane), plane.processes["kube-scheduler"].pid
        _fill(plane, pods, nodes)
        pods.create(workload.WAITING)
        # Once a later pod is bound, the scheduler has seen the fleet and tried the waiting ones.
        pods.wait_bound(pods.create(workload.SIMPLE[:1]))
        began = cpu_seconds(pid)
        for _ in range(workload.ROUNDS):
            pods.create([stage.urgent])
            pods.release()
            names = pods.create(
                [workload.draw_task(pods.rng, stage) for _ in range(workload.TURNOVER)]
            )
            pods.wait_bound(names)
            pods.running += names
        return workload.ROUNDS * workload.TURNOVER / (cpu_seconds(pid) - began)
