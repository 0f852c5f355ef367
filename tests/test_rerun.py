"""Reruns excuse an intermittent failure, report it, and excuse nothing else."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.soak

SCRIPT = Path(__file__).parents[1] / "scripts/rerun.py"
OPTIONS = ["-p", "xdist.plugin", "-n", "1", "--dist", "loadfile", "--rootdir=.", "."]
FAILS_AT_FIRST = """
import os, pathlib
def test_it():
    attempts = pathlib.Path(__file__).with_suffix(".attempts")
    with attempts.open("a") as file:
        file.write("x")
    if len(attempts.read_text()) <= {times}:
        {failure}
"""
SPOILS_THE_NEXT_TEST = """
left_behind = []
def test_first():
    left_behind.append(1)
def test_it():
    assert not left_behind
"""
CRASH = "os._exit(0)"


def fails(times, failure="assert False"):
    return FAILS_AT_FIRST.format(times=times, failure=failure)


def run(folder, modules, **environ):
    """Return whether the run passed, and the verdict for each module that had a failure."""
    for name, content in modules.items():
        (folder / f"test_{name}.py").write_text(content)
    result = subprocess.run(
        [sys.executable, SCRIPT, "report", *OPTIONS],
        cwd=folder,
        env={"PATH": os.environ["PATH"], "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", **environ},
        check=False,
    )
    verdicts = {}
    for line in (folder / "report").read_text().splitlines():
        verdict, test_id, *_ = line.split()
        verdicts[test_id.removeprefix("test_").partition(".")[0]] = verdict
    return result.returncode == 0, verdicts


def test_intermittent_failures_are_reported_and_only_their_files_run_again(tmp_path):
    modules = {"a": fails(0), "b": fails(1), "c": fails(2)}
    assert run(tmp_path, modules) == (True, {"b": "INTERMITTENT", "c": "INTERMITTENT"})
    assert (tmp_path / "test_a.attempts").read_text() == "x"


def test_failure_of_every_attempt_fails_the_run(tmp_path):
    modules = {"a": fails(3), "b": fails(1)}
    assert run(tmp_path, modules) == (False, {"a": "FAILED", "b": "INTERMITTENT"})


def test_failure_caused_by_an_earlier_test_of_the_file_fails_the_run(tmp_path):
    assert run(tmp_path, {"a": SPOILS_THE_NEXT_TEST}) == (False, {"a": "FAILED"})


def test_single_crash_is_intermittent(tmp_path):
    assert run(tmp_path, {"a": fails(1, CRASH)}) == (True, {"a": "INTERMITTENT"})


def test_crash_during_a_rerun_fails_the_run(tmp_path):
    module = fails(2, f"assert attempts.read_text() != 'x'; {CRASH}")
    assert run(tmp_path, {"a": module}) == (False, {"a": "FAILED"})


def test_run_that_crashes_ended_early_gets_no_rerun(tmp_path):
    # xdist gives up after five crashes, and never reaches the second test.
    module = fails(5, CRASH) + "def test_never_reached(): pass\n"
    assert run(tmp_path, {"a": module}) == (False, {})


def test_broken_module_fails_the_run(tmp_path):
    assert run(tmp_path, {"a": "import no_such_module", "b": fails(1)}) == (False, {})


def test_failures_in_many_files_get_no_rerun(tmp_path):
    modules = {str(number): fails(1) for number in range(11)}
    assert run(tmp_path, modules) == (False, dict.fromkeys(modules, "FAILED"))


def test_reruns_can_be_turned_off(tmp_path):
    assert run(tmp_path, {"a": fails(1)}, NO_RERUNS="1") == (False, {"a": "FAILED"})
