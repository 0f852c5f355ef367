"""Generated policies mean the same as in the last release."""

import json
import subprocess
import sys

import pytest

from tests.compat.conftest import HERE, since


@pytest.mark.slow
@since("0.6.0")
def test_decisions_and_warnings_are_unchanged(released, current):
    command = [sys.executable, HERE / "policy_decisions.py", "1", "150"]
    old, new = (
        subprocess.check_output(command, env=each, text=True) for each in (released, current)
    )
    for before, after in zip(old.splitlines(), new.splitlines(), strict=True):
        assert json.loads(after) == json.loads(before)
    outcomes = ['"allow[', '"deny[', "no rule allows it", "is not private", "does not restrict"]
    assert [each for each in outcomes if new.count(each) < 20] == []
