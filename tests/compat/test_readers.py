"""Programs that read subscriptions work as they did before reads yielded to the event loop."""

import subprocess
import sys

import pytest

from tests.compat.conftest import HERE

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("release", ["0.7.0"], indirect=True)
@pytest.mark.parametrize(
    "program", ["small_buffer", "reader_that_broadcasts", "threads_with_timeouts"]
)
def test_program_that_worked_on_the_release_still_works(program, released, current, tmp_path):
    command = [sys.executable, HERE / "reader_programs.py", program]
    for environ in (released, current):
        subprocess.run(command, env=environ, cwd=tmp_path, check=True)
