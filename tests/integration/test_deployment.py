"""The files in deploy/ are valid, and their commands run a cluster, take backups and transfer leadership."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import yaml
from click.testing import CliRunner

from geraft import MemoryStorage, RaftNode, to_raft_app
from geraft.cli import main
from geraft.client import Client
from geraft.kv import KeyValueApp
from geraft.security.secret import new_secret
from geraft.testing.certificates import Certificates
from geraft.testing.cluster import NodeProcess, free_addresses, wait_until, write_surely

DEPLOY = Path(__file__).resolve().parents[2] / "deploy"


class Pack(NamedTuple):
    """The arguments after `geraft`. nodes: of each node, by its id. others: of other services.
    has_secret: whether all of them get GERAFT_SECRET."""

    nodes: dict[str, list[str]]
    others: list[list[str]]
    has_secret: bool


def of_compose() -> Pack:
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]
    words = {name: shlex.split(service["command"]) for name, service in services.items()}
    has_secret = all("GERAFT_SECRET" in service["environment"] for service in services.values())
    return Pack({name: given for name, given in words.items() if given[0] == "serve"}, [words["backup"]], has_secret)


def manifests(text: str = "") -> dict[str, Any]:
    documents = yaml.safe_load_all(text or (DEPLOY / "kubernetes" / "geraft.yaml").read_text())
    return {document["kind"]: document for document in documents}


def of_kubernetes(text: str = "") -> Pack:
    found = manifests(text)
    (container,) = found["StatefulSet"]["spec"]["template"]["spec"]["containers"]
    pods = [f"geraft-{number}" for number in range(found["StatefulSet"]["spec"]["replicas"])]
    nodes = {pod: [word.replace("$(POD_NAME)", pod) for word in container["args"]] for pod in pods}
    (job,) = found["CronJob"]["spec"]["jobTemplate"]["spec"]["template"]["spec"]["containers"]
    hook = container["lifecycle"]["preStop"]["exec"]["command"][2]
    (has_secret,) = {any(one["name"] == "GERAFT_SECRET" for one in each.get("env", ())) for each in (container, job)}
    # The kubelet has another address than the pod, so a node with TLS rejects its requests in plain HTTP.
    assert {container[f"{kind}Probe"]["httpGet"]["scheme"] for kind in ("startup", "liveness", "readiness")} == {
        "HTTPS"
    }
    return Pack(nodes, [job["args"], *(shlex.split(hook.replace("$POD_NAME", pod))[1:] for pod in pods)], has_secret)


def of_kubernetes_with_certificates() -> Pack:
    if not shutil.which("kubectl"):
        pytest.skip("kubectl is not here, which applies the patches")
    command = ["kubectl", "kustomize", DEPLOY / "kubernetes-tls"]
    return of_kubernetes(subprocess.run(command, check=True, capture_output=True, text=True).stdout)


def of_systemd() -> Pack:
    settings = dict(re.findall(r"^(\w+)=(.*)$", (DEPLOY / "systemd" / "node.env").read_text(), re.MULTILINE))

    def words(unit: str) -> list[str]:
        (line,) = re.findall(r"^ExecStart=\S+/geraft (.*)$", (DEPLOY / "systemd" / unit).read_text(), re.MULTILINE)
        return shlex.split(re.sub(r"\$\{(\w+)\}", lambda name: settings[name[1]], line))

    nodes = {id: words("geraft.service") for id in ("n1", "n2", "n3")}
    return Pack(nodes, 3 * [words("geraft-backup.service")], "GERAFT_SECRET" in settings)


def of_procfile() -> Pack:
    lines = re.findall(r"^(\w+): geraft (.*)$", (DEPLOY / "Procfile").read_text(), re.MULTILINE)
    return Pack({id: shlex.split(line) for id, line in lines}, [], has_secret=False)


@contextmanager
def running(nodes: dict[str, NodeProcess]) -> Iterator[None]:
    with ExitStack() as stack:
        for node in nodes.values():
            stack.callback(node.kill)
            node.start()
        for node in nodes.values():
            node.wait_until_ready()
        yield


@pytest.mark.extended  # starts processes
@pytest.mark.parametrize(
    "pack_of", [of_compose, of_kubernetes, of_kubernetes_with_certificates, of_systemd, of_procfile]
)
def test_deployment_commands_run_a_cluster_that_survives_restarts(
    pack_of: Callable[[], Pack], tmp_path: Path, certificates: Certificates, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With addresses and directories of this machine in place of those in the files."""
    pack = pack_of()
    monkeypatch.setenv("GERAFT_SECRET", new_secret() if pack.has_secret else "")
    (listed,) = {re.search(r"--bootstrap[= ](\S+)", " ".join(words))[1] for words in pack.nodes.values()}  # type: ignore[index]
    members = dict(member.split("=") for member in listed.split(","))
    assert [*members] == [*pack.nodes] and len(members) == 3
    addresses = dict(zip(members, free_addresses(3), strict=True))

    def here(words: list[str], id: str) -> list[str]:
        text = "\n".join(words)
        for member, address in members.items():
            text = re.sub(rf"(?<![\w.]){re.escape(address)}", addresses[member], text)
        text = re.sub(r"(0\.0\.0\.0|127\.0\.0\.1):7001", addresses[id], text)
        text = re.sub(r"\w+:7001", ",".join(addresses.values()), text)  # a common name of all nodes
        text = re.sub(r"(?<=--data-dir[=\n])\S+", f"{tmp_path}/{id}", text)
        text = re.sub(r"file:///\S+", f"file://{tmp_path}/backups", text)
        text = re.sub(r"/tls/[\w-]+", certificates.member(id), text)
        return re.sub(r"(?<=--tls-dir=)/tls$", admin, text).split("\n")

    admin = certificates.client("admin")
    tls = admin if any("--tls-dir" in word for words in pack.nodes.values() for word in words) else None
    assert tls or pack.has_secret or "0.0.0.0" not in str(pack.nodes), "the nodes would refuse to listen"
    nodes = {id: NodeProcess(id, here(words, id)[1:], tmp_path / f"{id}.log") for id, words in pack.nodes.items()}
    with running(nodes), Client([*addresses.values()], timeout_seconds=30, tls=tls) as client:
        write_surely(client, "color", b"green")
        said = ""
        for number, words in enumerate(pack.others):
            words = [word for word in words if word != "--every" and word != "3600"]  # once is enough
            done = CliRunner().invoke(main, here(words, [*members][number % 3]))
            assert done.exit_code == 0, (words, done.output, done.exception)
            said += done.output
        if pack.others:
            assert len(list((tmp_path / "backups").iterdir())) == 1, said
        if "geraft-0" in members:
            assert " leads\n" in said and "is not the leader: nothing to do" in said
        leader = wait_until("there is a leader", lambda: client.cluster_info().leader_id)
        nodes[leader].terminate()
        assert nodes[leader].wait_until_ended() == 0
        write_surely(client, "color", b"red")
        nodes[leader].start()  # by the same command
        nodes[leader].wait_until_ready()


