"""Half of a simulated cluster speaks a newer wire version, as during a rolling upgrade."""

import pytest

from plumtree_quic.sim.cluster import Cluster
from plumtree_quic.sim.faults import WAN_CONDITIONS
from plumtree_quic.sim.network import LinkEnd
from plumtree_quic.wire import bundles, signed
from plumtree_quic.wire.values import pack
from tests.rigs import future_version


@pytest.mark.slow
def test_old_and_new_wire_versions_form_one_cluster(monkeypatch):
    real_init = LinkEnd.__init__
    records, headers = [], []

    def is_newer(node_id):
        return int(node_id[-1]) % 2 == 1

    def init(end, link, owner, *rest):
        real_init(end, link, owner, *rest)
        if is_newer(owner.id):
            end._encoder = future_version.Encoder()

    def pack_longer(fields):
        longer = future_version.extend_signed_header(fields)
        if longer is not fields and isinstance(fields[0], str):
            if not is_newer(fields[0]):
                return pack(fields)
            records.append(fields[0])
        elif longer is not fields:
            headers.append(longer)
        return pack(longer)

    monkeypatch.setattr(LinkEnd, "__init__", init)
    monkeypatch.setattr(signed, "pack", pack_longer)
    monkeypatch.setattr(bundles, "pack", pack_longer)
    cluster = Cluster(conditions=WAN_CONDITIONS, seed=11)
    hosts = cluster.start_joined(18)
    for host in hosts:
        host.publish()
    assert cluster.run(20.0, cluster.all_delivered)
    cluster.crash("n003")
    cluster.run(5.0)
    cluster.start("n003", "n000")
    assert cluster.run(30.0, cluster.views_agree)
    assert cluster.report().lost == 0
    assert len(set(records)) == 9
    assert len(headers) == len(hosts)
    # Old nodes relayed signed data with unknown fields without invalidating it.
    assert not any(host.strikes or host.rejections for host in cluster.hosts.values())
