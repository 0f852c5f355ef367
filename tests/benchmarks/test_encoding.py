"""A short run of benchmarks/encoding.py."""

import pytest

from benchmarks import encoding

pytestmark = pytest.mark.soak


def test_every_type_is_measured_with_the_same_payload(capsys, monkeypatch):
    monkeypatch.setattr(encoding, "best_us", lambda work, rounds: len(work()))
    encoding.main()
    rows = [line.split(" | ") for line in capsys.readouterr().out.splitlines()[2:]]
    assert len(rows) == 2 * len(encoding.KINDS)
    assert len({size for _, _, size, *_ in rows}) == 2
