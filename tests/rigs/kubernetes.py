"""A real Kubernetes API server and controller manager on 127.0.0.1, with three fake machines.

No container runs. A thread stands in for the scheduler and the kubelets: it starts pods, makes them
ready and removes them, except on a machine that is dead.
"""

import contextlib
import datetime
import json
import os
import secrets
import socket
import ssl
import subprocess
import threading
import time
import urllib.error
import urllib.request

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from tests.rigs.pages import ROOT
from tests.rigs.relay import free_port
from tests.rigs.waiting import WAIT_S

HOST = "127.0.0.1"
PROGRAMS = ("etcd", "kube-apiserver", "kube-controller-manager", "kubectl")
MACHINES = ("machine-0", "machine-1", "machine-2")
POLL_INTERVAL_S = 0.5
# Stand-ins for the resources of cert-manager and SPIRE: API version, kind and scope.
CUSTOM_RESOURCES = (
    ("cert-manager.io/v1", "Issuer", "Namespaced"),
    ("cert-manager.io/v1", "Certificate", "Namespaced"),
    ("spire.spiffe.io/v1alpha1", "ClusterSPIFFEID", "Cluster"),
)
# These commands need a real kubelet, so only check that their target exists and suits them.
SHELL_PRELUDE = """
set -eo pipefail
curl() { :; }
kubectl() {
  case $1 in
    exec) command kubectl get "$2" "$3" "$([[ $4 == */* ]] || echo pod/)$4" -o yaml |
      grep "value: /state/plumtree$" ;;
    port-forward) command kubectl get "$2" "$3" "$([[ $4 == */* ]] || echo pod/)$4" ;;
    logs) command kubectl get "$2" "$3" $([[ $4 == */* ]] || echo pod) "${@:4}" -o name | grep . ;;
    *) command kubectl "$@" ;;
  esac
}
"""


def wait_until(condition):
    deadline = time.monotonic() + 3 * WAIT_S
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(POLL_INTERVAL_S)


