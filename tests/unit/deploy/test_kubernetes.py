"""Each overlay in deploy/kubernetes builds, passes schema validation, and produces valid node settings."""

import os
import re
import shlex
import shutil
import subprocess
import sys
from datetime import UTC, datetime, timedelta
from functools import cache
from pathlib import Path
from typing import Any

import pytest
import yaml
from cryptography import x509

from lastgood_server.cluster.config import load_config
from lastgood_server.tools.certs import create_certificates, hosts_of, utc_now
from tests.root.pods import environment_of

ROOT = Path(__file__).parents[3]
FOLDER = ROOT / "deploy/kubernetes"
NODES = {"one": 1, "three": 3, "five": 5, "secured": 3}


@cache
def build(name: str, folder: Path = FOLDER) -> dict[str, Any]:
    """The objects of an overlay by kind and name, without the digest that kustomize puts behind a ConfigMap's."""
    if shutil.which("kubectl") is None:
        pytest.skip("kubectl is not installed (Debian: kubernetes-client)")
    done = subprocess.run(["kubectl", "kustomize", folder / name], capture_output=True, text=True, check=False)
    if "unknown field" in done.stderr:
        pytest.skip(f"kubectl is older than 1.21: {done.stderr.strip()[:100]}")
    assert done.returncode == 0, done.stderr
    found = [one for one in yaml.safe_load_all(done.stdout) if one]
    return {f"{one['kind']}/{re.sub(r'-[a-z0-9]{10}$', '', one['metadata']['name'])}": one for one in found}


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The same with the secrets that prepare.sh would make."""
    copied = tmp_path_factory.mktemp("manifests") / "kubernetes"
    shutil.copytree(FOLDER, copied, ignore=shutil.ignore_patterns("secrets"))
    secrets = copied / "secured/secrets"
    create_certificates(secrets, {f"lastgood-{number}": ["lastgood"] for number in range(7)}, now=utc_now())
    for name in ("tokens", "admin.token", "write.token"):
        (secrets / name).write_text("")
    return copied


@pytest.mark.parametrize("name", NODES)
def test_overlay_passes_schema_validation(name: str, folder: Path) -> None:
    validate = pytest.importorskip("kubernetes_validate").validate
    for version in ("1.27", "1.37"):
        for one in build(name, folder).values():
            validate(one, version, strict=True)


@pytest.mark.parametrize("name", NODES)
def test_overlay_gives_each_node_valid_settings(name: str, folder: Path, tmp_path: Path) -> None:
    objects = build(name, folder)
    (tmp_path / "node.toml").write_text(objects["ConfigMap/lastgood"]["data"]["node.toml"])
    spec = objects["StatefulSet/lastgood"]["spec"]
    assert spec["replicas"] == NODES[name]
    for number in range(NODES[name]):
        given = environment_of(spec, f"lastgood-{number}", "games")
        config = load_config(str(tmp_path / "node.toml"), given)
        assert config.advertised.id == config.id == f"lastgood-{number}"
        assert config.advertised.raft == f"lastgood-{number}.lastgood-nodes:7811"
        assert len(config.peers) == NODES[name] and "lastgood.games.svc" in config.allowed_hosts
        assert config.insecure == (name != "secured")


def test_secured_node_finds_its_files(folder: Path) -> None:
    objects = build("secured", folder)
    pod = objects["StatefulSet/lastgood"]["spec"]["template"]["spec"]
    (mount,) = (one["mountPath"] for one in pod["containers"][0]["volumeMounts"] if one["name"] == "secrets")
    there = {f"{mount}/{name}" for name in objects["Secret/lastgood"]["data"]}
    given = environment_of(objects["StatefulSet/lastgood"]["spec"], "lastgood-6", "games")  # it has grown
    named = {value for value in given.values() if value.startswith(f"{mount}/")}
    named |= set(re.findall(rf"{mount}/[\w.-]+", objects["ConfigMap/lastgood"]["data"]["node.toml"]))
    assert len(named) == 5 and named <= there
    for probe in ("startupProbe", "livenessProbe", "readinessProbe"):
        assert pod["containers"][0][probe]["httpGet"]["scheme"] == "HTTPS"


@pytest.mark.parametrize("name", NODES)
def test_pods_run_without_privileges(name: str, folder: Path) -> None:
    pod = build(name, folder)["StatefulSet/lastgood"]["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    assert pod["securityContext"]["runAsNonRoot"] and not pod["automountServiceAccountToken"]
    assert pod["securityContext"]["runAsUser"] == int(re.findall(r"USER (\d+)", (ROOT / "Dockerfile").read_text())[0])
    assert container["securityContext"] == {
        "allowPrivilegeEscalation": False,
        "readOnlyRootFilesystem": True,
        "capabilities": {"drop": ["ALL"]},
    }


@pytest.mark.parametrize("name", NODES)
def test_network_policy_allows_dns_and_the_trace_collector(name: str, folder: Path) -> None:
    egress = build(name, folder)["NetworkPolicy/lastgood"]["spec"]["egress"]
    anywhere = {
        (port["port"], port.get("protocol", "TCP")) for one in egress if "to" not in one for port in one["ports"]
    }
    (collector,) = re.findall(r'trace_to = "http://\w+:(\d+)', (ROOT / "docs/monitoring.md").read_text())
    names = {(port, protocol) for port in (53, 5353) for protocol in ("UDP", "TCP")}
    assert anywhere == names | {(int(collector), "TCP")}


@pytest.mark.parametrize("name", NODES)
def test_openshift_component_sets_no_fixed_user(name: str, folder: Path, tmp_path: Path) -> None:
    """OpenShift refuses pods whose user or group is outside the range of their namespace."""
    shutil.copytree(folder, tmp_path / "kubernetes")
    own = tmp_path / "own"
    own.mkdir()
    listed = {"resources": [f"../kubernetes/{name}"], "components": ["../kubernetes/openshift"]}
    (own / "kustomization.yaml").write_text(yaml.safe_dump(listed))
    pod = build("own", tmp_path)["StatefulSet/lastgood"]["spec"]["template"]["spec"]
    assert pod["securityContext"].keys() == {"runAsNonRoot", "fsGroupChangePolicy", "seccompProfile"}


@pytest.mark.parametrize("name", ["three", "secured"])
def test_backup_job_is_a_client_with_access_to_a_bucket(name: str, folder: Path, tmp_path: Path) -> None:
    shutil.copytree(folder, tmp_path / "kubernetes")
    (tmp_path / "own").mkdir()
    listed = {"resources": [f"../kubernetes/{name}", "../kubernetes/backup"], "components": ["../kubernetes/openshift"]}
    (tmp_path / "own/kustomization.yaml").write_text(yaml.safe_dump(listed))
    objects = build("own", tmp_path)
    pod = objects["CronJob/lastgood-backup"]["spec"]["jobTemplate"]["spec"]["template"]
    nodes = objects["NetworkPolicy/lastgood"]["spec"]["podSelector"]["matchLabels"]
    labels = pod["metadata"]["labels"]
    assert labels["lastgood-client"] == "true" and not nodes.items() <= labels.items()
    assert "runAsUser" not in pod["spec"]["securityContext"]
    settings = objects["ConfigMap/lastgood-client"]["data"]
    assert settings["LASTGOOD_ENDPOINTS"].startswith("https:") == (name == "secured")
    if name == "secured":
        given = {item["key"] for item in pod["spec"]["volumes"][0]["secret"]["items"]}
        needed = {Path(settings[f"LASTGOOD_{what}"]).name for what in ("CACERT", "TOKEN_FILE")}
        assert needed == given <= objects["Secret/lastgood"]["data"].keys()


def test_namespace_change_renews_certificates_and_keeps_the_ca(tmp_path: Path) -> None:
    script = shutil.copy(FOLDER / "secured/prepare.sh", tmp_path)
    secrets = tmp_path / "secrets"
    create_certificates(secrets, {"lastgood-0": ["lastgood.before.svc"]}, now=utc_now())
    (secrets / "tokens").write_text("as they were")
    authority = (secrets / "ca.pem").read_bytes()
    told = {"NAMESPACE": "games", "LASTGOOD": str(Path(sys.executable).with_name("lastgood"))}
    subprocess.run([script], env=os.environ | told, check=True, capture_output=True)
    assert ((secrets / "ca.pem").read_bytes(), (secrets / "tokens").read_text()) == (authority, "as they were")
    for node in ("lastgood-0", "lastgood-6"):
        hosts = hosts_of(x509.load_pem_x509_certificate((secrets / f"{node}.pem").read_bytes()), node)
        assert "lastgood.games.svc" in hosts and "lastgood.before.svc" not in hosts


def scanned(finished: datetime, severities: list[str]) -> dict[str, Any]:
    """An attestation as `trivy --format cosign-vuln` and `cosign attest` make it. Packages without a fault have no such
    member."""
    rows = [{"Target": "debian"}, {"Target": "python", "Vulnerabilities": [{"Severity": one} for one in severities]}]
    metadata = {"scanFinishedOn": finished.isoformat()}
    return {"predicate": {"scanner": {"result": {"Results": rows}}, "metadata": metadata}}


NOW = datetime(2026, 12, 22, tzinfo=UTC)
GOOD = {"signatures": 1, "attestations": {"bom": 1, "scan": 1}, "scan": scanned(NOW - timedelta(days=6), ["LOW"])}


@pytest.mark.parametrize(
    ("changed", "refused"),
    [
        ({}, None),
        ({"scan": scanned(NOW, [])}, None),
        ({"scan": scanned(NOW, ["MEDIUM", "HIGH"])}, "severity high or critical"),
        ({"scan": scanned(NOW, ["CRITICAL"])}, "severity high or critical"),
        ({"scan": scanned(NOW - timedelta(days=8), [])}, "older than a week"),
        ({"signatures": 0}, "no valid signature"),
        ({"attestations": {"bom": 0, "scan": 1}}, "no signed bill of materials"),
        ({"attestations": {"bom": 1, "scan": 0}}, "no signed scan"),
    ],
)
@pytest.mark.parametrize("place", ["containers", "initContainers"])
def test_policy_admits_only_verified_images(changed: dict[str, Any], refused: str | None, place: str) -> None:
    """Evaluates the policy's expressions with stubs for the functions that Kyverno adds to CEL."""
    cel = pytest.importorskip("cel_expr_python.cel")
    image = GOOD | changed
    kind, text, whole = cel.Type, cel.Type.STRING, cel.Type.INT
    texts, anything = kind.Map(text, text), kind.Map(text, kind.DYN)
    added = {
        "verifyImageSignatures": ([text, kind.List(kind.DYN)], whole, lambda _, by: image["signatures"]),
        "verifyAttestationSignatures": (
            [text, text, kind.List(kind.DYN)],
            whole,
            lambda _, name, by: image["attestations"][name],
        ),
        "extractPayload": ([text, text], kind.DYN, lambda _, name: image[name]),
        "time.now": ([], kind.TIMESTAMP, lambda: NOW),
    }
    functions = [
        cel.FunctionDecl(name, [cel.Overload(name, returned, taken, False, does)])
        for name, (taken, returned, does) in added.items()
    ]
    variables = {"images": kind.Map(text, kind.List(text)), "attestors": anything, "attestations": texts}
    env = cel.NewEnv(variables=variables, functions=functions)
    spec = yaml.safe_load((FOLDER / "policy/images.yaml").read_text())["spec"]
    data = {
        "images": {"containers": [], "initContainers": []} | {place: ["lastgood:0.14.0"]},
        "attestors": {one["name"]: one["name"] for one in spec["attestors"]},
        "attestations": {one["name"]: one["name"] for one in spec["attestations"]},
    }
    failed = [
        rule["message"]
        for rule in spec["validations"]
        if env.compile(rule["expression"]).eval(data=data).plain_value() is not True
    ]
    assert len(failed) == (refused is not None)
    assert refused is None or refused in failed[0]