def test_kubernetes_manifests_are_consistent() -> None:
    found = manifests()
    pods = found["StatefulSet"]["spec"]
    labels = pods["template"]["metadata"]["labels"].items()
    assert pods["serviceName"] == found["Service"]["metadata"]["name"]
    assert found["Service"]["spec"]["clusterIP"] == "None" and found["Service"]["spec"]["publishNotReadyAddresses"]
    for selector in (
        pods["selector"]["matchLabels"],
        found["Service"]["spec"]["selector"],
        found["PodDisruptionBudget"]["spec"]["selector"]["matchLabels"],
        found["NetworkPolicy"]["spec"]["podSelector"]["matchLabels"],
    ):
        assert selector.items() <= labels
    assert 2 * (pods["replicas"] - found["PodDisruptionBudget"]["spec"]["maxUnavailable"]) > pods["replicas"]


def test_web_page_answers_under_the_common_name_of_all_nodes() -> None:
    """A node rejects unknown host names, which protects it from DNS rebinding."""
    node = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["x-node"]
    assert node["networks"]["inside"]["aliases"] == [node["environment"]["GERAFT_WEB_HOSTS"]]
    found = manifests()
    (container,) = found["StatefulSet"]["spec"]["template"]["spec"]["containers"]
    (name,) = [one["value"] for one in container["env"] if one["name"] == "GERAFT_WEB_HOSTS"]
    assert name == found["Service"]["metadata"]["name"]


