"""The rendered chart: its validity, security settings and handling of values."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from raftalloc.cli.registry import load_all
from raftalloc.config import load_config
from raftalloc.integrations.kubernetes.model.naming import CHART_CLASS
from raftalloc.integrations.kubernetes.model.quantities import parse_quantity
from scripts.reference.pages import walk_commands
from tests.deploy.shipped_files import RULES
from tests.doc_examples import code_blocks
from tests.integrations.kubernetes.chart import CHART, helm_template, render
from tests.integrations.kubernetes.site import admin_environment, cli
from tools.support.kubernetes.deployment import deployment
from tools.support.kubernetes.plane import eventually

EVERYTHING = {
    "image": {"repository": "registry.example.com/raftalloc", "tag": "1", "pullSecrets": ["pull"]},
    "listenHost": "::",
    "replicas": 5,
    "storage": {"className": "fast"},
    "config": {
        "recovery": {"pause_at": "501531866272019"},
        "raft": {"tail_bytes": 1 << 30},
        "providers": {"llm": {"api_quota": "600/min"}},
    },
    "env": [{"name": "OTEL_SERVICE_NAME", "value": "a: b"}],
    "nodeSelector": {"pool": "system"},
    "tolerations": [{"operator": "Exists"}],
    "priorityClassName": "system-cluster-critical",
    "affinity": {"nodeAffinity": {}},
    "podAnnotations": {"note": "{{ a }}\n---"},
    "podSecurityContext": {"runAsUser": None},
    "service": {"annotations": {"a": "1"}},
    "certificates": {"caSecret": "ca", "hosts": ["*.example.com", "::2"], "clients": ["a_b", "1"]},
    "encryption": {"secret": "keys"},
    "prometheus": {"enabled": True},
    "externalMetrics": {"enabled": True},
    "enabled": True,
    "podLabels": {"team": "1"},
    "extraVolumes": [
        {"name": "scratch", "emptyDir": {}},
        {"name": "shared", "persistentVolumeClaim": {"claimName": "shared"}},
    ],
    "extraVolumeClaimTemplates": [
        {
            "metadata": {"name": "archive"},
            "spec": {
                "accessModes": ["ReadWriteOnce"],
                "resources": {"requests": {"storage": "1Gi"}},
            },
        }
    ],
    "extraVolumeMounts": [
        {"name": n, "mountPath": f"/{n}"} for n in ("scratch", "shared", "archive")
    ],
    "controller": {"env": [{"name": "NO_PROXY", "value": "*"}]},
    "admissionPolicy": {"enabled": True},
    "proxy": {
        "enabled": True,
        "upstreams": {
            "openai": {"url": "https://llm.test", "apiKeySecret": {"name": "keys", "key": "a"}},
            "search": {"url": "https://search.test", "llm": False},
        },
    },
    "ui": {"tlsSecret": "123"},
    "backup": {"existingClaim": "nfs"},
}
OFF = {"enabled": False}
VARIANTS = {
    "raftalloc": {},
    "1234.with-a-dot": {"fullnameOverride": "on", "maintenance": True},
    "x" * 53: EVERYTHING,
    "least": {"replicas": 1, "controller": OFF, "ui": OFF, "backup": OFF, "config": None},
}


@pytest.fixture(autouse=True)
def _helm(program):
    program("helm")


def pod_specs(objects):
    for each in objects:
        spec = each.get("spec", {})
        spec = spec.get("jobTemplate", {"spec": spec})["spec"]
        spec = spec.get("template", {"spec": spec})["spec"]
        if "containers" in spec:
            yield spec


@pytest.mark.slow
def test_the_api_server_accepts_every_variant_under_the_restricted_policy(plane, namespace):
    policy = {"pod-security.kubernetes.io/warn": "restricted"}
    plane.patch(f"api/v1/namespaces/{namespace}", {"metadata": {"labels": policy}})
    manifests = [helm_template("-n", namespace, name=n, values=v) for n, v in VARIANTS.items()]
    assert [each.stderr for each in manifests if each.returncode] == []
    arguments = ("apply", "--dry-run=server", "--warnings-as-errors", "-f", "-")
    output = plane.run("kubectl", *arguments, stdin="".join(each.stdout for each in manifests))
    assert output.count("statefulset.apps/") == len(VARIANTS)


@pytest.mark.parametrize("name", VARIANTS)
def test_every_variant_is_locked_down_and_has_a_valid_configuration(name, tmp_path):
    objects = render(name=name, values=VARIANTS[name])
    for spec in pod_specs(objects):
        assert spec["securityContext"]["runAsNonRoot"]
        assert spec["enableServiceLinks"] is False
        assert "serviceAccountName" in spec or spec["automountServiceAccountToken"] is False
        assert all(each["securityContext"]["readOnlyRootFilesystem"] for each in spec["containers"])
    for rule in (rule for each in objects for rule in each.get("rules", ())):
        assert "*" not in rule["verbs"] + rule["resources"]
        if {"secrets", "configmaps", "apiservices"} & set(rule["resources"]):
            assert rule["resourceNames"]
    data, checked = (each["data"] for each in objects if each["kind"] == "ConfigMap")
    assert data["cluster.yaml"] == checked["cluster.yaml"]
    (tmp_path / "cluster.yaml").write_text(data["cluster.yaml"])
    config = load_config(tmp_path / "cluster.yaml")
    assert (config.tls.mode, config.roles.default) == ("mutual", "none")
    assert (config.replicas[0].http.host == "127.0.0.1") == ("prometheus" not in VARIANTS[name])


@pytest.mark.parametrize(
    ("setting", "complaint"),
    [
        ("replicas=0", "replicas"),
        ("replica=3", "replica"),
        ("backup.keep=0", "keep"),
        ("backup.schedule=daily", "schedule"),
        ("storage.size=30", "size"),
        ("config.logging.levle=debug", "config.logging.levle: unknown option; use one of format"),
        (r"podLabels.app\.kubernetes\.io/name=a", "podLabels"),
        ("proxy.upstreams.a.url=llm.test", "url"),
        ("config.tls.mode=off", "tls"),
        ("config.storage.data_dir=/tmp", "data_dir"),
        ("certificates.hosts={a.example.com:443}", "hosts"),
        ("certificates.clients={a b}", "clients"),
        ("certificates.clients={a_b,a-b}", "would share"),
        ("certificates.clients={backup}", "is the chart's own"),
        ("fullnameOverride=client", "fullnameOverride"),
        ("externalMetrics.enabled=true,controller.enabled=false", "controller.enabled=true"),
    ],
)
def test_a_bad_value_is_named(setting, complaint):
    done = helm_template("--set", setting)
    assert (done.returncode, complaint in done.stderr) == (1, True), done.stderr


def test_a_proxy_needs_no_upstream():
    done = helm_template("--set", "proxy.enabled=true")
    assert (done.returncode, "- proxy\n" in done.stdout) == (0, True), done.stderr


def test_a_key_without_tls_needs_loopback_or_its_upstreams_consent():
    def template(url, **more):
        upstream = {"url": url, "apiKeySecret": {"name": "keys", "key": "a"}, **more}
        return helm_template(values={"proxy": {"enabled": True, "upstreams": {"llm": upstream}}})

    remote = "http://127.0.0.1.invalid:8000"
    assert "proxy.upstreams.llm.allowPlaintextKey=true" in template(remote).stderr
    assert '"--allow-plaintext-key=llm"' in template(remote, allowPlaintextKey=True).stdout
    assert template("http://localhost:8000").returncode == 0


@pytest.mark.slow
def test_labels_variables_and_volumes_reach_their_pods():
    templates = {
        template["metadata"]["labels"]["app.kubernetes.io/component"]: template
        for each in render(values=EVERYTHING)
        if (template := each.get("spec", {}).get("template"))
    }
    assert {each["metadata"]["labels"]["team"] for each in templates.values()} == {"1"}

    def names(component, field):
        return {each["name"] for each in templates[component]["spec"]["containers"][0][field]}

    extra = {"scratch", "shared", "archive"}
    assert names("replica", "volumeMounts") >= extra
    assert names("check", "volumeMounts") & extra == {"scratch"}
    assert "NO_PROXY" in names("controller", "env")
    assert "OTEL_SERVICE_NAME" in names("check", "env")


def test_only_the_long_running_pods_have_the_charts_priority_class():
    objects = render(values={"proxy": EVERYTHING["proxy"]})
    (created,) = (each for each in objects if each["kind"] == "PriorityClass")
    name = created["metadata"]["name"]
    assert CHART_CLASS.fullmatch(name)
    assert created["preemptionPolicy"] == "Never"
    specs = [spec for spec in pod_specs(objects) if spec.get("priorityClassName") == name]
    components = {spec["containers"][0]["name"] for spec in specs}
    assert components == {"replica", "controller", "proxy", "ui"}


@pytest.mark.parametrize(
    "values", [{"createPriorityClass": False}, {"controller": OFF}, {"priorityClassName": "own"}]
)
def test_the_priority_class_can_be_declined(values):
    objects = render(values=values)
    assert "PriorityClass" not in {each["kind"] for each in objects}
    names = {spec.get("priorityClassName") for spec in pod_specs(objects)}
    assert names == {values.get("priorityClassName")}


def test_every_liveness_probe_waits_for_a_startup_probe():
    for spec in pod_specs(render(values=EVERYTHING)):
        (container,) = spec["containers"]
        assert ("startupProbe" in container) == ("livenessProbe" in container)


def total_cpus(values):
    return sum(
        each["spec"]["replicas"] * parse_quantity(container["resources"]["requests"]["cpu"])
        for each in render(values=values)
        if each["kind"] in ("StatefulSet", "Deployment")
        for container in each["spec"]["template"]["spec"]["containers"]
    )


def test_the_guide_gives_the_default_size_and_values_for_a_trial():
    guide = CHART.parents[2] / "docs/guides/helm.md"
    assert f"request {float(total_cpus({}))} CPUs" in guide.read_text()
    assert total_cpus(yaml.safe_load(code_blocks(guide, "yaml")[0])) < 1


@pytest.mark.parametrize("enabled", [True, False])
def test_the_chart_is_a_conditional_subchart(tmp_path, enabled):
    shutil.copytree(CHART, tmp_path / "charts/raftalloc")
    dependency = {"name": "raftalloc", "version": "*", "condition": "raftalloc.enabled"}
    parent = {"apiVersion": "v2", "name": "a", "version": "1.0.0", "dependencies": [dependency]}
    (tmp_path / "Chart.yaml").write_text(yaml.safe_dump(parent))
    objects = render(chart=tmp_path, values={"raftalloc": {"enabled": enabled}})
    assert any(each["kind"] == "StatefulSet" for each in objects) == enabled


@pytest.mark.slow
def test_the_admission_policy_follows_the_kubernetes_version():
    values = {"admissionPolicy": {"enabled": True}}
    assert "admissionPolicy.enabled" in helm_template("--kube-version=1.33.0", values=values).stderr
    versions = {each["apiVersion"] for each in render("--kube-version=1.36.0", values=values)}
    assert "admissionregistration.k8s.io/v1" in versions


@pytest.mark.slow
def test_a_backup_job_that_cannot_start_ends(plane, namespace):
    values = {"nodeSelector": {"wrong": "label"}, "backup": {"activeDeadlineSeconds": 1}}
    manifest = helm_template("-n", namespace, "-s", "templates/backup.yaml", values=values).stdout
    plane.run("kubectl", "create", "--validate=false", "-f", "-", stdin=manifest)
    plane.run("kubectl", "-n", namespace, "create", "job", "a", "--from=cronjob/raftalloc-backup")

    def conditions():
        status = plane.get(f"apis/batch/v1/namespaces/{namespace}/jobs/a")["status"]
        return {(each["type"], each["reason"]) for each in status.get("conditions", ())}

    eventually(lambda: ("Failed", "DeadlineExceeded") in conditions())


def test_the_chart_has_the_version_of_the_package_and_documents_its_values():
    project = CHART.parents[2]
    version = yaml.safe_load((CHART / "Chart.yaml").read_text())["appVersion"]
    assert f'\nversion = "{version}"' in (project / "pyproject.toml").read_text()
    page = (project / "docs/reference/helm.md").read_text()
    values = yaml.safe_load((CHART / "values.yaml").read_text())
    assert [key for key in values if f"`{key}" not in page] == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "size"),
    [
        ((), "150Gi"),
        (("--is-upgrade",), "50Gi"),
        (("--is-upgrade", "--set", "backup.storage.size=1Ti"), "1Ti"),
    ],
)
def test_only_a_new_installation_gets_the_larger_backup_claim(arguments, size):
    (claim,) = (item for item in render(*arguments) if item["kind"] == "PersistentVolumeClaim")
    assert claim["spec"]["resources"]["requests"]["storage"] == size


@pytest.mark.slow
def test_the_operators_objects_scrape_every_metrics_port_and_hold_the_shipped_alerts(program):
    program("helm")
    prometheus = {"enabled": True, "podMonitor": True, "rules": True, "labels": {"release": "1"}}
    objects = render(values=EVERYTHING | {"prometheus": prometheus})
    by_kind = {each["kind"]: each for each in objects}
    assert by_kind["PrometheusRule"]["spec"] == RULES
    monitor = by_kind["PodMonitor"]
    assert monitor["metadata"]["labels"]["release"] == "1"
    (endpoint,) = monitor["spec"]["podMetricsEndpoints"]
    pods = [each["spec"]["template"] for each in objects if "template" in each.get("spec", {})]
    scraped = {
        pod["metadata"]["labels"]["app.kubernetes.io/component"]
        for pod in pods
        for port in pod["spec"]["containers"][0].get("ports", ())
        if port["name"] == endpoint["port"]
        and monitor["spec"]["selector"]["matchLabels"].items() <= pod["metadata"]["labels"].items()
    }
    assert scraped == {"replica", "controller", "proxy"}
    refused = helm_template(values={"prometheus": {"podMonitor": True}})
    assert "set prometheus.enabled" in refused.stderr


@pytest.mark.heavy
@pytest.mark.cluster
def test_controller_gets_its_role_although_a_reservation_awaits_its_nodes(tmp_path):
    nightly = {
        "agent_type": "audit",
        "resources": {"cpu": 8},
        "cron": "0 2 * * *",
        "duration": "2h",
    }
    setup = {"limits": {"teams": {"audit": {"cpu": 8}}}, "reservations": {"nightly": nightly}}
    containers = (spec["containers"][0] for spec in pod_specs(render(values={"setup": setup})))
    job = next(container for container in containers if container["name"] == "roles")
    files = {
        each["name"]: each["value"] for each in job["env"] if each["name"] in ("ROLES", "SETUP")
    }
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    with deployment(tmp_path) as system:
        environment = {**os.environ, **admin_environment(system), **files, "PATH": path}

        def run(*command):
            return subprocess.run(
                command, env=environment, capture_output=True, text=True, check=False
            )

        assert run(*job["command"]).returncode != 0
        assert "kubernetes-controller" in run("raftalloc", "export", "config").stdout
        cli(system, "node register box cpu=8")
        assert "reservations.audit/nightly" in run(*job["command"]).stdout


def test_the_cli_accepts_the_arguments_of_the_containers():
    commands, parsed = dict(walk_commands(load_all())), set()
    for spec in pod_specs(render(values=EVERYTHING)):
        container = spec["containers"][0]
        program, name, *arguments = container["command"] + container.get("args", [])
        if program == "raftalloc":
            command = commands[name]
            while arguments[0] in getattr(command, "commands", ()):
                command = command.commands[arguments.pop(0)]
            # The values are not converted, because they name files in the pod.
            _, unused, _ = command.make_parser(command.context_class(command)).parse_args(arguments)
            assert unused == []
            parsed.add(name)
    assert parsed == {"certs", "kubernetes", "proxy", "ui"}