STUB_SOCKET_MODULE = """
import _socket
def getaddrinfo(host, port):
    assert host == {host!r}
    with open("lookups", "a") as lookups:
        remaining_errors = {errors}[lookups.tell() :]
        lookups.write("x")
    if not remaining_errors:
        open("safe", "w").close()
    elif remaining_errors[0]:
        raise _socket.gaierror(getattr(_socket, remaining_errors[0]), "failed")
"""


@pytest.mark.parametrize(
    ("lookup_errors", "waits"),
    [
        (["", "", ""], True),
        (["EAI_AGAIN", "EAI_AGAIN", "EAI_FAIL"], True),
        (["EAI_NONAME", "", "EAI_NONAME"], True),
        (["EAI_NONAME", "EAI_NONAME"], False),
        (["EAI_AGAIN", "EAI_NODATA", "EAI_NODATA"], False),
    ],
)
@pytest.mark.parametrize(
    ("search_domains", "host"),
    [
        ("games.svc.k8s.example svc.k8s.example k8s.example", "lastgood-staying.games.svc.k8s.example."),
        ("corp.example games.svc.cluster.local.", "lastgood-staying.games.svc.cluster.local."),
        ("corp.example", "lastgood-staying"),
    ],
)
def test_pod_needed_for_quorum_waits_unless_all_pods_stop(
    lookup_errors: list[str], waits: bool, search_domains: str, host: str, folder: Path, tmp_path: Path
) -> None:
    """Runs the preStop script with stub commands. The node is needed until all `lookup_errors` have been used."""
    objects = build("three", folder)
    staying = objects["Service/lastgood-staying"]["spec"]
    assert staying["clusterIP"] == "None" and not staying.get("publishNotReadyAddresses")
    (container,) = objects["StatefulSet/lastgood"]["spec"]["template"]["spec"]["containers"]
    commands = {
        "lastgood": "until [ -e safe ]; do sleep; done; touch waited",
        "python": f'PYTHONPATH=. exec {shlex.quote(sys.executable)} -S "$@"',
        "sleep": f"exec {shutil.which('sleep')} 0.01",
    }
    for name, text in commands.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    (tmp_path / "socket.py").write_text(STUB_SOCKET_MODULE.format(errors=lookup_errors, host=host))
    (tmp_path / "resolv.conf").write_text(f"nameserver 127.0.0.1\nsearch {search_domains}\noptions ndots:5\n")
    hook = container["lifecycle"]["preStop"]["exec"]["command"]
    hook = [word.replace("/etc/resolv.conf", "resolv.conf") for word in hook]
    given = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "NAMESPACE": "games"}
    subprocess.run(hook, cwd=tmp_path, env=given, timeout=60, check=True)
    assert (tmp_path / "waited").exists() == waits


def test_backup_job_has_a_deadline() -> None:
    """Runs never overlap, so one that hangs would otherwise prevent all later backups."""
    cron_job = yaml.safe_load((FOLDER / "backup" / "cronjob.yaml").read_text())
    assert cron_job["spec"]["jobTemplate"]["spec"]["activeDeadlineSeconds"] > 0
