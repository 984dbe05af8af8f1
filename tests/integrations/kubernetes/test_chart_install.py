"""One release from `helm install` to `helm uninstall`, with every pod run as the chart defines it."""

import base64
import json
import os
import re
import shlex
import shutil
import ssl
import subprocess
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler
from socketserver import TCPServer

import httpx2
import pytest

from raftalloc.cli.output import Exit
from tests.integrations.kubernetes.chart import CHART
from tests.integrations.kubernetes.kubelet import Kubelet, VolumeNotReady
from tools.support.kubernetes.plane import container, eventually
from tools.support.namespaces import Forward, needs_namespaces

pytestmark = [pytest.mark.heavy, pytest.mark.cluster, needs_namespaces]

API_SERVICE = "apis/apiregistration.k8s.io/v1/apiservices/v1beta1.external.metrics.k8s.io"
CLAIM = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
VALUES = {
    "nodeSelector": {"none": "none"},
    "externalMetrics": {"enabled": True},
    "encryption": {"secret": "keys"},
    "backup": {"keep": 1},
    "proxy": {
        "enabled": True,
        "replicas": 1,
        "upstreams": {
            "llm": {
                "url": "http://127.0.0.1:9000",
                "llm": False,
                "apiKeySecret": {"name": "keys", "key": "provider"},
            }
        },
    },
    "extraVolumeClaimTemplates": [{"metadata": {"name": "archive"}, "spec": CLAIM}],
    "extraVolumeMounts": [{"name": "archive", "mountPath": "/archive"}],
    "setup": {"rate_limits": {"llm": {"requests": "100/min"}}},
    "config": {
        "providers": {"llm": {"api_quota": 100}},
        "limits": {"teams": {"agents": {}}},
        "storage": {"event_store": "inline", "archive_dir": "/archive"},
    },
}


class Release:
    def __init__(self, kubelet):
        self.kubelet, self.plane, self.namespace = kubelet, kubelet.plane, kubelet.namespace
        self.replicas, self.controller = [], None
        # Nothing routes cluster IPs here, so the API server reaches the controller through loopback.
        route = Forward(self.connect_to_controller)
        kubelet.callback(route.close)
        self.chart = shutil.copytree(CHART, kubelet.directory / "chart")
        template = self.chart / "templates/external-metrics.yaml"
        text = template.read_text().replace("443}", f"{route.address.rpartition(':')[2]}}}")
        assert text.count("  selector:") == 1
        external = "  type: ExternalName\n  externalName: localhost\n  selector:"
        template.write_text(text.replace("  selector:", external))

    def connect_to_controller(self):
        if self.controller is None:
            raise ConnectionRefusedError
        return self.controller.host.connect(self.controller.port("https"))

    def helm(self, verb, *arguments):
        arguments = (verb, "raftalloc", self.chart, "-n", self.namespace, "-f", "-", *arguments)
        return self.plane.run("helm", *arguments, stdin=json.dumps(VALUES))

    def upgrade(self, *arguments):
        """Run `helm upgrade` and its hook. Return the hook's output if the upgrade is refused."""
        hook = {
            "labelSelector": "app.kubernetes.io/component=check",
            "fieldSelector": "status.phase=Pending",
        }
        with ThreadPoolExecutor(1) as pool:
            helm = pool.submit(self.helm, "upgrade", *arguments)
            (body,) = eventually(
                lambda: helm.result() if helm.done() else self.kubelet.get("pods", **hook)["items"]
            )
            output = self.kubelet.create(body).run_to_end()
            return f"{output}{helm.exception()}" if helm.exception() else ""

    def uninstall(self):
        self.plane.run("helm", "uninstall", "raftalloc", "-n", self.namespace, "--ignore-not-found")

    def pods(self, component, count=1):
        found = self.kubelet.find(f"app.kubernetes.io/component={component}", count)
        return list(map(self.kubelet.create, found))

    def start(self, component):
        return self.pods(component)[0].start()

    def restart_replicas(self):
        """Replace all pods at once, after the StatefulSet's controller has seen the latest spec."""

        def is_observed():
            body = self.plane.get(
                f"apis/apps/v1/namespaces/{self.namespace}/statefulsets/raftalloc"
            )
            return body["status"]["observedGeneration"] == body["metadata"]["generation"]

        eventually(is_observed)
        for pod in self.replicas:
            self.plane.remove_pod(self.namespace, pod.name)
        self.replicas = [pod.start() for pod in self.pods("replica", 3)]

    def wait_for_replicas(self):
        for pod in self.replicas:
            pod.wait_for_probe("readiness")

    def cli(self, line, code=Exit.OK):
        done = self.replicas[0].exec("raftalloc", *shlex.split(line), check=False)
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout

    def secrets(self):
        found = self.kubelet.get("secrets", labelSelector="app.kubernetes.io/name=raftalloc")
        return {each["metadata"]["name"]: each.get("data") for each in found["items"]}


