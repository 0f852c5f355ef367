"""What programs, scripts and dashboards were promised, they still have."""

import subprocess
import sys

from tests.compat.conftest import HERE

ACCEPTED = HERE / "accepted.txt"


def broken(was, now, accepted=()):
    """The promises of `was` that `now` breaks."""
    offered = {line for line in was if not is_need(line)} - now
    known = {line.split()[0] for line in was}
    needed = {line for line in now - was if is_need(line) and line.split()[0] in known}
    found = [f"gone: {line}" for line in offered] + [f"new: {line}" for line in needed]
    return sorted(each for each in found if each.split()[1] not in accepted)


def is_need(line):
    return line.split()[1] == "needs"


def accepted():
    lines = [each.split(maxsplit=1) for each in ACCEPTED.read_text().splitlines()]
    return {each[0]: each[1:] for each in lines if each and each[0] != "#"}


def test_the_public_surface_of_a_release_is_intact(release, current, tmp_path):
    done = subprocess.run(
        [sys.executable, HERE / "surface.py"],
        env=current,
        cwd=tmp_path,
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    was = set((HERE / f"offered-{release}.txt").read_text().splitlines())
    assert broken(was, set(done.stdout.splitlines()), accepted()) == []


def test_every_accepted_difference_has_a_reason():
    assert [name for name, reason in accepted().items() if not reason] == []


def test_an_argument_that_is_renamed_or_asked_for_is_a_break():
    was = {"api/f offers to take topic by name", "api/f needs payload"}
    renamed = {"api/f offers to take subject by name", "api/f needs payload"}
    assert broken(was, renamed) == ["gone: api/f offers to take topic by name"]
    assert broken(was, was | {"api/f needs size"}) == ["new: api/f needs size"]
    assert broken(was, was | {"api/f offers to take size by name", "api/g needs size"}) == []
    assert broken(was, renamed, {"api/f": ["it was never read"]}) == []
