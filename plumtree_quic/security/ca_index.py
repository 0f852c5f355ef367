"""The development CA's record of what it has issued, so that replaced certificates can be revoked.

Each line of the file has a serial number, an expiry in Unix seconds and a name or path. The first
line is `complete KEY_HASH` if the CA with that key has recorded every certificate. Releases before
0.6.0 record none.
"""

import datetime
import re
from pathlib import Path

from cryptography import x509

from plumtree_quic.errors import CredentialsError
from plumtree_quic.security.pki.diagnostics import uris_of
from plumtree_quic.security.policy import spki_sha256_of

INDEX_FILE = "ca.index"
MAX_INDEX_BYTES = 256 << 20
_HEADER = re.compile(r"complete [0-9a-f]{64}")
# Other tools that sign with the CA's key can use any positive serial number, and any expiry.
_ENTRY = re.compile(r"([1-9a-f][0-9a-f]*) (-?[0-9]{1,12}) ([!-~]+)")


class CaIndex:
    """The contents of ca.index. A new instance is the index of a CA that has issued nothing."""

    def __init__(self, ca: x509.Certificate) -> None:
        self.is_complete = True
        self._header = f"complete {spki_sha256_of(ca).hex()}"
        # Maps each name to its serial numbers and their expiries.
        self._issued: dict[str, dict[int, int]] = {}

    @classmethod
    def read(cls, directory: Path, ca: x509.Certificate) -> "CaIndex":
        """Load the index, which is incomplete if the file is missing. Raises CredentialsError."""
        path = directory / INDEX_FILE
        try:
            content = b""
            if path.is_file():
                _check_size(path.stat().st_size, f"{path} is")
                content = path.read_bytes()
        except OSError as error:
            raise CredentialsError(f"cannot read {path}: {error.strerror}") from None
        lines = content.decode(errors="replace").splitlines()
        index = cls(ca)
        index.is_complete = lines[:1] == [index._header]
        for number, line in enumerate(lines, 1):
            if entry := _ENTRY.fullmatch(line):
                serial, expiry, name = entry.groups()
                index._issued.setdefault(name, {})[int(serial, 16)] = int(expiry)
            elif line and not _HEADER.fullmatch(line):
                raise CredentialsError(
                    f"{path} is damaged at line {number}; restore it, or remove it and lose the "
                    "record of replaced certificates"
                )
        return index

    def add(self, cert: x509.Certificate, *names: str) -> None:
        """Record a new certificate under `names`, and under the name or path in its identity."""
        paths = re.findall(r"spiffe://[^/ ]+(/[!-~]+)", " ".join(uris_of(cert)))
        expiry = int(cert.not_valid_after_utc.timestamp())
        for name in (*names, *map(short_name, paths)):
            self._issued.setdefault(name, {})[cert.serial_number] = expiry

    def add_existing(self, cert: x509.Certificate, *names: str) -> None:
        """Like `add`. If the certificate was unrecorded, others may be too."""
        if not any(cert.serial_number in serials for serials in self._issued.values()):
            self.is_complete = False
        self.add(cert, *names)

    def unexpired(self, name: str, when: datetime.datetime) -> list[int]:
        """Return the serials of the certificates of a name or path that last until `when`."""
        issued: dict[int, int] = {}
        for recorded, serials in self._issued.items():
            # `issue_pem` records the path that it was given, which can end in an instance name.
            if recorded in (name, short_name(name)) or recorded.startswith(f"{name}#"):
                issued |= serials
        return [serial for serial, expiry in issued.items() if expiry >= when.timestamp()]

    def files(self) -> dict[str, bytes]:
        """Return the file's name and content, for `write_files`. Raises CredentialsError."""
        lines = [f"{self._header}\n"] if self.is_complete else []
        for name, issued in self._issued.items():
            lines += (f"{serial:x} {expiry} {name}\n" for serial, expiry in issued.items())
        content = "".join(lines).encode()
        _check_size(len(content), f"{INDEX_FILE} would be")
        return {INDEX_FILE: content}


def short_name(path: str) -> str:
    """Return NAME for the path /node/NAME, and any other path unchanged."""
    return path.removeprefix("/node/") or path


def _check_size(size: int, subject: str) -> None:
    if size > MAX_INDEX_BYTES:
        raise CredentialsError(
            f"{subject} larger than {MAX_INDEX_BYTES >> 20} MiB; delete the lines of expired "
            "certificates (the second field is the expiry, in Unix seconds)"
        )
