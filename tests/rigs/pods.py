"""Emulates pods with processes that run a manifest's command in its environment.

Each pod has its own address in 127.0.0.0/8, resolves names from DNS records that the test sets, and
is probed as the kubelet would probe it.
"""

import asyncio
import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from string import Template

from tests.rigs.http import http_request
from tests.rigs.kustomize import build
from tests.rigs.pki import Pki
from tests.rigs.waiting import WAIT_S

KUBERNETES = Path(__file__).parents[2] / "deploy" / "kubernetes"
# All pods use the same ports, so concurrent test runs need separate subnets.
NETWORK = f"127.{64 + os.getpid() % 64}.{os.getpid() // 64 % 256}"
NAMESPACE = "messages"


def environment(container, name="plumtree-0", address="10.1.2.3"):
    """Return the container's environment, including the values that the kubelet fills in."""
    filled = {"status.podIP": address, "metadata.name": name, "metadata.namespace": NAMESPACE}
    env = {}
    for each in container.get("env", ()):
        if "value" in each:
            # A value can refer only to the variables before it.
            env[each["name"]] = re.sub(r"\$\((\w+)\)", lambda found: env[found[1]], each["value"])
        else:
            env[each["name"]] = filled[each["valueFrom"]["fieldRef"]["fieldPath"]]
    return env


class Cluster:
    """Provides what Kubernetes gives the pods of a variant: addresses, DNS, files and signals.

    As a context manager, it kills the remaining pods on exit.
    """

    def __init__(self, variant):
        self.objects = build(KUBERNETES / variant)
        self.pki = Pki("cluster.local")
        self.pods = []
        # Under tmp_path, the socket path in a pod's state directory would be too long.
        self._directory = tempfile.TemporaryDirectory(prefix="pods-")
        self.directory = Path(self._directory.name)
        self.set_dns({})

    def __enter__(self):
        return self

    def __exit__(self, *_):
        with contextlib.ExitStack() as stack:
            stack.enter_context(self._directory)
            for pod in self.pods:
                stack.callback(pod.kill)

    @property
    def specs(self):
        """The pod specification of each workload, by name."""
        return {
            each["metadata"]["name"]: each["spec"]["template"]["spec"]
            for each in self.objects
            if each["kind"] in ("StatefulSet", "Deployment")
        }

    def set_dns(self, addresses):
        path = self.directory / "dns.new"
        path.write_text(json.dumps(addresses))
        path.rename(self.directory / "dns")

    def start(self, name, address, workload="plumtree"):
        pod = Pod(self, name, address, self.specs[workload])
        self.pods.append(pod)
        return pod

    def files(self, identity):
        """Return a directory with a new certificate for `identity`, its key and the CA."""
        files = Path(tempfile.mkdtemp(dir=self.directory))
        cert = self.pki.node(identity.rpartition("/")[2], uris=[identity])
        for name, pem in (
            ("tls.crt", cert.cert_pem),
            ("tls.key", cert.key_pem),
            ("ca.crt", self.pki.ca_pem),
        ):
            (files / name).write_bytes(pem)
            (files / name).chmod(0o400)
        return files