@pytest.fixture
def release(plane, namespace, tmp_path, program):
    program("helm")
    policy = {"pod-security.kubernetes.io/enforce": "restricted"}
    plane.patch(f"api/v1/namespaces/{namespace}", {"metadata": {"labels": policy}})
    keys = {
        "metadata": {"name": "keys"},
        "stringData": {
            "keys": base64.b64encode(os.urandom(32)).decode(),
            "provider": "provider-key",
        },
    }
    plane.create(f"api/v1/namespaces/{namespace}/secrets", keys)
    with Kubelet(plane, namespace, tmp_path) as kubelet:
        release = Release(kubelet)
        kubelet.callback(release.uninstall)
        yield release


@pytest.mark.timeout(600)
def test_a_release_from_install_to_uninstall(release):
    notes = release.helm("install")
    bring_up(release)
    token = follow_the_notes(release, notes)
    use_a_token(release, token)
    call_the_proxy(release, token)
    back_up(release)
    import_a_quota(release)
    autoscale(release)
    refuse_unsafe_upgrades(release)
    upgrade(release)
    restore(release)
    uninstall(release)


def bring_up(release):
    with pytest.raises(VolumeNotReady):
        release.pods("replica", 3)
    release.start("certificates").wait()
    roles = release.start("roles")  # It must wait for replicas whose names do not resolve yet.
    first, *others = release.replicas = release.pods("replica", 3)
    first.start()
    first.wait_for_probe("startup")
    assert first.probe("liveness")
    assert not first.probe("readiness")
    for pod in others:
        pod.start()
    release.kubelet.route_service("raftalloc", release.replicas)
    release.wait_for_replicas()
    roles.wait()
    assert "rate_limits:" in release.cli("export config")
    release.controller = release.start("controller")


def follow_the_notes(release, notes):
    commands = re.findall(r"kubectl -n \S+ exec raftalloc-0 -- raftalloc (.*)", notes)
    outputs = {command: release.cli(command) for command in commands}
    assert "llm" in outputs["node list"]
    release.cli("admin apply-config /etc/raftalloc/config/cluster.yaml")
    return outputs["auth token create alice"].strip()


def use_a_token(release, token):
    ui = release.start("ui")
    whoami = ("raftalloc", "auth", "whoami", "--json")
    assert not json.loads(ui.exec(*whoami).stdout).get("grants")
    environment = (
        f"RAFTALLOC_ENDPOINTS=raftalloc.{release.namespace}.svc:7301",
        "RAFTALLOC_TLS_CA=/etc/raftalloc/certs/ca.pem",
        f"RAFTALLOC_TOKEN={token}",
    )
    identity = ui.exec("env", "-u", "RAFTALLOC_TLS_DIRECTORY", *environment, *whoami).stdout
    assert json.loads(identity)["principal"] == "alice"
    ui.wait_for_probe("readiness")
    origin = f"https://{ui.host.forward(ui.port('https'))}"
    trust = ssl.create_default_context(cafile=ui.volumes["certs"] / "ca.pem")
    with httpx2.Client(
        base_url=origin, verify=trust, headers={"Origin": origin}, timeout=60
    ) as http:
        assert http.post("/api/sign-in", json={"token": token}).json()["data"]["session"]


