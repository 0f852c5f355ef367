"""Runs the commands of deploy/README.md on a real API server: `scripts/soak kubernetes`."""

import re
import shutil

import pytest

from tests.rigs.kubernetes import PROGRAMS, ControlPlane, wait_until
from tests.rigs.pages import ROOT

pytestmark = [
    pytest.mark.soak,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not all(map(shutil.which, PROGRAMS)), reason="run scripts/soak kubernetes"),
]

PAGE = (ROOT / "deploy" / "README.md").read_text()
NAMESPACE = "kubectl create namespace messages\n"


def blocks(heading, language="bash"):
    section = re.split(r"\n#{2,} ", PAGE.partition(f"# {heading}\n")[2])[0]
    return re.findall(f"```{language}\n(.*?)```", section, re.DOTALL)


@pytest.fixture
def kubernetes(tmp_path):
    with ControlPlane(tmp_path) as control_plane:
        yield control_plane


def find(kubernetes, kind, name):
    return kubernetes.call(f"/api/v1/namespaces/messages/{kind}/{name}")


def uids(kubernetes, kind, prefix=""):
    return [find(kubernetes, kind, f"{prefix}keeper-{n}")["metadata"]["uid"] for n in range(3)]


def volumes(kubernetes):
    return uids(kubernetes, "persistentvolumeclaims", "state-")


def changed(before, after):
    return [old != new for old, new in zip(before, after, strict=True)]


def write_overlay(kubernetes, text):
    overlay = kubernetes.folder / "overlay"
    overlay.mkdir()
    (overlay / "kustomization.yaml").write_text(text)
    (kubernetes.folder / "plumtree-quic").symlink_to(ROOT)
    return overlay


def test_confirmed_keepers_are_restarted_and_get_new_volumes(kubernetes):
    kubernetes.shell(NAMESPACE + "".join(blocks("Confirmed jobs")))
    for workload in ("web", "billing"):
        kubernetes.shell(f"kubectl exec --namespace messages deployment/{workload} -- status")

    pods = uids(kubernetes, "pods")
    disks = volumes(kubernetes)
    kubernetes.shell(*blocks("Restarting the keepers"))
    assert changed(pods, uids(kubernetes, "pods")) == [True] * 3
    assert volumes(kubernetes) == disks

    replace, inspect = blocks("Replacing a keeper's volume")
    kubernetes.shell(replace + inspect)
    assert changed(disks, volumes(kubernetes)) == [False, True, False]

    disks = volumes(kubernetes)
    machine = find(kubernetes, "pods", "keeper-1")["spec"]["nodeName"]
    kubernetes.dead.add(machine)
    kubernetes.shell(f"kubectl wait node/{machine} --for=condition=Ready=Unknown --timeout 2m")
    assert kubernetes.shell(replace, check=False)
    claim = find(kubernetes, "persistentvolumeclaims", "state-keeper-1")
    assert "deletionTimestamp" not in claim["metadata"]

    release, recover = blocks("Releasing a keeper from a dead machine")
    kubernetes.shell(release.replace("MACHINE", machine))
    kubernetes.shell(replace + inspect)
    assert changed(disks, volumes(kubernetes)) == [False, True, False]
    assert find(kubernetes, "pods", "keeper-1")["spec"]["nodeName"] != machine
    kubernetes.shell(recover.replace("MACHINE", machine))


def test_running_keepers_of_the_workers_variant_switch_to_on_delete(kubernetes):
    kubernetes.shell(NAMESPACE + "".join(blocks("Jobs on the publishers' disks")))
    pods = uids(kubernetes, "pods")
    (example,) = blocks("Building the image", "yaml")
    (patch,) = blocks("Adding keepers", "yaml")
    overlay = write_overlay(kubernetes, example.replace("cert-manager", "workers") + patch)
    shutil.copy(ROOT / "deploy" / "kubernetes" / "confirmed" / "keepers.yaml", overlay)
    kubernetes.shell("kubectl apply --kustomize overlay; kubectl apply --kustomize overlay")
    keepers = kubernetes.call("/apis/apps/v1/namespaces/messages/statefulsets/keeper")
    assert keepers["spec"]["updateStrategy"] == {"type": "OnDelete"}
    wait_until(lambda: find(kubernetes, "pods", "plumtree-4"))
    assert uids(kubernetes, "pods") == pods
    kubernetes.shell(*blocks("Restarting the keepers"))
    for number in range(3):
        (container,) = find(kubernetes, "pods", f"keeper-{number}")["spec"]["containers"]
        assert container["image"] == "registry.example/plumtree-quic:build-1"


def test_other_variants_roll_out(kubernetes):
    issued, from_secrets = blocks("StatefulSet")
    scripts = {
        "cert-manager": issued,
        "spire": issued.replace("cert-manager", "spire"),
        "secrets": NAMESPACE + from_secrets,
        "autoscaling": NAMESPACE + "".join(blocks("Autoscaled Deployment")),
    }
    for variant, script in scripts.items():
        kubernetes.shell(script.replace("messages", variant))
        if variant != "autoscaling":
            add_on = f"deploy/kubernetes/keepers/{variant}"
            kubernetes.shell(f"kubectl apply --namespace {variant} --kustomize {add_on}")
    for path in (
        "secrets/certificates.yaml",
        "keepers/secrets/certificate.yaml",
        "cert-manager/issuer.yaml",
    ):
        kubernetes.shell(f"kubectl apply --namespace secrets --filename deploy/kubernetes/{path}")
    kubernetes.shell("kubectl apply --kustomize deploy/kubernetes/benchmark")
