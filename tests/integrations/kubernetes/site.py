"""One test's view of the control plane and of raftalloc."""

import json
import shlex
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from typer.testing import CliRunner

from raftalloc.api.v1 import events_pb2
from raftalloc.api.v1.types_pb2 import Allocation
from raftalloc.cli.main import app
from raftalloc.integrations.kubernetes.model.naming import ALLOCATION_ANNOTATION
from tools.support.kubernetes.deployment import GATES
from tools.support.kubernetes.plane import container, eventually

PRIORITY_CLASSES = "apis/scheduling.k8s.io/v1/priorityclasses"
LIVE, WAITING = Allocation.STATE_LIVE, Allocation.STATE_WAITING


def admin_environment(system):
    tls = system.cluster.tls
    return {
        "RAFTALLOC_ENDPOINTS": ",".join(system.cluster.endpoints),
        "RAFTALLOC_TLS_CA": tls.ca,
        "RAFTALLOC_TLS_CERTIFICATE": tls.certificate,
        "RAFTALLOC_TLS_KEY": tls.key,
    }


def invoke(system, line):
    environment = admin_environment(system)
    with ThreadPoolExecutor(1) as thread:  # The command runs an event loop of its own.
        return thread.submit(CliRunner().invoke, app, shlex.split(line), env=environment).result()


def cli(system, line):
    result = invoke(system, line)
    assert result.exit_code == 0, result.output


def is_unschedulable(pod):
    conditions = pod["status"].get("conditions", ())
    return any(condition.get("reason") == "Unschedulable" for condition in conditions)


class Site:
    """One test's namespace and nodes. Its pods select only these nodes."""

    def __init__(self, plane, system, namespace):
        self.plane, self.system, self.namespace, self.nodes = plane, system, namespace, []
        self.path = f"api/v1/namespaces/{namespace}"

    def add_node(self, labels=None, **options):
        name = f"{self.namespace}-{len(self.nodes)}"
        labels = {"site": self.namespace, "kubernetes.io/hostname": "shared", **(labels or {})}
        self.plane.add_node(name, labels=labels, **options)
        self.nodes.append(name)
        eventually(lambda: self.node(name))
        return name

    def node(self, name):
        return self.system.nodes().get(name)

    def template(self, cpu=1, *, gpu=0, annotations=None, group="", size=0, select=None, **spec):
        annotations = {f"raftalloc.io/{key}": value for key, value in (annotations or {}).items()}
        labels = {"app": "test"}
        if group:
            labels["raftalloc.io/group"], annotations["raftalloc.io/group-size"] = group, str(size)
        defaults = {
            "schedulingGates": GATES,
            "nodeSelector": {"site": self.namespace, **(select or {})},
            "containers": [container(cpu=cpu, **({"gpu": gpu} if gpu else {}))],
        }
        return {"metadata": {"labels": labels, "annotations": annotations}, "spec": defaults | spec}

    def add_pod(self, name, cpu=1, **options):
        body = self.template(cpu, **options)
        body["metadata"]["name"] = name
        return self.plane.create(f"{self.path}/pods", body)

    def create(self, path, body):
        """Create an object from `manifests`, in which `$` stands for the namespace."""
        text = json.dumps(body).replace("$", self.namespace)
        self.plane.create(path.replace("$", self.namespace), json.loads(text))

    def add_job(self, name, template, **spec):
        template["spec"]["restartPolicy"] = "Never"
        body = {"metadata": {"name": name}, "spec": {"template": template, **spec}}
        self.plane.create(f"apis/batch/v1/namespaces/{self.namespace}/jobs", body)

    def pods(self):
        return {
            pod["metadata"]["name"]: pod for pod in self.plane.get(f"{self.path}/pods")["items"]
        }

    def placed(self, pods=None):
        """Return the node of each pod that is bound and has not finished."""
        return {
            name: pod["spec"]["nodeName"]
            for name, pod in (self.pods() if pods is None else pods).items()
            if "nodeName" in pod["spec"] and pod["status"]["phase"] in ("Pending", "Running")
        }

    def await_node(self, name):
        return eventually(lambda: self.placed().get(name))

    def is_gated(self, name):
        return "schedulingGates" in self.pods()[name]["spec"]

    def is_deleting(self, name):
        return "deletionTimestamp" in self.pods()[name]["metadata"]

    def set_phase(self, name, phase):
        status = {
            "phase": phase,
            "conditions": [{"type": "Ready", "status": str(phase == "Running")}],
        }
        self.plane.patch(f"{self.path}/pods/{name}/status", {"status": status})

    def remove(self, *names):
        for name in names:
            self.plane.remove_pod(self.namespace, name)

    def events(self, name, reason):
        selector = f"involvedObject.name={name},reason={reason}"
        return self.plane.get(f"{self.path}/events", fieldSelector=selector)["items"]

    def await_event(self, name, reason):
        return eventually(lambda: self.events(name, reason))[0]["message"]

    def allocations(self):
        return self.system.allocations(self.namespace)

    def states(self):
        """Return the (pod or group name, state) of each allocation."""
        return sorted((each.agent_id.split("/")[2], each.state) for each in self.allocations())

    def await_states(self, *expected):
        eventually(lambda: self.states() == sorted(expected))

    def await_agreement(self, bound):
        """Wait until `bound` pods run, each on the node of its own allocation, with no other live."""

        def agrees():
            live = {each.id: each.node_id for each in self.allocations() if each.state == LIVE}
            placed = self.placed(pods := self.pods())
            named = {
                int(
                    pods[name]["metadata"].get("annotations", {}).get(ALLOCATION_ANNOTATION, 0)
                ): node
                for name, node in placed.items()
            }
            return len(placed) == len(live) == bound and named == live

        eventually(agrees)

    def logged(self, *types):
        """Count the events in raftalloc's log by the name of the pod or group."""
        found, index = Counter(), 1
        leader = self.system.cluster.endpoint(self.system.run(self.system.cluster.wait_leader()))
        while True:
            request = events_pb2.ReadRequest(
                from_index=index, page_size=1000, filter={"types": types}
            )
            page = self.system.run(self.system.client.events.read(request, endpoint=leader))
            agents = [event.agent_id.split("/") for event in page.events]
            found.update(agent[2] for agent in agents if agent[1:2] == [self.namespace])
            if (index := page.next_index) > page.head_index:
                return found
