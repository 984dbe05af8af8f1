"""The chart's PriorityClass, on a real control plane. Its pods are scheduled, but do not run."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from raftalloc.api.v1.types_pb2 import PRIORITY_MEDIUM
from tests.integrations.kubernetes.chart import CHART
from tests.integrations.kubernetes.jobs import job_path, queue_job, terminating
from tests.integrations.kubernetes.site import PRIORITY_CLASSES, Site, is_unschedulable
from tests.marks import skip_or_fail
from tools.support import releases
from tools.support.kubernetes.plane import eventually

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.heavy]

URGENT = {"priorityClassName": "test-critical"}
SERVICE_PODS = 7
"""Three replicas, two proxies, the controller and the UI, which request 3.8 CPUs."""


class Release(Site):
    """A release in a namespace of its own, on the nodes of a tenant's site."""

    def __init__(self, site):
        super().__init__(site.plane, site.system, site.plane.add_namespace(f"{site.namespace}-own"))
        self.class_name = f"services.raftalloc.{self.namespace}.raftalloc.io"
        self.values = {
            "nodeSelector": {"site": site.namespace},
            "storage": {"className": self.namespace},
            "proxy": {"enabled": True, "upstreams": {"llm": {"url": "https://llm.test"}}},
        }

    def helm(self, verb, *arguments):
        """Run Helm, and let the pods of its Jobs and hooks succeed."""
        command = ("helm", verb, "raftalloc", *arguments, "-n", self.namespace)
        with ThreadPoolExecutor(1) as pool:
            helm = pool.submit(self.plane.run, *command, stdin=json.dumps(self.values))
            eventually(lambda: self.finish_jobs() or helm.done(), interval=0.3)
            helm.result()

    def finish_jobs(self):
        for name, pod in self.pods().items():
            # A pod that ends while kube-scheduler binds it stays in that scheduler's cache for good,
            # where it takes CPU and looks like a victim.
            is_scheduled = "nodeName" in pod["spec"] or is_unschedulable(pod)
            is_pending = pod["status"]["phase"] == "Pending"
            if "job-name" in pod["metadata"]["labels"] and is_pending and is_scheduled:
                # Helm may have deleted the pod meanwhile.
                self.plane.http.patch(
                    f"{self.path}/pods/{name}/status",
                    json={"status": {"phase": "Succeeded"}},
                    headers={"Content-Type": "application/merge-patch+json"},
                )

    def add_volumes(self):
        spec = {
            "capacity": {"storage": "30Gi"},
            "accessModes": ["ReadWriteOnce"],
            "storageClassName": self.namespace,
            "hostPath": {"path": "/data"},
        }
        for number in range(3):
            metadata = {"name": f"$-{number}", "labels": {"site": "$"}}
            self.create("api/v1/persistentvolumes", {"metadata": metadata, "spec": spec})

    def await_services(self):
        def is_placed():
            self.finish_jobs()
            jobs = self.plane.get(job_path(self))["items"]
            have_jobs_ended = all(job["status"].get("succeeded") for job in jobs)
            return have_jobs_ended and len(self.placed()) == SERVICE_PODS

        eventually(is_placed)

    def classes_in_use(self):
        return {
            each["spec"]["template"]["spec"].get("priorityClassName")
            for plural in ("statefulsets", "deployments")
            for each in self.plane.get(f"apis/apps/v1/namespaces/{self.namespace}/{plural}")[
                "items"
            ]
        }


@pytest.fixture
def release(site):
    created = Release(site)
    yield created
    created.helm("uninstall", "--ignore-not-found")
    site.plane.delete(created.path)
    site.plane.delete(f"{created.path}/pods", gracePeriodSeconds=0)
    site.plane.delete("api/v1/persistentvolumes", labelSelector=f"site={created.namespace}")


def fill_node(site, release, *arguments):
    """Install the chart beside a tenant's pod, which leaves 0.2 CPUs free."""
    site.add_node(cpu=8)
    release.add_volumes()
    release.helm("install", CHART, "-f", "-", *arguments)
    release.await_services()
    site.add_pod("filler", 4, **URGENT)
    site.await_node("filler")


def test_urgent_work_waits_and_evicts_no_pod_of_the_chart(site, release):
    fill_node(site, release)
    for name, cpu in {"small": "250m", "large": "2500m"}.items():
        queue_job(site, name, 1, pod={"cpu": cpu, **URGENT})
        site.await_event(name, "Queued")
    site.add_pod("ungated", "250m", schedulingGates=[], **URGENT)
    assert "No preemption victims found" in site.await_event("ungated", "FailedScheduling")

    queue_job(site, "impostor", 1, pod={"priorityClassName": release.class_name})
    site.await_event("impostor", "Queued")
    (request,) = (each for each in site.allocations() if "impostor" in each.agent_id)
    assert request.priority == PRIORITY_MEDIUM
    assert site.placed().keys() == {"filler"}
    assert not terminating(release)


def test_urgent_job_evicts_a_release_that_declines_the_class(site, release):
    fill_node(site, release, "--set", "createPriorityClass=false")
    queue_job(site, "urgent", 1, pod=URGENT)
    eventually(lambda: terminating(release))


@pytest.mark.parametrize("flag", ["--reuse-values", "--reset-then-reuse-values"])
def test_upgrade_adds_the_class_and_a_rollback_removes_it(release, tmp_path, flag):
    if not releases.has_commit(releases.RELEASES["0.6.0"]):
        skip_or_fail("this clone lacks release 0.6.0")
    path = "deploy/helm/raftalloc"
    release.helm("install", releases.extract("0.6.0", tmp_path, path=path) / path, "-f", "-")
    release.helm("upgrade", CHART, flag)
    assert release.classes_in_use() == {release.class_name}
    eventually(lambda: any(pod["spec"]["priority"] == 10**9 for pod in release.pods().values()))
    release.helm("rollback")
    assert release.classes_in_use() == {None}
    assert release.plane.get(f"{PRIORITY_CLASSES}/{release.class_name}") is None
