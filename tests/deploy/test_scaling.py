"""Pods of the Deployment, which share one certificate, come and go while all of them publish."""

import asyncio
import base64
import threading

import pytest

from plumtree_quic.admin.control_client import send_request, socket_path, stream
from plumtree_quic.errors import PlumtreeError
from tests.rigs.pods import NETWORK, Cluster, met
from tests.rigs.waiting import until

EVERY_S = 0.05


class Talk:
    """What a pod says and hears, by way of what `plumtree-quic publish` and `subscribe` use."""

    def __init__(self, pod):
        self.pod = pod
        self.begun = 0
        self.said = []
        self.heard = set()
        # Of each other talk: how many messages had begun when this pod was known to listen.
        self.since = {}
        self._socket = socket_path(pod.state_dir)
        self._over = threading.Event()
        self._threads = [
            threading.Thread(target=each, daemon=True) for each in (self._listen, self._publish)
        ]
        for each in self._threads:
            each.start()

    def _listen(self):
        try:
            for message in stream(self._socket, None):
                self.heard.add(base64.b64decode(message["payload"]).decode())
        except (PlumtreeError, OSError):
            pass  # The pod has ended.

    def _publish(self):
        while not self._over.wait(EVERY_S):
            text = f"{self.pod.address} {self.begun}"
            self.begun += 1
            try:
                send_request(
                    self._socket, {"op": "publish", "topic": "", "bytes": len(text)}, text.encode()
                )
            except (PlumtreeError, OSError):
                return  # The pod leaves, and has refused this one.
            self.said.append(text)

    def stop(self):
        self._over.set()
        self._threads[1].join()

    def missing(self, others):
        """What others have said since this pod listens, and it has not heard."""
        return [
            text
            for other in others
            for text in other.said
            if int(text.split()[1]) >= self.since.get(other, 0) and text not in self.heard
        ]


class Deployment:
    """A number of pods behind one name, as the autoscaler wants it."""

    def __init__(self, cluster):
        self._cluster = cluster
        self._made = 0
        self.talks = []
        self.gone = []

    def _name(self, pods):
        self._cluster.names({"plumtree": [each.address for each in pods]})

    async def add(self, count):
        pods = []
        for _ in range(count):
            self._made += 1
            name, address = f"plumtree-6d5f-{self._made}", f"{NETWORK}.{70 + self._made}"
            pods.append(self._cluster.start(name, address))
        self._name([each.pod for each in self.talks] + pods)
        for each in pods:
            await each.ready()
        new = [Talk(each) for each in pods]
        self.talks += new
        for each in new:
            await until(lambda each=each: each.heard)
            each.since = {other: other.begun for other in self.talks}

    async def go_on(self, count=20):
        """Until each pod has published so many more."""
        for each in self.talks:
            enough = len(each.said) + count
            await until(lambda each=each, enough=enough: len(each.said) >= enough)

    async def remove(self, count):
        """The oldest: those that the others have joined through."""
        leaving, self.talks = self.talks[:count], self.talks[count:]
        self._name([each.pod for each in self.talks])
        assert await asyncio.gather(*(each.pod.end() for each in leaving)) == [0] * count
        self.gone += leaving


@pytest.mark.slow
@pytest.mark.linux
async def test_scaling_up_and_down_loses_no_message():
    with Cluster("autoscaling") as cluster:
        (scaler,) = [each for each in cluster.objects if each["kind"] == "HorizontalPodAutoscaler"]
        deployment = Deployment(cluster)
        await deployment.add(scaler["spec"]["minReplicas"])
        await deployment.go_on()
        await deployment.add(2)
        await until(lambda: met([each.pod for each in deployment.talks]))
        await deployment.go_on()
        await deployment.remove(2)
        await deployment.go_on()
        living, gone = deployment.talks, deployment.gone
        for each in living:
            for other in gone:
                await until(lambda each=each, other=other: each.pod.said(f"{other.pod.id} left"))
                assert not each.pod.said(f"{other.pod.id} failed")
        for each in living:
            each.stop()
        for each in living:
            others = [other for other in living + gone if other is not each]
            assert all(other.said for other in others)
            await until(lambda each=each, others=others: not each.missing(others))
