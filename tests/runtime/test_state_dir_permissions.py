"""A state directory that other users can write to, or replace, is reported."""

import grp
import os
import pwd
import subprocess
import sys
from pathlib import Path

import pytest

from plumtree_quic.admin.control_server import ControlServer
from plumtree_quic.runtime.state_dir_permissions import writable_by_others
from tests.rigs import nodes
from tests.rigs.other_user import IS_ROOT, UID

needs_root = pytest.mark.skipif(not IS_ROOT, reason="needs root")


@pytest.fixture
def state(tmp_path):
    (tmp_path / "parent").mkdir(mode=0o755)
    (tmp_path / "parent/state").mkdir(mode=0o700)
    return tmp_path / "parent/state"


@pytest.mark.parametrize("mode", [0o700, 0o710, 0o755, 0o2750])
def test_private_directory_is_not_reported(state, mode):
    state.chmod(mode)
    assert list(writable_by_others(state)) == []


@pytest.mark.parametrize("mode", [0o770, 0o702, 0o1777, 0o2770])
def test_writable_directory_is_reported_with_path_mode_and_fix(state, mode):
    state.chmod(mode)
    (problem,) = writable_by_others(state)
    assert f"{state} (mode {mode:04o})" in problem
    assert f"; run `chmod go-w {state}`" in problem


@pytest.mark.parametrize("name", ["state", "missing/below", "state/../state"])
def test_writable_parent_is_reported_unless_it_is_sticky(state, name):
    state.parent.chmod(0o777)
    (problem,) = writable_by_others(state.parent / name)
    assert f"{state.parent} (mode 0777)" in problem
    state.parent.chmod(0o1777)
    assert list(writable_by_others(state.parent / name)) == []


def test_directories_of_all_symlinks_in_the_path_are_checked(state, tmp_path, monkeypatch):
    (tmp_path / "links").mkdir(mode=0o755)
    (tmp_path / "links/second").symlink_to("../parent")
    (tmp_path / "first").symlink_to("links/second")
    (tmp_path / "loop").symlink_to("loop")
    monkeypatch.chdir(tmp_path)
    assert list(writable_by_others(Path("loop"))) == []
    for directory in (tmp_path / "links", state.parent, state):
        directory.chmod(0o777)
        (problem,) = writable_by_others(Path("first/state"))
        assert f"{directory} (mode 0777)" in problem
        directory.chmod(0o755)


@pytest.mark.slow
@needs_root
@pytest.mark.parametrize("name", [".", ".."])
def test_directory_of_another_user_is_reported(state, name):
    os.chown(state / name, UID, -1)
    (problem,) = writable_by_others(state)
    assert f"owned by uid {UID}; run `chown -h 0 {(state / name).resolve()}`" in problem


@pytest.mark.parametrize(("members", "count"), [([], 0), (["bob"], 1)])
def test_parent_may_be_writable_by_the_users_private_group(state, monkeypatch, members, count):
    if IS_ROOT:
        os.chown(state.parent, -1, UID)
    gid = state.parent.stat().st_gid
    user = pwd.struct_passwd(("ann", "x", os.geteuid(), gid, "", "", ""))
    monkeypatch.setattr(pwd, "getpwuid", lambda _uid: user)
    monkeypatch.setattr(grp, "getgrgid", lambda _gid: grp.struct_group(("ann", "x", gid, members)))
    state.parent.chmod(0o775)
    assert len(list(writable_by_others(state))) == count


@pytest.mark.slow
@needs_root
@pytest.mark.parametrize(
    ("in_pod", "name", "count"), [(True, "plumtree", 0), (True, ".", 1), (False, "plumtree", 1)]
)
@pytest.mark.linux
def test_root_of_a_kubernetes_volume_may_be_a_parent(tmp_path, in_pod, name, count):
    code = (
        "import pathlib, sys; "
        "from plumtree_quic.runtime.state_dir_permissions import writable_by_others; "
        "print(len(list(writable_by_others(pathlib.Path(sys.argv[1])))))"
    )
    # The mode and the group of an emptyDir with fsGroup.
    script = 'mount -t tmpfs -o mode=2777,gid=65532 volume "$0" && exec "$@"'
    command = ["sh", "-c", script, tmp_path, sys.executable, "-c", code, tmp_path / name]
    environ = {"PATH": os.environ["PATH"]} | ({"KUBERNETES_SERVICE_HOST": "x"} if in_pod else {})
    assert int(subprocess.check_output(["unshare", "-m", *command], env=environ)) == count


@pytest.mark.threat("local-user")
@pytest.mark.parametrize("node_has_it", [True, False])
async def test_start_logs_one_warning(pki, state, caplog, node_has_it):
    """Other users can write to the state directory, and could replace its files. The node starts,
    but logs a warning.
    """
    state.chmod(0o777)
    async with nodes.node(pki, state_dir=state if node_has_it else None) as node:
        control = ControlServer(node, state)
        await control.start()
        await control.close()
    (record,) = [x for x in caplog.records if getattr(x, "event", "") == "state_dir.writable"]
    assert record.levelname == "WARNING"
    assert f"{state} (mode 0777)" in record.getMessage()
