import os
import re
from hashlib import sha256

import pytest

from tests.integrations.kubernetes.chart import own_roles, service_account
from tests.integrations.kubernetes.gpus import Gpus
from tests.integrations.kubernetes.site import PRIORITY_CLASSES, Site, cli
from tests.marks import skip_or_fail
from tools.support.kubernetes.deployment import deployment
from tools.support.kubernetes.plane import (
    INSTALL,
    control_plane,
    eventually,
    missing_programs,
)


@pytest.fixture(scope="session")
def _programs():
    if missing := missing_programs():
        skip_or_fail(f"not on PATH: {', '.join(missing)}; install with `{INSTALL}`")


@pytest.fixture(scope="session")
def plane(_programs):
    """One control plane for all tests of this process. Tests remove their cluster-wide objects."""
    with control_plane() as running:
        yield running


@pytest.fixture
def namespace(plane, request):
    """A new namespace. Its workloads are removed afterwards."""
    label = re.sub("[^a-z0-9]+", "-", request.node.name.lower())[5:35].strip("-")
    name = plane.add_namespace(f"{label}-{sha256(request.node.nodeid.encode()).hexdigest()[:6]}")
    yield name
    plane.delete(f"api/v1/namespaces/{name}")
    plane.delete(f"api/v1/namespaces/{name}/pods", gracePeriodSeconds=0)


@pytest.fixture(scope="module")
def system(plane, tmp_path_factory):
    home = plane.add_namespace(f"controller-{os.urandom(3).hex()}")
    classes = {
        "test-low": {"value": -10},
        "test-non-preempting": {"value": 1_000, "preemptionPolicy": "Never"},
        "test-critical": {"value": 1_000_000},
    }
    for name, fields in classes.items():
        plane.create(PRIORITY_CLASSES, {"metadata": {"name": name}, **fields})
    with (
        service_account(plane, home, "controller") as kubeconfig,
        deployment(tmp_path_factory.mktemp("controller")) as created,
    ):
        roles = created.cluster.directory / "roles.json"
        roles.write_text(own_roles())
        cli(created, f"apply --all -f {roles}")
        cli(created, "queue set --preemption lower_priority --grace 1s --min-run 0s")
        created.use_principal("kubernetes")
        created.start = lambda *more: created.start_controller(
            kubeconfig, "--bind-timeout", "4s", *more
        )
        created.start()
        yield created
        for log in created.cluster.directory.glob("controller-*.log"):
            assert "Traceback" not in log.read_text()
    for name in classes:
        plane.delete(f"{PRIORITY_CLASSES}/{name}")


@pytest.fixture
def site(plane, system, namespace):
    """Also checks that removing the pods and nodes leaves nothing behind in raftalloc."""
    created = Site(plane, system, namespace)
    yield created
    plane.delete(f"apis/batch/v1/namespaces/{namespace}/jobs", propagationPolicy="Background")
    plane.delete(f"apis/apps/v1/namespaces/{namespace}/replicasets")
    eventually(lambda: created.remove(*created.pods()) or not created.allocations())
    for name in created.nodes:
        plane.delete(f"api/v1/nodes/{name}")
    eventually(lambda: system.nodes().keys().isdisjoint(created.nodes))


@pytest.fixture
def gpus(site):
    """The site with NVIDIA's DeviceClasses, and templates named after their numbers of GPUs."""
    created = Gpus(site)
    yield created
    created.close()