class Provider(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(204 if self.headers["Authorization"] == "Bearer provider-key" else 401)
        self.end_headers()


def call_the_proxy(release, token):
    proxy = release.start("proxy")
    proxy.wait_for_probe("readiness")
    trust = ssl.create_default_context(cafile=proxy.volumes["certs"] / "ca.pem")
    url = f"https://{proxy.host.forward(proxy.port('https'))}/llm/search"
    provider = proxy.host.call(lambda: TCPServer(("127.0.0.1", 9000), Provider))
    provider.timeout = 60
    with provider, ThreadPoolExecutor(1) as pool:
        pool.submit(provider.handle_request)
        headers = {"Authorization": f"Bearer {token}"}
        response = httpx2.get(url, headers=headers, verify=trust, timeout=60, trust_env=False)
    assert response.status_code == 204, response.text
    proxy.process.terminate()
    proxy.wait()


def back_up(release):
    (job,) = release.pods("backup")
    for name in ("raftalloc.20200101T000000Z.backup", "other.20200101T000000Z.backup"):
        (job.volumes["backups"] / name).touch()
    assert "encrypted with key" in job.start().wait()
    other, newest = sorted(path.name for path in job.volumes["backups"].iterdir())
    assert other.startswith("other.")
    assert not newest.startswith("raftalloc.2020")


def import_a_quota(release):
    path = f"api/v1/namespaces/{release.namespace}"
    quota = {"metadata": {"name": "a"}, "spec": {"hard": {"pods": "77"}}}
    release.plane.create(f"{path}/resourcequotas", quota)
    release.plane.patch(path, {"metadata": {"labels": {"raftalloc.io/quota-owner": "kubernetes"}}})
    eventually(lambda: release.kubelet.get("events", fieldSelector="reason=QuotaImported")["items"])
    events = ("events", "-n", release.namespace, "--for", f"namespace/{release.namespace}")
    assert "now limits allocations=77" in release.plane.run("kubectl", *events)


def autoscale(release):
    plane, namespace = release.plane, release.namespace
    user = "--as=system:serviceaccount:kube-system:horizontal-pod-autoscaler"
    metric = f"/apis/external.metrics.k8s.io/v1beta1/namespaces/{namespace}/raftalloc_queue_depth"
    release.controller.wait_for_probe("readiness")
    assert release.controller.probe("liveness")
    eventually(lambda: plane.http.get(metric).is_success)
    assert (
        json.loads(plane.run("kubectl", "get", "--raw", metric, user))["items"][0]["value"] == "0"
    )
    response = plane.http.get(metric, params={"labelSelector": "quota=typo"})
    assert (response.status_code, "no quota typo" in response.json()["message"]) == (404, True)

    labels = {"app": "workers"}
    template = {"metadata": {"labels": labels}, "spec": {"containers": [container()]}}
    deployments = f"apis/apps/v1/namespaces/{namespace}/deployments"
    spec = {"selector": {"matchLabels": labels}, "template": template}
    plane.create(deployments, {"metadata": {"name": "workers"}, "spec": spec})
    hpa = (CHART.parents[2] / "examples/kubernetes/hpa.yaml").read_text()
    hpa += "  behavior: {scaleDown: {stabilizationWindowSeconds: 0}}\n"
    plane.run("kubectl", "-n", namespace, "create", "-f", "-", stdin=hpa)

    def scale():
        return plane.get(f"{deployments}/workers")["spec"]["replicas"]

    release.cli("submit api_quota=100 --agent agents_1 --count 31 --wait 1h", Exit.QUEUED)
    eventually(lambda: scale() == 3)
    release.controller.process.kill()
    release.controller.process.wait()
    release.cli("node register llm --provider api_quota=2000")
    assert scale() == 3
    release.controller.start()
    eventually(lambda: scale() == 2)


def refuse_unsafe_upgrades(release):
    def installed():
        path = f"apis/apps/v1/namespaces/{release.namespace}/statefulsets/raftalloc"
        return release.plane.get(path)["spec"], release.kubelet.get("configmaps", "raftalloc")

    before = installed()
    for setting, complaint in {
        "replicas=2": "run `raftalloc replica remove raftalloc-2` first",
        "config.logging.level=loud": "logging.level",
        "encryption.secret=": "is encrypted with key",
        "setup.bindings.bob=no-such-role": "no-such-role",
    }.items():
        assert complaint in release.upgrade("--set", setting)
    with pytest.raises(AssertionError, match="would start an empty cluster"):
        release.helm("upgrade", "--set", "fullnameOverride=other")
    assert installed() == before


def upgrade(release):
    before, bundle = release.secrets(), release.plane.get(API_SERVICE)["spec"]["caBundle"]
    assert not release.upgrade("--set", "certificates.clients={bob},maintenance=true")
    assert release.secrets() == {**before, "raftalloc-client-bob": None}
    assert release.plane.get(API_SERVICE)["spec"]["caBundle"] == bundle
    jobs = release.plane.get(f"apis/batch/v1/namespaces/{release.namespace}/jobs")["items"]
    (job,) = (each["metadata"]["name"] for each in jobs)
    (body,) = release.kubelet.find(f"job-name={job}")
    release.kubelet.create(body).start().wait()
    after = release.secrets()
    assert after.pop("raftalloc-client-bob").keys() == {"ca.pem", "client.pem", "client-key.pem"}
    assert after == before


def restore(release):
    """Run the guide's commands in maintenance mode, with a stand-in for `kubectl exec`."""
    release.cli("quota set after-the-backup cpu=1")
    release.restart_replicas()
    store = release.kubelet.create(release.kubelet.get("pods", "raftalloc-backups")).start()
    pods = [*release.replicas, store]
    cases = "".join(f'{pod.name}) shift 2; {shlex.join(pod.command())} "$@";;\n' for pod in pods)
    kubectl = f'kubectl() {{ shift 3; [ "$1" != -i ] || shift; case $1 in {cases} esac; }}\n'
    script = (CHART.parents[2] / "examples/kubernetes/restore.sh").read_text()
    (backup,) = store.volumes["backups"].glob("raftalloc.*")
    script = f"{kubectl}set -- {backup.name}\n{script}"
    subprocess.run(["bash", "-eo", "pipefail"], input=script, text=True, check=True, timeout=120)
    pods[0].process.terminate()
    pods[0].wait()

    assert not release.upgrade()  # No replica runs.
    release.restart_replicas()
    release.wait_for_replicas()
    quotas = release.cli("quota tree")
    assert "agents" in quotas
    assert "after-the-backup" not in quotas


def uninstall(release):
    release.uninstall()
    assert release.plane.get(API_SERVICE) is None
    assert list(release.secrets()) == ["raftalloc-ca"]
    claims = release.kubelet.get("persistentvolumeclaims")["items"]
    assert len([each for each in claims if "deletionTimestamp" not in each["metadata"]]) == 7
