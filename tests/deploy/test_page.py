"""deploy/README.md has valid code blocks, and refers only to existing files and commands."""

import re
import subprocess
from pathlib import Path

import yaml

from plumtree_quic.cli.main import COMMANDS

ROOT = Path(__file__).parents[2]
TEXT = (ROOT / "deploy" / "README.md").read_text()
BLOCKS = re.findall(r"(<!-- [^\n]+ -->\n)?```(\w*)\n(.*?)```", TEXT, re.DOTALL)


def test_code_blocks_are_valid_and_say_why_no_test_runs_them():
    assert len(BLOCKS) == TEXT.count("```") / 2
    for comment, language, text in BLOCKS:
        if language == "bash":
            assert comment
            subprocess.run(["bash", "-n", "-c", text], check=True)
        elif language == "yaml":
            assert yaml.safe_load(text)
        else:
            assert language == "text"


def test_referenced_files_and_commands_exist():
    files = set(re.findall(r"(?<!\w)deploy/[\w./-]*\w", TEXT))
    # These paths may be relative to deploy/ or deploy/kubernetes/.
    relative = set(re.findall(r"`([a-z][\w-]*/[\w/.-]+)`", TEXT))
    assert len(files) > 5
    assert len(relative) > 5
    bases = ("", "deploy", "deploy/kubernetes")
    for each in files | relative:
        assert any((ROOT / base / each).exists() for base in bases), each
    assert set(re.findall(r"(?<!-g )plumtree-quic ([a-z][a-z-]+)", TEXT)) <= set(COMMANDS)


def test_volume_is_not_deleted_until_the_keeper_is_off_a_dead_machine():
    """test_procedures.py runs these commands."""
    (script,) = [text for _, _, text in BLOCKS if "persistentvolumeclaim" in text]
    assert script.index("set -e") < script.index('wait "node/') < script.index("kubectl delete")
    assert "node.kubernetes.io/out-of-service=nodeshutdown:NoExecute" in TEXT
