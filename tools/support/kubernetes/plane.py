"""A real Kubernetes control plane on loopback, with fake nodes, for tests and benchmarks.

No container runs. A test sets a pod's phase itself, and a bound pod that is deleted or evicted
remains until `remove_pod`.
"""

import base64
import json
import os
import shutil
import ssl
import subprocess
import time
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import httpx2

from raftalloc.cli.replicas.ports import HOST, free_ports
from tools.support.kubernetes.pki import create_authority, issue
from tools.support.waiting import WAIT_TIMEOUT_S

PROGRAMS = ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler")
INSTALL = "micromamba create -p DIR -c conda-forge kubernetes-server kubernetes-client kubernetes-helm etcd"
_PATCH = {"Content-Type": "application/strategic-merge-patch+json"}


def missing_programs():
    return [name for name in PROGRAMS if not shutil.which(name)]


def eventually(condition, seconds=WAIT_TIMEOUT_S, interval=0.05):
    """Return the first true result of `condition`."""
    deadline = time.monotonic() + seconds  # noqa: TID251
    while not (result := condition()):
        assert time.monotonic() < deadline, "timed out waiting for the condition"  # noqa: TID251
        time.sleep(interval)
    return result


def node_body(name, *, labels=None, taints=(), **resources):
    """Return a ready node. Resources are as in Kubernetes, except that `gpu` is nvidia.com/gpu."""
    amounts = {"cpu": "8", "memory": "32Gi", "pods": "110", **_resource_list(resources)}
    return {
        "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name, **(labels or {})}},
        "spec": {"taints": list(taints)},
        "status": {
            "capacity": amounts,
            "allocatable": amounts,
            "conditions": [{"type": "Ready", "status": "True"}],
        },
    }


def container(name="main", **resources):
    amounts = _resource_list(resources)
    return {"name": name, "image": "none", "resources": {"requests": amounts, "limits": amounts}}


def _resource_list(resources):
    return {"nvidia.com/gpu" if k == "gpu" else k: str(v) for k, v in resources.items()}