class Pod:
    """One emulated pod and its process."""

    def __init__(self, cluster, name, address, spec):
        self.name, self.address = name, address
        self._spec = spec
        (container,) = spec["containers"]
        self._container = container
        self._ports = {each["name"]: each["containerPort"] for each in container["ports"]}
        self._root = cluster.directory / name
        if not self._root.exists():
            self._mount_volumes(cluster)
        self.log = cluster.directory / f"{name}.log"
        env = {name: value for name, value in os.environ.items() if "PLUMTREE" not in name}
        for variable, value in environment(container, name, address).items():
            env[variable] = self._host_path(value)
        # A real pod has its own network namespace and can bind all addresses.
        env["PLUMTREE_LISTEN"] = f"{address}:{self._ports['quic']}"
        env["PLUMTREE_HTTP_PROBES"] = f"{address}:{self._ports['http']}"
        if "API_HOST" in env:
            env["API_HOST"] = address
        self.state_dir = Path(env["PLUMTREE_STATE_DIR"]) if "PLUMTREE_STATE_DIR" in env else None
        self.id = self._identity()
        instance = env.get("PLUMTREE_INSTANCE")
        if instance == "auto":
            instance = f"{address}-{self._ports['quic']}"
        if instance:
            self.id += f"#{instance}"
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(
                self._command(),
                env={**env, "DNS_FILE": str(cluster.directory / "dns")},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def _identity(self):
        """Return the URI in the pod's certificate."""
        (volume,) = [each for each in self._spec["volumes"] if each["name"] == "identity"]
        if "secret" in volume:
            return f"spiffe://cluster.local/node/{volume['secret']['secretName']}"
        template = Template(volume["csi"]["volumeAttributes"]["csi.cert-manager.io/uri-sans"])
        return template.substitute(POD_NAMESPACE=NAMESPACE, POD_NAME=self.name)

    def _mount_volumes(self, cluster):
        self._root.mkdir()
        (self._root / "identity").symlink_to(cluster.files(self._identity()))
        paths = {each["name"]: each["mountPath"] for each in self._container["volumeMounts"]}
        config_maps = {
            each["metadata"]["name"]: each["data"]
            for each in cluster.objects
            if each["kind"] == "ConfigMap"
        }
        for volume in self._spec["volumes"]:
            if "configMap" in volume:
                directory = Path(f"{self._root}{paths[volume['name']]}")
                directory.mkdir()
                for name, text in config_maps[volume["configMap"]["name"]].items():
                    (directory / name).write_text(text)

    def _command(self):
        python = [sys.executable, "-m", "tests.rigs.pod"]
        if "command" not in self._container:
            return [*python, *self._container["args"]]
        *launcher, program, script = self._container["command"]
        assert program == "python"
        return [*launcher, *python, self._host_path(script)]

    def _host_path(self, value):
        """Map a path in the container to the host. Other values are returned unchanged."""
        mounts = [each["mountPath"] for each in self._container["volumeMounts"]]
        inside = any(value.startswith(f"{mount}/") for mount in mounts)
        return f"{self._root}{value}" if inside else value

    def has_logged(self, text):
        assert self.process.poll() is None, self.log.read_text()
        return text in self.log.read_text()

    def endpoint(self, port_name):
        return f"{self.address}:{self._ports[port_name]}"

    async def probe(self, kind):
        """Return whether the probe succeeds."""
        probe = self._container[kind]["httpGet"]
        try:
            response = await http_request(self.endpoint(probe["port"]), probe["path"])
        except OSError:
            return False
        return 200 <= response.status < 400

    async def wait_ready(self):
        async with asyncio.timeout(WAIT_S):
            while not await self.probe("readinessProbe"):
                assert self.process.poll() is None, self.log.read_text()
                await asyncio.sleep(0.1)

    def peak_memory(self):
        """Return the peak resident memory in bytes."""
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        (line,) = [line for line in status.splitlines() if line.startswith("VmHWM:")]
        return int(line.split()[1]) * 1024

    def kill(self):
        self.process.kill()
        self.process.wait()

    def delete_volumes(self):
        """Make the next pod with this name start with empty volumes."""
        shutil.rmtree(self._root)

    async def terminate(self):
        """Send SIGTERM, wait out the grace period, and return the exit code."""
        self.process.send_signal(signal.SIGTERM)
        return await asyncio.to_thread(
            self.process.wait, self._spec["terminationGracePeriodSeconds"] + WAIT_S
        )


def all_joined(pods):
    """Return whether every pod has logged that every other pod joined."""
    return all(
        each.has_logged(f"+ {other.id} joined")
        for each in pods
        for other in pods
        if other is not each
    )
