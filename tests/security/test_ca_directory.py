"""The development CA's files survive concurrent use, failures and kills, and keep their owners."""

import contextlib
import errno
import itertools
import os
import shutil
import stat
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from plumtree_quic import CredentialsError
from plumtree_quic.security import ca_directory
from plumtree_quic.security.certs import DevCa
from tests.rigs.marks import matrix

WRITE_CALLS = (
    "open", "mkdir", "chmod", "fchown", "fsync", "link", "symlink", "replace", "unlink", "rmdir",
)  # fmt: skip
OPERATIONS = {
    "create": DevCa.open_or_create,
    "issue": lambda directory: DevCa.open(directory).issue("c"),
    "force": lambda directory: DevCa.open(directory).issue("a", force=True),
    "renew": lambda directory: DevCa.open(directory).renew("a", "b"),
    "revoke": lambda directory: DevCa.open(directory).revoke("a"),
}


class Killed(BaseException):
    """Raised by one call and all later ones, so that no cleanup takes effect."""


@pytest.fixture
def ca(tmp_path):
    ca = DevCa.create(tmp_path / "base" / "ca")
    ca.issue("a")
    ca.issue("b")
    ca.revoke()
    return ca


LIMITED_CALLS = {
    "os.symlink": errno.EROFS,
    "os.link": errno.ENOTSUP,
    "os.chmod": errno.EPERM,
    "os.utime": errno.EPERM,
    "os.fchown": errno.ENOSYS,
    "fcntl.flock": errno.ENOLCK,
    "plumtree_quic.system.sync_directory": errno.EINVAL,
}


def disable(monkeypatch, *calls):
    """Imitate a file system that lacks `calls`."""
    for call in calls:

        def fail(*_, code=LIMITED_CALLS[call], **__):
            raise OSError(code, os.strerror(code))

        monkeypatch.setattr(call, fail)


def contents(directory):
    return {path.name: path.read_bytes() for path in directory.glob("[!.]*") if path.is_file()}


def assert_pairs_match(files):
    for stem in {name[:-4] for name in files if name != "ca.index"}:
        key = load_pem_private_key(files[f"{stem}.key"], None)
        assert x509.load_pem_x509_certificate(files[f"{stem}.crt"]).public_key() == key.public_key()


def move_behind_link(path):
    target = path.parent.parent / f"deployed-{path.name}"
    path.rename(target)
    path.symlink_to(f"../{target.name}")
    return target


def run_with_fault(operation, directory, fault, step):
    """Inject `fault` into system call number `step`. Return (it was reached, the run succeeded)."""
    calls = itertools.count()

    def wrap(real):
        def call(*arguments, **options):
            index = next(calls)
            if fault == "kill" and index >= step:
                raise Killed
            if fault == "error" and index == step:
                raise OSError(errno.EIO, "Input/output error")
            result = real(*arguments, **options)
            if index == step:
                raise KeyboardInterrupt
            return result

        return call

    succeeded = False
    with pytest.MonkeyPatch.context() as patch:
        for name in WRITE_CALLS:
            patch.setattr(os, name, wrap(getattr(os, name)))
        with contextlib.suppress(Killed, KeyboardInterrupt, CredentialsError):
            OPERATIONS[operation](directory)
            succeeded = True
    return next(calls) > step, succeeded


@pytest.mark.slow
@matrix(
    operation=OPERATIONS,
    fault=["error", "interrupt", "kill"],
    ci=[
        ("create", "error"),
        ("create", "kill"),
        ("issue", "error"),
        ("force", "error"),
        ("renew", "error"),
        ("renew", "interrupt"),
        ("renew", "kill"),
        ("revoke", "interrupt"),
    ],
)
def test_fault_at_any_step_changes_all_files_or_none(ca, tmp_path, monkeypatch, operation, fault):
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)  # for speed
    move_behind_link(ca.directory / "b.key")
    if operation == "create":
        shutil.rmtree(ca.directory)
    before = contents(ca.directory)
    expected = {"renew": 5, "revoke": 1}.get(operation, 3)
    for step in itertools.count():
        base = shutil.copytree(tmp_path / "base", tmp_path / str(step), symlinks=True)
        directory = base / "ca"
        was_reached, succeeded = run_with_fault(operation, directory, fault, step)
        after = contents(directory)
        assert_pairs_match(after)
        assert after.keys() >= before.keys()
        assert len(after.items() - before.items()) in ({expected} if succeeded else {0, expected})

        DevCa.open_or_create(directory)
        assert contents(directory).items() >= after.items()
        assert list(base.rglob(".*")) == []
        links = {path.name for path in base.rglob("*") if path.is_symlink()}
        assert links == {"b.key"} & before.keys()
        if not was_reached:
            break
    assert succeeded
    assert step > 10


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["error", "interrupt"])
@pytest.mark.parametrize("operation", ["issue", "renew"])
def test_fault_without_links_rolls_back(ca, tmp_path, monkeypatch, operation, fault):
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)  # for speed
    disable(monkeypatch, "os.symlink", "os.link")
    before = contents(ca.directory)
    expected = {"issue": 3, "renew": 5}[operation]
    for step in itertools.count():
        directory = shutil.copytree(ca.directory, tmp_path / str(step))
        was_reached, succeeded = run_with_fault(operation, directory, fault, step)
        after = contents(directory)
        assert_pairs_match(after)
        assert after.keys() >= before.keys()
        assert len(after.items() - before.items()) in ({expected} if succeeded else {0, expected})
        DevCa.open(directory).renew("a", "b")
        assert list(directory.glob(".*")) == []
        if not was_reached:
            break
    assert succeeded


