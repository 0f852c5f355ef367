"""node/, its features and admin/ use none of the driver's internals, whatever name they give them.

mypy infers the type of each of their expressions. A class of driver/, net/ or proto/ is internal
unless it is listed here.
"""

import json
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
OWNERS = ("node", "resume", "queues", "maps", "pubsub", "rpc", "runtime", "admin")
GUARDED = ("driver.", "net.", "proto.")
EVENTS = "proto.effects."
PUBLIC = {
    # The driver, and the components that it hands out.
    "driver.driver.Driver",
    "driver.auth.stored_signers.StoredSignerValidator",
    "driver.auth.trust.Trust",
    "driver.awaited_ends.AwaitedEnds",
    "driver.backlog_gate.BacklogGate",
    "driver.context.Members",
    "driver.coverage.CoverageChecker",
    "driver.direct.channel.DirectChannel",
    "driver.drain.Drain",
    "driver.member_sync.MemberSync",
    "driver.missed.MissedMessages",
    "driver.past_epochs.PastEpochs",
    "driver.private.key_client.KeyClient",
    "driver.private.key_handover.DeadLetterKeys",
    "driver.private.waiting.WaitingBundles",
    "driver.publish.publisher.Publisher",
    "driver.reported_gaps.ReportedGaps",
    "driver.restarts.Restarts",
    "driver.seeds.Seeds",
    "driver.status.DriverStatus",
    "driver.streams.Streams",
    # What those take and return.
    "driver.auth.app_data.AppData",
    "driver.clocks.Loop",
    "driver.clocks.Timer",
    "driver.context.DriverListener",
    "driver.direct.closer.Lease",
    "driver.direct.piece_receiver.IncomingTransfer",
    "driver.direct.piece_sender.OutgoingTransfer",
    "driver.link_stats.LinkStats",
    "driver.seeds.JoinProgress",
    "driver.status.LinkSnapshot",
    "net.engine.PathStats",
    "net.engine.selection.EngineChoice",
    "net.interface.LinkProtocol",
    "proto.broadcast.trees.TreeSnapshot",
    "proto.membership.members.MemberInfo",
}
# What a driver is built from, and the modules that do so.
PARTS = {
    "driver.auth.keys.CertificateKeys": {"node.lifecycle"},
    "driver.driver.Machine": {"node.lifecycle"},
    "net.endpoint.Endpoint": {"node.lifecycle"},
    "net.udp.UdpSocket": {"node.lifecycle", "runtime.instance"},
}
# This is checked along with the package, to show that the check can fail.
VIOLATIONS = """\
from plumtree_quic.driver.driver import Driver
def use(alias: Driver, names: dict[str, int]) -> None:
    alias.status.links(), names.keys()
    alias.core
    alias.keys
    alias.sealer.rotate()
    alias.publisher.flow
    [each.endpoint for each in [alias]]
"""


def internals_used(place, classes):
    module = place.partition(":")[0].removeprefix("plumtree_quic.")
    names = (each.removeprefix("plumtree_quic.") for each in classes)
    return {
        name
        for name in names
        if name.startswith(GUARDED)
        and not (name in PUBLIC or name.startswith(EVENTS) or module in PARTS.get(name, ()))
    }


@pytest.mark.slow
def test_owners_use_no_internals_of_the_driver():
    packages = [f"plumtree_quic/{name}" for name in OWNERS]
    command = [sys.executable, "-m", "tests.rigs.used_types", VIOLATIONS, *packages]
    used = json.loads(subprocess.check_output(command, cwd=ROOT))
    found = {place: names for place in used if (names := internals_used(place, used[place]))}
    assert found == {
        "extra:4": {"proto.core.Core"},
        "extra:5": {"driver.auth.keys.Keys"},
        "extra:6": {"driver.auth.sealer.Sealer"},
        "extra:7": {"proto.flow.controller.FlowController"},
        "extra:8": {"net.interface.EndpointProtocol"},
    }
    # An entry that nothing uses is stale, or mypy has lost track of its type.
    seen = {name.removeprefix("plumtree_quic.") for names in used.values() for name in names}
    assert {*PUBLIC, *PARTS} - seen == set()