class ControlPlane:
    """A context manager. `dead` has the machines whose kubelet has stopped."""

    def __init__(self, folder):
        self.folder = folder
        self.dead = set()
        self._token = secrets.token_hex()
        self._port = free_port(HOST, socket.SOCK_STREAM)
        self._url = f"https://{HOST}:{self._port}"
        self._certificate = folder / "apiserver.crt"
        self._env = {
            "PATH": os.environ["PATH"],
            "PYTHONPATH": str(ROOT),
            "HOME": str(folder),
            "KUBECONFIG": str(folder / "kubeconfig"),
        }
        self._stopping = threading.Event()

    def __enter__(self):
        with contextlib.ExitStack() as self._stack:
            (self.folder / "deploy").symlink_to(ROOT / "deploy")
            self._write_credentials()
            self._start_servers()
            self._add_resources()
            kubelets = threading.Thread(target=self._run_kubelets)
            kubelets.start()
            self._stack.callback(kubelets.join)
            self._stack.callback(self._stopping.set)
            self._stack = self._stack.pop_all()
        return self

    def __exit__(self, *_):
        self._stack.close()

    def shell(self, script, *, check=True):
        """Run commands next to a link to deploy/, and return their exit status."""
        command = ["bash", "-c", SHELL_PRELUDE + script]
        result = subprocess.run(command, cwd=self.folder, env=self._env, check=check, timeout=400)
        return result.returncode

    def call(self, path, body=None, method=None):
        content_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
        request = urllib.request.Request(
            self._url + path,
            data=None if body is None else json.dumps(body).encode(),
            headers={"Authorization": f"Bearer {self._token}", "Content-Type": content_type},
            method=method,
        )
        context = ssl.create_default_context(cafile=self._certificate)
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # the server generates its own certificate
        handlers = (urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context))
        try:
            with urllib.request.build_opener(*handlers).open(request, timeout=WAIT_S) as response:
                return json.load(response)
        except urllib.error.HTTPError as error:
            with error:
                if error.code in (404, 409):  # a controller was faster
                    return None
                raise OSError(error.read().decode()) from None

    # --- servers ----------------------------------------------------------------------------------

    def _write_credentials(self):
        key = ec.generate_private_key(ec.SECP256R1()).private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.TraditionalOpenSSL,
            serialization.NoEncryption(),
        )
        (self.folder / "accounts.key").write_bytes(key)
        (self.folder / "tokens.csv").write_text(f"{self._token},admin,admin,system:masters\n")
        cluster = {"server": self._url, "certificate-authority": str(self._certificate)}
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": self._token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        (self.folder / "kubeconfig").write_text(json.dumps(config))

    def _spawn(self, program, *arguments):
        with (self.folder / f"{program}.log").open("w") as log:
            process = subprocess.Popen(
                [program, *arguments], cwd=self.folder, env=self._env, stdout=log, stderr=log
            )
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)

    def _start_servers(self):
        clients, peers = (f"http://{HOST}:{free_port(HOST, socket.SOCK_STREAM)}" for _ in range(2))
        self._spawn(
            "etcd",
            f"--listen-client-urls={clients}",
            f"--advertise-client-urls={clients}",
            f"--listen-peer-urls={peers}",
            f"--initial-advertise-peer-urls={peers}",
            f"--initial-cluster=default={peers}",
        )
        self._spawn(
            "kube-apiserver",
            f"--etcd-servers={clients}",
            f"--bind-address={HOST}",
            f"--advertise-address={HOST}",
            f"--secure-port={self._port}",
            "--endpoint-reconciler-type=none",  # it rejects a loopback address
            "--cert-dir=.",
            "--token-auth-file=tokens.csv",
            "--authorization-mode=RBAC",
            "--service-account-issuer=test",
            "--service-account-key-file=accounts.key",
            "--service-account-signing-key-file=accounts.key",
            "--service-cluster-ip-range=10.96.0.0/16",
        )
        wait_until(lambda: not self.shell("kubectl get --raw /readyz &>/dev/null", check=False))
        self._spawn(
            "kube-controller-manager",
            f"--kubeconfig={self._env['KUBECONFIG']}",
            "--secure-port=0",
            "--leader-elect=false",
            f"--flex-volume-plugin-dir={self.folder / 'plugins'}",
            "--node-monitor-period=1s",
            "--node-monitor-grace-period=20s",
        )

    def _add_resources(self):
        for name in MACHINES:
            self.call("/api/v1/nodes", {"metadata": {"name": name}})
        schema = {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
        for api_version, kind, scope in CUSTOM_RESOURCES:
            group, version = api_version.split("/")
            plural = f"{kind.lower()}s"
            served = {"name": version, "served": True, "storage": True}
            spec = {
                "group": group,
                "scope": scope,
                "names": {"kind": kind, "plural": plural},
                "versions": [served | {"schema": {"openAPIV3Schema": schema}}],
            }
            definition = {"metadata": {"name": f"{plural}.{group}"}, "spec": spec}
            self.call("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition)
        self.shell("kubectl wait crd --all --for=condition=Established")

    # --- machines ---------------------------------------------------------------------------------

    def _run_kubelets(self):
        while not self._stopping.wait(POLL_INTERVAL_S):
            now = datetime.datetime.now(datetime.UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
            ready = {"type": "Ready", "status": "True", "lastTransitionTime": now}
            alive = [name for name in MACHINES if name not in self.dead]
            for name in alive:
                status = {"conditions": [ready | {"lastHeartbeatTime": now}]}
                self.call(f"/api/v1/nodes/{name}/status", {"status": status}, "PATCH")
            for pod in self.call("/api/v1/pods")["items"]:
                self._advance(pod, alive, ready)

    def _advance(self, pod, alive, ready):
        metadata = pod["metadata"]
        path = f"/api/v1/namespaces/{metadata['namespace']}/pods/{metadata['name']}"
        if "nodeName" not in pod["spec"]:
            if machine := self._schedule(pod, alive):
                binding = {"metadata": {"name": metadata["name"]}, "target": {"name": machine}}
                self.call(f"{path}/binding", binding)
        elif pod["spec"]["nodeName"] not in alive:
            return
        elif "deletionTimestamp" in metadata:
            options = {"gracePeriodSeconds": 0, "preconditions": {"uid": metadata["uid"]}}
            self.call(path, options, "DELETE")
        elif pod["status"]["phase"] == "Pending":
            status = {"phase": "Running", "conditions": [ready]}
            self.call(f"{path}/status", {"status": status}, "PATCH")

    def _schedule(self, pod, alive):
        """Return a pod's machine, or None. Volumes are local, so they stay on their first one."""
        metadata = pod["metadata"]
        machine = alive[ord(metadata["name"][-1]) % len(alive)]
        for volume in pod["spec"].get("volumes", ()):
            if "persistentVolumeClaim" in volume:
                name = volume["persistentVolumeClaim"]["claimName"]
                path = f"/api/v1/namespaces/{metadata['namespace']}/persistentvolumeclaims/{name}"
                claim = self.call(path)
                if claim is None or "deletionTimestamp" in claim["metadata"]:
                    return None
                machine = claim["metadata"].get("annotations", {}).get("machine", machine)
                self.call(path, {"metadata": {"annotations": {"machine": machine}}}, "PATCH")
        return machine if machine in alive else None