def test_stale_lock_without_flock_is_named(ca, monkeypatch):
    monkeypatch.setattr(ca_directory, "LOCK_TIMEOUT_S", 0)
    disable(monkeypatch, "fcntl.flock")
    (ca.directory / ".plumtree-lock").mkdir()
    with pytest.raises(CredentialsError, match=r"remove .*\.plumtree-lock"):
        ca.revoke("a")


@pytest.mark.slow
@pytest.mark.parametrize("missing", ["none", *LIMITED_CALLS, "all"])
def test_concurrent_commands_share_one_ca_and_lose_no_revocation(tmp_path, monkeypatch, missing):
    disable(monkeypatch, *(call for call in LIMITED_CALLS if missing in (call, "all")))

    def work(name):
        ca = DevCa.open_or_create(tmp_path / "ca")
        ca.issue(name)
        ca.issue("shared", force=True)
        ca.renew("shared")
        ca.revoke(name)
        ca.renew_crl()

    with ThreadPoolExecutor(6) as pool:
        list(pool.map(work, "abcdef"))
    files = contents(tmp_path / "ca")
    assert_pairs_match(files)
    assert len(x509.load_pem_x509_crl(files["ca.crl"])) == 6
    crl = DevCa.open(tmp_path / "ca").revoke("shared")
    assert len(x509.load_pem_x509_crl(crl.read_bytes())) == 6 + 12
    assert list(tmp_path.rglob(".*")) == []


def test_every_operation_waits_for_the_lock(ca, tmp_path, monkeypatch):
    monkeypatch.setattr(ca_directory, "LOCK_TIMEOUT_S", 0)
    mirror = tmp_path / "mirror"
    mirror.mkdir()
    for path in ca.directory.iterdir():
        (mirror / path.name).symlink_to(path)
    calls = [
        (DevCa.create, ca.directory),
        (DevCa.open, ca.directory),
        (DevCa.open(mirror).revoke, "a"),
        *((method, "a") for method in (ca.issue, ca.issued, ca.renew, ca.revoke)),
    ]
    with ca_directory.locked(ca.directory), ThreadPoolExecutor(1) as pool:
        for call in calls:
            assert "still locked" in str(pool.submit(*call).exception())


def test_object_of_a_replaced_ca_writes_nothing(ca):
    shutil.rmtree(ca.directory)
    DevCa.create(ca.directory)
    for call in (lambda: ca.issue("c"), lambda: ca.renew("a"), ca.revoke, ca.renew_crl):
        with pytest.raises(CredentialsError, match="replaced by another CA"):
            call()
    assert contents(ca.directory).keys() == {"ca.crt", "ca.index", "ca.key"}


@pytest.mark.parametrize("is_linked", [False, True])
@pytest.mark.parametrize(
    ("operation", "name"),
    [("force", "a.key"), ("renew", "a.key"), ("renew", "a.crt"), ("revoke", "ca.crl")],
)
def test_replaced_file_keeps_its_mode_owner_and_link(ca, operation, name, is_linked):
    path = ca.directory / name
    target = move_behind_link(path) if is_linked else path
    owner = (1234, 5678) if os.geteuid() == 0 else (os.geteuid(), os.getegid())
    os.chown(target, *owner)
    target.chmod(0o440)
    before = target.read_bytes()
    OPERATIONS[operation](ca.directory)
    status = target.lstat()
    assert (stat.S_IMODE(status.st_mode), status.st_uid, status.st_gid) == (0o440, *owner)
    assert path.read_bytes() == target.read_bytes() != before


def test_unprivileged_renewal_fails_only_if_a_reader_would_lose_access(ca, monkeypatch):
    def deny(*_):
        raise PermissionError(errno.EPERM, "Operation not permitted")

    def fstat_in_another_group(descriptor):
        return SimpleNamespace(st_uid=os.geteuid(), st_gid=os.fstat(descriptor).st_gid + 1)

    calls = {"fchown": deny, "link": deny, "fstat": fstat_in_another_group}
    monkeypatch.setattr(ca_directory, "os", SimpleNamespace(**vars(os) | calls))
    ca.renew("a")
    before = contents(ca.directory)
    (ca.directory / "a.key").chmod(0o640)
    with pytest.raises(CredentialsError, match="cannot keep the owner"):
        ca.renew("b", "a")
    assert contents(ca.directory) == before


@pytest.mark.parametrize("target", ["ca.key", "a.key", "c.crt", "c.key", "..", "missing/c.key"])
def test_link_to_another_key_or_to_no_file_is_itself_replaced(ca, target):
    ca.issue("c").key_path.unlink()
    (ca.directory / "c.key").symlink_to(target)
    before = contents(ca.directory)
    key_path = ca.issue("c", force=True).key_path
    after = contents(ca.directory)
    assert_pairs_match(after)
    assert {name for name, _ in after.items() - before.items()} == {"c.crt", "c.key", "ca.index"}
    assert key_path.lstat().st_mode == stat.S_IFREG | 0o600
