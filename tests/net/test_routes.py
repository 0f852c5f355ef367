"""A node that cannot send to its seed says why. The real kernel decides, in a network namespace."""

import json
import subprocess

import pytest

from plumtree_quic import ConfigError, LinkError
from plumtree_quic.admin.exits import exit_status
from tests.rigs.nodes import node
from tests.rigs.systems import AS_ROOT, NATIVE, python
from tests.rigs.terminals import identity

pytestmark = [pytest.mark.aioquic, pytest.mark.slow, pytest.mark.linux]

# Nothing is attached to the other end of the cable.
SETUP = """
ip link set lo up
ip link add near type veth peer name far
ip address add 10.9.0.1/24 dev near
ip address add fd00::1/64 dev near nodad
ip address add fe80::1/64 dev near nodad
ip link set near up
ip link set far up
exec "$@"
"""
NAMESPACE = ("unshare", "--net", *AS_ROOT, "sh", "-ec", SETUP, "sh")
PROBLEMS = [
    ("127.0.0.1", "10.9.0.2", "listens on the loopback address 127.0.0.1"),
    ("127.0.0.1", "10.8.0.2", "listens on the loopback address 127.0.0.1"),
    ("::1", "fd00::2", "listens on the loopback address ::1"),
    ("127.0.0.1", "::1", "listens only on IPv4"),
    ("::1", "127.0.0.1", "listens only on IPv6"),
    ("0.0.0.0", "fd00::2", "listens only on IPv4"),
    ("fd00::1", "10.9.0.2", "listens only on IPv6"),
    ("10.9.0.1", "10.8.0.2", "Network is unreachable"),
    ("", "10.8.0.2", "Network is unreachable"),
    ("::", "fe80::2%near", "link-local addresses are unsupported"),
    ("127.0.0.1", "127.0.0.2", ""),
    ("127.0.0.1", "10.9.0.1", ""),
    ("::1", "::1", ""),
    ("::1", "fd00::1", ""),
    ("10.9.0.1", "10.9.0.2", ""),
    ("::", "10.9.0.2", ""),
    ("", "fd00::2", ""),
]
FIND = """
import json, sys
from plumtree_quic.net.routes import find_send_error
errors = [find_send_error(host, [(target, 7946)]) for host, target, _ in json.loads(sys.argv[1])]
print(json.dumps([str(error or "") for error in errors]))
"""
JOIN = """
import asyncio, logging, sys
from plumtree_quic import JoinError, Node, QuicConfig
from plumtree_quic.driver import driver
from plumtree_quic.net.settings import NetSettings

driver.NetSettings = lambda **settings: NetSettings(handshake_s=0.2, **settings)
logging.basicConfig(level=logging.INFO)

def make(name, listen, **options):
    files = [f"{sys.argv[1]}/{file}" for file in (f"{name}.crt", f"{name}.key", "ca.crt")]
    return Node(QuicConfig(*files), listen=listen, **options)

async def main():
    async with make("a", "127.0.0.1:7946") as a:
        try:
            await a.join(["10.9.0.2:7946"], timeout=0.01)
        except JoinError as error:
            print(error)
        while not a.stats()["dials_failed"]:
            await asyncio.sleep(0.01)
        async with make("b", "[::]:7947", advertise="fe80::1%near") as b:
            await b.join(["[fe80::2%near]:7946", a.address])
            print("b has joined:", b.peer_count())

asyncio.run(main())
"""


@pytest.fixture(autouse=True, scope="module")
def _needs_a_namespace():
    try:
        subprocess.run([*NAMESPACE, "true"], check=True, capture_output=True)
    except OSError, subprocess.CalledProcessError:
        pytest.skip("cannot create a network namespace")


def test_each_cause_is_named_and_working_routes_have_none():
    errors = json.loads(python(NATIVE, "-c", FIND, json.dumps(PROBLEMS), prefix=NAMESPACE))
    for (host, target, expected), error in zip(PROBLEMS, errors, strict=True):
        assert expected in error if expected else not error, (host, target, error)


def test_join_error_and_log_name_the_cause_and_other_seeds_still_work(files):
    lines = python(NATIVE, "-c", JOIN, files, prefix=NAMESPACE).splitlines()
    cause = "cannot send to 10.9.0.2:7946: this node listens on the loopback address"
    for report in ("could not join", "dial failed: 10.9.0.2"):
        assert cause in next(line for line in lines if report in line)
    assert "b has joined: 1" in lines


@pytest.mark.parametrize(
    ("others", "verdict"),
    [((), "failure"), (("127.0.0.1:7946",), "failure"), (("127.0.0.1:7947",), "warning")],
    ids=["only seed", "and itself", "and a usable one"],
)
def test_config_check_warns_unless_no_seed_is_usable(files, others, verdict):
    seeds = [f"--seed={each}" for each in ("10.9.0.2:7946", "[fe80::2%near]:7946", *others)]
    check = ("-m", "plumtree_quic", "config", "check", "--json", "--listen", "127.0.0.1:7946")
    status = int(verdict == "failure")
    output = python(NATIVE, *check, *seeds, *identity(files, "a"), prefix=NAMESPACE, status=status)
    remote, link_local, *_ = [
        each for each in json.loads(output)["findings"] if each["check"] == "seed"
    ]
    assert (remote["verdict"], link_local["verdict"]) == (verdict, verdict)
    assert "loopback address" in remote["said"]
    assert "link-local addresses are unsupported" in link_local["said"]


def test_connect_says_that_link_local_addresses_are_unsupported(files):
    command = ("-m", "plumtree_quic", "connect", "[fe80::2%near]:7946", *identity(files, "a"))
    assert "addresses are unsupported" in python(NATIVE, *command, prefix=NAMESPACE, status=1)


@pytest.mark.parametrize("instance", [None, "auto"])
@pytest.mark.parametrize("host", ["fe80::1", "fe80::1%lo"])
async def test_link_local_listen_address_is_a_config_error(pki, host, instance):
    with pytest.raises(ConfigError, match="link-local addresses are unsupported") as raised:
        await node(pki, listen=f"[{host}]:7946", instance=instance).start()
    assert isinstance(raised.value, LinkError)  # as in earlier releases
    assert exit_status(raised.value) == 2