def test_docker_image_context_contains_all_sources() -> None:
    ignored = (DEPLOY / "Dockerfile.dockerignore").read_text().split()
    assert ignored[0] == "*"
    sent = {name.removeprefix("!") for name in ignored if name.startswith("!")}
    assert {"geraft", "plugins/geraft-web", "setup.cfg", "setup.py", "pyproject.toml", "README.md", "LICENSE"} <= sent
    assert all((DEPLOY.parent / name).exists() for name in sent)
    instructions = re.sub(r"\\\n", "", (DEPLOY / "Dockerfile").read_text())
    known = {"FROM", "COPY", "RUN", "USER", "VOLUME", "EXPOSE", "STOPSIGNAL", "HEALTHCHECK", "ENTRYPOINT", "CMD", "#"}
    assert {line.split()[0] for line in instructions.splitlines() if line} == known


@pytest.mark.linux
def test_manual_installs_no_executable_file(tmp_path: Path) -> None:
    commands = re.findall(
        r"^install .*deploy/.*$", (DEPLOY.parent / "docs/operations/containers.md").read_text(), re.MULTILINE
    )
    (tmp_path / "etc/systemd/system").mkdir(parents=True)
    for *words, target in map(shlex.split, commands):
        subprocess.run([*words, tmp_path / target.lstrip("/")], cwd=DEPLOY.parent, check=True)
    installed = [path for path in tmp_path.rglob("*") if path.is_file()]
    assert len(installed) == len(list((DEPLOY / "systemd").iterdir()))
    assert [path.name for path in installed if path.stat().st_mode & 0o111] == []


def test_systemd_restarts_an_ended_node_without_limit() -> None:
    """At boot the address or the disk may be late, and by default systemd gives up after some seconds. It also counts
    a death by SIGHUP as no failure."""
    unit = (DEPLOY / "systemd" / "geraft.service").read_text()
    head, _, service = unit.partition("[Service]")
    assert "\nStartLimitIntervalSec=0\n" in head and "\nRestart=always\n" in service
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"].values()
    assert {service["restart"] for service in services} == {"unless-stopped"}


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="systemd-analyze is not here")
def test_systemd_units_are_valid_and_sandboxed(tmp_path: Path) -> None:
    units = []
    for unit in (DEPLOY / "systemd").glob("geraft*.*r*"):
        if unit.suffix in (".service", ".timer"):
            units.append(tmp_path / unit.name)
            units[-1].write_text(unit.read_text().replace("/opt/geraft/bin/geraft", "/bin/true"))
    assert len(units) == 5
    verified = subprocess.run(["systemd-analyze", "verify", *units], capture_output=True, text=True, check=False)
    assert [line for line in verified.stderr.splitlines() if "geraft" in line] == []
    for unit in units:
        if unit.suffix == ".service":
            judged = subprocess.run(
                ["systemd-analyze", "security", "--offline=true", "--threshold=20", unit],
                capture_output=True,
                text=True,
                check=False,
            )
            assert judged.returncode == 0, judged.stdout


@pytest.mark.extended  # starts a process
def test_one_dns_name_with_all_member_addresses_is_enough_to_connect(tmp_path: Path) -> None:
    """As of a headless service of Kubernetes. The first address is that of a stopped member."""
    (address,) = free_addresses(1)
    host, _, port = address.partition(":")
    (tmp_path / "hosts").write_text(f"127.0.0.250 cluster.test\n{host} cluster.test\n")
    in_own_view = ["unshare", "--mount", "sh", "-c", 'mount --bind hosts /etc/hosts && exec "$@"', "sh"]
    if not shutil.which("unshare") or subprocess.run([*in_own_view, "true"], cwd=tmp_path, check=False).returncode:
        pytest.skip("needs the right to have an /etc/hosts of its own")
    command = [sys.executable, "-m", "geraft", "kv", "put", "color", "green", "--seeds", f"cluster.test:{port}"]
    with RaftNode(to_raft_app(KeyValueApp()), MemoryStorage(), id="n1", bootstrap={"n1": address}):
        done = subprocess.run(
            [*in_own_view, *command, "--timeout", "60"],
            cwd=tmp_path,
            env={**os.environ, "PYTHONPATH": str(DEPLOY.parent)},
            capture_output=True,
            text=True,
            check=False,
        )
    assert (done.returncode, done.stdout) == (0, "added\n"), done.stderr
