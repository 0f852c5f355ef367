"""The Deployment's pods, which share a certificate, scale up and down while all publish."""

import asyncio
import base64
import threading

import pytest

from plumtree_quic.admin.control_client import send_request, socket_path, stream
from plumtree_quic.errors import PlumtreeError
from tests.rigs.pods import NETWORK, Cluster, all_joined
from tests.rigs.waiting import until

PUBLISH_INTERVAL_S = 0.05


class Traffic:
    """Publishes and subscribes through a pod's admin socket, as the CLI commands do."""

    def __init__(self, pod):
        self.pod = pod
        self.attempted = 0
        self.sent = []
        self.received = set()
        # For each other pod: the number of messages it had started before this one was subscribed.
        self.since = {}
        self._socket = socket_path(pod.state_dir)
        self._stopping = threading.Event()
        self._threads = [
            threading.Thread(target=each, daemon=True) for each in (self._subscribe, self._publish)
        ]
        for each in self._threads:
            each.start()

    def _subscribe(self):
        try:
            for message in stream(self._socket, None):
                self.received.add(base64.b64decode(message["payload"]).decode())
        except PlumtreeError, OSError:
            pass  # the pod has exited

    def _publish(self):
        while not self._stopping.wait(PUBLISH_INTERVAL_S):
            text = f"{self.pod.address} {self.attempted}"
            self.attempted += 1
            try:
                send_request(
                    self._socket, {"op": "publish", "topic": "", "bytes": len(text)}, text.encode()
                )
            except PlumtreeError, OSError:
                return  # the pod is leaving and rejected this message
            self.sent.append(text)

    def stop(self):
        self._stopping.set()
        self._threads[1].join()

    def missing(self, others):
        """Return the messages that others sent after this pod subscribed and that it lacks."""
        return [
            text
            for other in others
            for text in other.sent
            if int(text.split()[1]) >= self.since.get(other, 0) and text not in self.received
        ]


class Deployment:
    """The pods behind one DNS name, scaled as the autoscaler would."""

    def __init__(self, cluster):
        self._cluster = cluster
        self._created = 0
        self.active = []
        self.removed = []

    def _update_dns(self, pods):
        self._cluster.set_dns({"plumtree": [each.address for each in pods]})

    async def add(self, count):
        pods = []
        for _ in range(count):
            self._created += 1
            name, address = f"plumtree-6d5f-{self._created}", f"{NETWORK}.{70 + self._created}"
            pods.append(self._cluster.start(name, address))
        self._update_dns([each.pod for each in self.active] + pods)
        for each in pods:
            await each.wait_ready()
        new = [Traffic(each) for each in pods]
        self.active += new
        for each in new:
            await until(lambda each=each: each.received)
            each.since = {other: other.attempted for other in self.active}

    async def wait_for_traffic(self, count=20):
        """Wait until each pod has published `count` more messages."""
        for each in self.active:
            enough = len(each.sent) + count
            await until(lambda each=each, enough=enough: len(each.sent) >= enough)

    async def remove(self, count):
        """Terminate the oldest pods, which the others joined through."""
        leaving, self.active = self.active[:count], self.active[count:]
        self._update_dns([each.pod for each in self.active])
        assert await asyncio.gather(*(each.pod.terminate() for each in leaving)) == [0] * count
        self.removed += leaving


@pytest.mark.slow
@pytest.mark.linux
async def test_scaling_up_and_down_loses_no_message():
    with Cluster("autoscaling") as cluster:
        (scaler,) = [each for each in cluster.objects if each["kind"] == "HorizontalPodAutoscaler"]
        deployment = Deployment(cluster)
        await deployment.add(scaler["spec"]["minReplicas"])
        await deployment.wait_for_traffic()
        await deployment.add(2)
        await until(lambda: all_joined([each.pod for each in deployment.active]))
        await deployment.wait_for_traffic()
        await deployment.remove(2)
        await deployment.wait_for_traffic()
        remaining, removed = deployment.active, deployment.removed
        for each in remaining:
            for other in removed:
                await until(
                    lambda each=each, other=other: each.pod.has_logged(f"{other.pod.id} left")
                )
                assert not each.pod.has_logged(f"{other.pod.id} failed")
        for each in remaining:
            each.stop()
        for each in remaining:
            others = [other for other in remaining + removed if other is not each]
            assert all(other.sent for other in others)
            await until(lambda each=each, others=others: not each.missing(others))