class ControlPlane:
    """etcd, the API server, the controller manager and the scheduler.

    Attributes:
        http: An administrator's client.
        kubeconfig: An administrator's kubeconfig.
        directory: Holds each program's log, ca.pem, front-proxy-ca.pem and front-proxy-client*.pem.
    """

    def __init__(self, directory, feature_gates=()):
        self._gates = "".join(f" --feature-gates={name}=true" for name in feature_gates)
        # With this gate, kube-scheduler waits for a list of DeviceTaintRules.
        self._alpha_apis = ",resource.k8s.io/v1alpha3=true" * ("DRADeviceTaints" in feature_gates)
        self.directory, self.processes = directory, {}
        self._ports = dict(zip((*PROGRAMS, "peer"), free_ports(5), strict=True))
        self.url = self._url("kube-apiserver")
        self.token = os.urandom(16).hex()
        (directory / "tokens.csv").write_text(f"{self.token},admin,1,system:masters\n")
        issue(directory, "server", create_authority(directory, "ca"))
        issue(directory, "front-proxy-client", create_authority(directory, "front-proxy-ca"))
        self.kubeconfig = self.write_kubeconfig("admin", self.token)
        self.tls = ssl.create_default_context(cafile=directory / "ca.pem")
        self.http = httpx2.Client(
            base_url=self.url,
            verify=self.tls,
            headers={"Authorization": f"Bearer {self.token}"},
            timeout=60,
            trust_env=False,
        )

    def _url(self, name):
        return f"{'http' if name in ('etcd', 'peer') else 'https'}://{HOST}:{self._ports[name]}"

    def _flags(self, name):
        etcd, peer = self._url("etcd"), self._url("peer")
        serving = f"""--bind-address={HOST} --secure-port={self._ports[name]}
            --tls-cert-file=server.pem --tls-private-key-file=server-key.pem{self._gates}"""
        # The default of 20 to 50 requests per second would limit the benchmarks.
        client = f"{serving} --leader-elect=false --kube-api-qps=5000 --kube-api-burst=5000"
        return {
            "etcd": f"""--data-dir=etcd --listen-client-urls={etcd} --advertise-client-urls={etcd}
                --listen-peer-urls={peer} --initial-advertise-peer-urls={peer}
                --initial-cluster=default={peer}""",
            # SizeBasedListCostEstimate needs a newer etcd. TaintNodesByCondition makes every new
            # node wait for the controller manager.
            "kube-apiserver": f"""{serving} --etcd-servers={etcd} --advertise-address={HOST}
                --endpoint-reconciler-type=none --token-auth-file=tokens.csv
                --authorization-mode=RBAC --service-cluster-ip-range=10.96.0.0/24
                --service-account-key-file=server-key.pem --service-account-issuer=https://localhost
                --service-account-signing-key-file=server-key.pem
                --feature-gates=SizeBasedListCostEstimate=false,MutatingAdmissionPolicy=true
                --runtime-config=admissionregistration.k8s.io/v1beta1=true{self._alpha_apis}
                --enable-admission-plugins=ExtendedResourceToleration
                --disable-admission-plugins=TaintNodesByCondition
                --requestheader-client-ca-file=front-proxy-ca.pem
                --requestheader-allowed-names=front-proxy-client
                --requestheader-username-headers=X-Remote-User
                --requestheader-group-headers=X-Remote-Group
                --requestheader-extra-headers-prefix=X-Remote-Extra-
                --proxy-client-cert-file=front-proxy-client.pem
                --proxy-client-key-file=front-proxy-client-key.pem""",
            "kube-controller-manager": f"""{client} --kubeconfig=admin.kubeconfig
                --service-account-private-key-file=server-key.pem --root-ca-file=ca.pem
                --flex-volume-plugin-dir=flex --node-monitor-grace-period=1h
                --horizontal-pod-autoscaler-sync-period=1s""",
            "kube-scheduler": f"{client} --kubeconfig=admin.kubeconfig",
        }[name].split()

    def start(self, *names):
        """Start programs together, and wait until they are ready."""
        for name in names:
            with (self.directory / f"{name}.log").open("a") as log:
                self.processes[name] = subprocess.Popen(
                    [name, *self._flags(name)], stdout=log, stderr=log, cwd=self.directory
                )
        for name in names:
            eventually(lambda name=name: self._is_ready(name), 2 * WAIT_TIMEOUT_S)

    def _is_ready(self, name):
        log = self.directory / f"{name}.log"
        assert self.processes[name].poll() is None, log.read_text()[-3000:]
        path = {"etcd": "health", "kube-controller-manager": "healthz"}.get(name, "readyz")
        with suppress(httpx2.TransportError):
            return self.http.get(f"{self._url(name)}/{path}").is_success

    def kill(self, name):
        process = self.processes.pop(name)
        process.kill()
        process.wait()

    def close(self):
        self.http.close()
        for name in reversed(list(self.processes)):
            self.kill(name)

    def write_kubeconfig(self, name, token, server=None, namespace=""):
        authority = base64.b64encode((self.directory / "ca.pem").read_bytes()).decode()
        cluster = {"server": server or self.url, "certificate-authority-data": authority}
        context = {"cluster": "test", "user": "test", "namespace": namespace}
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": context}],
            "current-context": "test",
        }
        path = self.directory / f"{name}.kubeconfig"
        path.write_text(json.dumps(config))
        return path

    def service_account_token(self, namespace, name):
        path = f"api/v1/namespaces/{namespace}/serviceaccounts/{name}/token"
        return self.create(path, {"spec": {"expirationSeconds": 36_000}})["status"]["token"]

    def service_account_kubeconfig(self, namespace, name):
        token = self.service_account_token(namespace, name)
        return self.write_kubeconfig(f"{namespace}-{name}", token, namespace=namespace)

    def run(self, program, *arguments, stdin=None):
        """Run kubectl or helm as an administrator, and return its output."""
        cache = ["--cache-dir", self.directory / "cache"] if program == "kubectl" else []
        done = subprocess.run(
            [program, "--kubeconfig", self.kubeconfig, *cache, *arguments],
            input=stdin, capture_output=True, text=True, check=False,
        )  # fmt: skip
        assert done.returncode == 0, done.stderr
        return done.stdout

    def get(self, path, **params):
        """Return an object or a list, or None if it does not exist."""
        response = self.http.get(path, params=params)
        return None if response.status_code == 404 else _json(response)

    def create(self, path, body):
        return _json(self.http.post(path, json=body))

    def patch(self, path, body):
        return _json(self.http.patch(path, content=json.dumps(body), headers=_PATCH))

    def delete(self, path, **params):
        response = self.http.delete(path, params=params)
        return None if response.status_code == 404 else _json(response)

    def add_node(self, name, **options):
        return self.create("api/v1/nodes", node_body(name, **options))

    def add_namespace(self, name, **metadata):
        """Create a namespace and wait until it accepts pods."""
        self.create("api/v1/namespaces", {"metadata": {"name": name, **metadata}})
        eventually(lambda: self.get(f"api/v1/namespaces/{name}/serviceaccounts/default"))
        return name

    def remove_pod(self, namespace, name):
        """Finish a pod's deletion, as the kubelet would."""
        self.delete(f"api/v1/namespaces/{namespace}/pods/{name}", gracePeriodSeconds=0)


def _json(response):
    assert response.is_success, response.text
    return response.json()


@contextmanager
def control_plane(*, controller_manager=True, feature_gates=()):
    """Yield a running `ControlPlane`. Without the controller manager, only `default` accepts pods."""
    with TemporaryDirectory(prefix="raftalloc-kubernetes-") as directory:
        plane = ControlPlane(Path(directory), feature_gates)
        try:
            plane.start("etcd")
            plane.start("kube-apiserver")
            accounts = "api/v1/namespaces/default/serviceaccounts"
            if controller_manager:
                plane.start("kube-controller-manager", "kube-scheduler")
                eventually(lambda: plane.get(f"{accounts}/default"))
            else:
                plane.start("kube-scheduler")
                plane.create(accounts, {"metadata": {"name": "default"}})
            yield plane
        finally:
            plane.close()
