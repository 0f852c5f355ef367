"""The last release keeps the fields of a report that move retries."""

import subprocess
import sys

import pytest

from plumtree_quic.wire.groups import pack_report, read_report
from tests.wire.test_retry_fields import REPORT

REENCODE = """
import sys
from plumtree_quic.wire.groups import pack_report, read_report

sys.stdout.buffer.write(pack_report(read_report(sys.stdin.buffer.read())))
"""


@pytest.mark.slow
def test_released_decoder_keeps_those_fields(released, tmp_path):
    command = [sys.executable, "-c", REENCODE]
    data = subprocess.check_output(command, input=pack_report(REPORT), env=released, cwd=tmp_path)
    assert read_report(data) == REPORT
