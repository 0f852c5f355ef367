"""Network namespaces for a hub and two sites. A site has a route to the hub's address only.

Without root, they belong to a new user namespace. Each lasts as long as a process that waits for
the end of its stdin, so none outlives the test, even if that is killed.
"""

import contextlib
import subprocess

from tests.rigs.systems import AS_ROOT

HOSTS = {"hub": "10.80.0.1", "east": "10.81.0.2", "west": "10.82.0.2"}
GATEWAYS = {"east": "10.81.0.1", "west": "10.82.0.1"}


class Network:
    def __init__(self, stack):
        self._stack = stack
        self._pids = {}
        self._create("hub", "unshare", "--net", *AS_ROOT)
        self._ip("hub", "link set lo up", f"addr add {HOSTS['hub']}/32 dev lo")
        for site, gateway in GATEWAYS.items():
            self._create(site, *self.command("hub"), "unshare", "--net")
            self._ip(
                "hub",
                f"link add {site} type veth peer name eth0 netns {self._pids[site]}",
                f"addr add {gateway}/24 dev {site}",
                f"link set {site} up",
            )
            self._ip(
                site,
                "link set lo up",
                f"addr add {HOSTS[site]}/24 dev eth0",
                "link set eth0 up",
                f"route add {HOSTS['hub']}/32 via {gateway}",
            )

    def command(self, name):
        """Return the prefix that runs a command in a namespace, without changing its process ID."""
        user_options = ["--user", "--preserve-credentials"] if AS_ROOT else []
        return ["nsenter", f"--target={self._pids[name]}", "--net", *user_options]

    def has_route(self, source, target):
        command = [*self.command(source), "ip", "route", "get", HOSTS[target]]
        return subprocess.run(command, capture_output=True, check=False).returncode == 0

    def _create(self, name, *prefix):
        command = [*prefix, "sh", "-c", "echo ready; exec cat"]
        process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self._stack.enter_context(process)
        # Before this line, the process is still in the namespace of its parent.
        assert process.stdout.readline() == b"ready\n", "cannot create a network namespace"
        self._pids[name] = process.pid

    def _ip(self, name, *lines):
        command = [*self.command(name), "ip", "-batch", "-"]
        subprocess.run(command, input="\n".join(lines) + "\n", text=True, check=True)


@contextlib.contextmanager
def two_sites():
    """Yield a `Network`."""
    with contextlib.ExitStack() as stack:
        yield Network(stack)
