"""Exit codes: systemd restarts a node after a transient failure, but not a misconfigured one."""

import errno
import os

import pytest

from plumtree_quic.admin.exits import CONFLICT, FAILED, MISCONFIGURED, exit_status
from plumtree_quic.admin.socket_directory import StateDirInUse
from plumtree_quic.errors import (
    ConfigError,
    CredentialsError,
    IdentityConflict,
    LinkError,
    StoreError,
)
from plumtree_quic.runtime.state_dir import StateDir
from plumtree_quic.store.sqlite_schema import StoreDamaged
from tests.deploy.test_host import systemd_unit


def caused_by(number, kind=ConfigError):
    """Return an error raised while handling an OSError, as the package raises them."""
    try:
        try:
            raise OSError(number, os.strerror(number))
        except OSError as error:
            raise kind(f"it cannot be used: {error.strerror}")
    except kind as error:
        return error


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (LinkError("the port is taken"), FAILED),
        (StoreError("the disk is full"), FAILED),
        (StoreDamaged("it is damaged"), MISCONFIGURED),
        (OSError(errno.ENOSPC, "no space"), FAILED),
        (CredentialsError("there is no certificate yet"), FAILED),
        (StateDirInUse("a former process is ending"), FAILED),
        (caused_by(errno.ENOSPC), FAILED),
        (caused_by(errno.EADDRINUSE), FAILED),
        (caused_by(errno.EADDRINUSE, LinkError), FAILED),
        (caused_by(errno.EACCES), MISCONFIGURED),
        (caused_by(errno.EACCES, LinkError), MISCONFIGURED),
        (caused_by(errno.ENOTDIR), MISCONFIGURED),
        (ConfigError("an unknown setting"), MISCONFIGURED),
        (IdentityConflict("another process"), CONFLICT),
    ],
)
def test_systemd_restarts_only_after_transient_errors(error, status):
    assert exit_status(error) == status
    (never,) = systemd_unit()["RestartPreventExitStatus"]
    assert (str(status) in never.split()) == (status != FAILED)


def test_systemd_restarts_after_sighup():
    """The node exits with 0 or, while Python starts, dies of the signal. Both count as clean."""
    assert systemd_unit()["Restart"] == ["always"]
    (never,) = systemd_unit()["RestartPreventExitStatus"]
    assert not {"0", "SIGHUP"} & set(never.split())


def test_systemd_never_stops_restarting():
    assert systemd_unit()["StartLimitIntervalSec"] == ["0"]


def test_full_disk_under_the_state_directory_is_transient(tmp_path, monkeypatch):
    def full(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("plumtree_quic.system.sync", full)
    with pytest.raises(ConfigError, match="No space left") as raised:
        StateDir(tmp_path, "test", "default").begin_epoch(1)
    assert exit_status(raised.value) == FAILED
