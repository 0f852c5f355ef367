"""A signal that arrives while the interpreter exits."""

import signal
import subprocess
import sys

import pytest

PROGRAM = """
import os
from plumtree_quic.cli.signals import exit_on_signals

class SignalOnExit:
    def __del__(self, kill=os.kill, pid=os.getpid()):
        kill(pid, {signum})

exit_on_signals(is_service={is_service})
last = SignalOnExit()
"""


@pytest.mark.parametrize(("is_service", "exit_code"), [(True, 0), (False, -signal.SIGTERM)])
def test_late_sigterm_does_not_change_the_exit_code_of_a_service(is_service, exit_code):
    program = PROGRAM.format(signum=int(signal.SIGTERM), is_service=is_service)
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == exit_code
