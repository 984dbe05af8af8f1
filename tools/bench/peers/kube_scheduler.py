"""kube-scheduler on a real control plane with fake nodes: nodes and pods in, pods per second out.

    rate = kube_scheduler_rate([node_body("n1", cpu=8)], [pod_body("p1", cpu="500m", gpu=1)])

Call it from a thread, because it blocks. Check `missing_programs()` first.
"""

import json
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import httpx2

from tools.support.kubernetes.plane import container, control_plane

PODS = "api/v1/namespaces/default/pods"
STALLED_SECONDS = 60.0


def pod_body(name, *, spec=None, **resources):
    """Return a pod with one container. Resources are named as for `node_body`."""
    return {
        "metadata": {"name": name},
        "spec": {"containers": [container(**resources)], **(spec or {})},
    }


def create_all(plane, path, bodies):
    with ThreadPoolExecutor(8) as threads:
        for _ in threads.map(lambda body: plane.create(path, body), bodies):
            pass


@contextmanager
def timed_assignments(plane, expected):
    """Yield a list that gets the time of each node assignment. Exiting waits for all, or for a stall."""
    times = []
    version = plane.get(PODS, limit=1)["metadata"]["resourceVersion"]
    params = {"watch": "true", "fieldSelector": "spec.nodeName!=", "resourceVersion": version}

    def watch_once():
        line = ""
        with plane.http.stream("GET", PODS, params=params, timeout=STALLED_SECONDS) as response:
            # Events are counted and not parsed, to leave the CPUs to the scheduler.
            for line in response.iter_lines():
                assert not line.startswith('{"type":"ERROR"'), line
                if line.startswith('{"type":"ADDED"'):
                    times.append(time.perf_counter())
                if len(times) >= expected:
                    return
        assert line, "the watch ended without an event"
        params["resourceVersion"] = json.loads(line)["object"]["metadata"]["resourceVersion"]

    def follow():
        with suppress(httpx2.ReadTimeout):
            while len(times) < expected:  # The API server ends a watch that falls behind.
                watch_once()

    with ThreadPoolExecutor(1) as thread:
        following = thread.submit(follow)
        yield times
        following.result()


def assignment_rate(times):
    """Return pods per second from the first node assignment to the last, which leaves out startup."""
    assert len(times) > 1, "too few pods were bound"
    return (len(times) - 1) / (times[-1] - times[0])


def kube_scheduler_rate(nodes, pods, *, expected=None):
    """Return the rate at which a backlog is bound. Set `expected` if only that many pods fit."""
    with control_plane(controller_manager=False) as plane:
        plane.kill("kube-scheduler")
        create_all(plane, "api/v1/nodes", nodes)
        create_all(plane, PODS, pods)
        with timed_assignments(plane, expected or len(pods)) as times:
            plane.start("kube-scheduler")
    return assignment_rate(times)
