"""Renders the Helm chart, and connects with the permissions of its service accounts."""

import json
import subprocess
from contextlib import contextmanager
from pathlib import Path

import yaml

CHART = Path(__file__).parents[3] / "deploy/helm/raftalloc"


def helm_template(*arguments, name="raftalloc", values=None, chart=CHART):
    """Return the finished `helm template` process."""
    command = [
        "helm",
        "template",
        name,
        chart,
        "--kube-version=1.34.0",
        "--values",
        "-",
        *arguments,
    ]
    text = json.dumps(values or {})
    return subprocess.run(command, input=text, capture_output=True, text=True, check=False)


def render(*arguments, **options):
    done = helm_template(*arguments, **options)
    assert done.returncode == 0, done.stderr
    return [each for each in yaml.safe_load_all(done.stdout) if each]


def own_roles():
    """Return the set-up file with which the chart gives the controller its raftalloc role."""
    (job,) = render("--show-only", "templates/roles.yaml")
    (main,) = job["spec"]["template"]["spec"]["containers"]
    (roles,) = (each["value"] for each in main["env"] if each["name"] == "ROLES")
    return roles


@contextmanager
def service_account(plane, namespace, component):
    """Create one component's account, roles and Secrets, and yield its kubeconfig."""
    kinds = ("ServiceAccount", "Role", "RoleBinding", "ClusterRole", "ClusterRoleBinding", "Secret")
    objects = [
        each
        for each in render("--namespace", namespace, values={"externalMetrics": {"enabled": True}})
        if each["kind"] in kinds
        and each["metadata"]["labels"]["app.kubernetes.io/component"] == component
    ]
    manifest = yaml.safe_dump_all(objects)
    plane.run("kubectl", "create", "--validate=false", "-f", "-", stdin=manifest)
    try:
        yield plane.service_account_kubeconfig(namespace, f"raftalloc-{component}")
    finally:
        plane.run("kubectl", "delete", "--wait=false", "-f", "-", stdin=manifest)
