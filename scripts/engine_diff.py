#!/usr/bin/env python3
"""Show the source diff between the pinned aioquic or qh3 and a newer release.

The source archives come from pip's configured index. They are only unpacked: `pip download` would
run the build scripts of a release that nobody has reviewed yet.
"""

import argparse
import io
import json
import re
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path
from urllib.request import urlopen

PACKAGES = ("aioquic", "qh3")
PYPROJECT = Path(__file__).resolve().parents[1] / "pyproject.toml"
DOWNLOAD_TIMEOUT_S = 120


def pinned_version(package: str) -> str:
    """Return the version that pyproject.toml requires."""
    [version] = re.findall(rf'"{package}==([^"]+)"', PYPROJECT.read_text())
    return version


def query_index(package: str, option: str) -> str:
    """Return the output of `pip index versions`."""
    command = [sys.executable, "-m", "pip", "index", "versions", package, option]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(f"cannot list the releases of {package}:\n{done.stderr.strip()}")
    return done.stdout


def show_diff(package: str, old: str, new: str) -> None:
    """Unpack the source archives of two versions, and print their differences."""
    links = query_index(package, "-vv")  # only pip's log has the URLs
    with tempfile.TemporaryDirectory() as directory:
        names = [f"{package}-{version}" for version in (old, new)]
        for name in names:
            link = re.search(rf"Found link (\S+/{re.escape(name)}\.tar\.gz)", links)
            if link is None:
                sys.exit(f"the package index has no source archive {name}.tar.gz")
            with urlopen(link[1], timeout=DOWNLOAD_TIMEOUT_S) as response:
                content = io.BytesIO(response.read())
            with tarfile.open(fileobj=content) as archive:
                archive.extractall(directory, filter="data")
        command = ["git", "diff", "--no-index", "--stat", "--patch", *names]
        # 1 means that there are differences.
        if (status := subprocess.run(command, cwd=directory, check=False).returncode) > 1:
            sys.exit(status)


def main() -> None:
    """Run the command."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("package", nargs="?", choices=PACKAGES, help="default: both")
    parser.add_argument("version", nargs="?", help="default: the latest release")
    options = parser.parse_args()
    for package in [options.package] if options.package else PACKAGES:
        pinned = pinned_version(package)
        wanted = options.version or json.loads(query_index(package, "--json"))["latest"]
        if wanted == pinned:
            print(f"{package} {pinned} is already pinned", flush=True)
        else:
            show_diff(package, pinned, wanted)


if __name__ == "__main__":
    main()
