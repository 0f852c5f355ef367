"""deploy/Containerfile and deploy/systemd are consistent with the rest of the repository."""

import re
import shlex
import shutil
import subprocess
import tomllib
from pathlib import Path
from unittest.mock import Mock

import pytest

from plumtree_quic.cli.main import COMMANDS, group, run
from plumtree_quic.config import Settings, parse_duration
from plumtree_quic.errors import ConfigError, IdentityConflict, PlumtreeError
from tests.rigs.kustomize import build

ROOT = Path(__file__).parents[2]
DEPLOY = ROOT / "deploy"


def instructions():
    text = (DEPLOY / "Containerfile").read_text()
    text = re.sub(r"^#.*\n", "", text, flags=re.MULTILINE).replace("\\\n", " ")
    return [line.split(maxsplit=1) for line in text.splitlines() if line.strip()]


def values(name):
    return [value for word, value in instructions() if word == name]


def test_image_copies_existing_files_and_runs_the_node_command():
    for value in values("COPY"):
        if "--from" not in value:
            *sources, _ = shlex.split(value)
            assert all((ROOT / source).exists() for source in sources)
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert values("ENTRYPOINT") == ['["env", "--block-signal=TERM", "plumtree-quic"]']
    assert "plumtree-quic" in project["scripts"]
    assert values("CMD") == ['["node"]']
    assert "node" in COMMANDS
    # All stages must use the same interpreter, because the copied virtualenv links to it.
    assert len({value.split()[0] for value in values("FROM")}) == 1


def test_every_image_tag_is_the_current_version():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    versions = {
        version
        for path in DEPLOY.rglob("*")
        if path.is_file()
        for version in re.findall(r"plumtree-quic:(\d[\w.]*)", path.read_text())
    }
    assert versions == {project["version"]}


def test_image_user_matches_the_pods_security_context():
    (user,) = values("USER")
    for variant in ("autoscaling", "cert-manager", "confirmed", "benchmark"):
        for each in build(DEPLOY / "kubernetes" / variant):
            if each["kind"] in ("StatefulSet", "Deployment", "Job"):
                context = each["spec"]["template"]["spec"]["securityContext"]
                assert user == f"{context['runAsUser']}:{context['runAsGroup']}"


def systemd_unit():
    """Return the systemd unit's settings, each with the list of its values."""
    found = {}
    for line in (DEPLOY / "systemd" / "plumtree-quic.service").read_text().splitlines():
        if line and line[0] not in "#[":
            name, value = line.split("=", 1)
            found.setdefault(name, []).append(value)
    return found


def test_service_has_valid_settings_and_time_to_shut_down():
    service = systemd_unit()
    settings = dict(
        line.split("=", 1)
        for line in (DEPLOY / "systemd" / "node.env").read_text().splitlines()
        if line and not line.startswith("#")
    )
    settings |= dict(each.split("=", 1) for each in service["Environment"])
    config = Settings.read(settings).config
    assert service["KillSignal"] == ["SIGTERM"]
    (stop_timeout,) = service["TimeoutStopSec"]
    assert parse_duration(stop_timeout) > config.shutdown_timeout
    assert settings["PLUMTREE_STATE_DIR"] == f"/var/lib/{service['StateDirectory'][0]}"
    (file,) = service["EnvironmentFile"]
    assert file in (DEPLOY / "systemd" / "node.env").read_text()
    (command,) = service["ExecStart"]
    assert command.split()[1] in COMMANDS


def test_service_is_not_restarted_after_permanent_errors(monkeypatch):
    (permanent,) = systemd_unit()["RestartPreventExitStatus"]
    for error in (ConfigError("a setting"), IdentityConflict("another process")):
        monkeypatch.setattr(group, "main", Mock(side_effect=error))
        assert str(run(["node"])) in permanent.split()
    monkeypatch.setattr(group, "main", Mock(side_effect=PlumtreeError("the network")))
    assert str(run(["node"])) not in permanent.split()


@pytest.mark.slow
def test_systemd_analyze_accepts_the_service(tmp_path):
    """The check is omitted on hosts without systemd, where the service is of no use anyway."""
    program = tmp_path / "plumtree-quic"
    program.write_text("#!/bin/sh\n")
    program.chmod(0o755)
    text = (DEPLOY / "systemd" / "plumtree-quic.service").read_text()
    copied = tmp_path / "plumtree-quic.service"
    copied.write_text(text.replace("/opt/plumtree-quic/bin/plumtree-quic", str(program)))
    assert str(program) in copied.read_text()
    if analyze := shutil.which("systemd-analyze"):
        result = subprocess.run(
            [analyze, "verify", copied], capture_output=True, text=True, check=False
        )
        assert (result.returncode, result.stderr) == (0, "")
