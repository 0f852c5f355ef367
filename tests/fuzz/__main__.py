"""python -m tests.fuzz TARGET SECONDS [SEED]: fuzz one target with atheris (scripts/soak fuzz).

Inputs that add coverage are collected in a temporary directory, and the smallest are added to the
corpus afterwards. A crash is written to the current directory and fails the run.
"""

import hashlib
import subprocess
import sys
import tempfile
from pathlib import Path

import atheris

with atheris.instrument_imports(include=["plumtree_quic", "aioquic"]):
    from tests.fuzz.corpus import FOLDER, seed_inputs
    from tests.fuzz.targets import TARGETS

MAX_CORPUS_FILES = 60
MAX_FILE_BYTES = 1_024


def update_corpus(target: str, found: Path) -> None:
    """Keep only the smallest inputs in the corpus, because the test suite runs all of them."""
    corpus_dir = FOLDER / target
    corpus_dir.mkdir(parents=True, exist_ok=True)
    files = sorted((*corpus_dir.iterdir(), *found.iterdir()), key=lambda path: path.stat().st_size)
    contents = {path.read_bytes() for path in files[: 2 * MAX_CORPUS_FILES]}
    for old in corpus_dir.iterdir():
        old.unlink()
    for data in sorted(contents, key=lambda data: (len(data), data))[:MAX_CORPUS_FILES]:
        if len(data) <= MAX_FILE_BYTES:
            (corpus_dir / hashlib.sha1(data).hexdigest()[:12]).write_bytes(data)


def main(target: str, *rest: str) -> None:
    """Fuzz `target` in a subprocess, then update its corpus."""
    seconds, seed = rest[0], rest[1] if len(rest) > 1 else "1"
    with tempfile.TemporaryDirectory() as folder:
        found = Path(folder)
        for number, data in enumerate(seed_inputs(target)):
            (found / f"made{number}").write_bytes(data)
        options = [f"-max_total_time={seconds}", f"-seed={seed}", "-rss_limit_mb=2048",
                   "-max_len=8192", "-timeout=10", "-print_final_stats=1"]  # fmt: skip
        code = subprocess.run(
            [sys.executable, "-m", "tests.fuzz", target, "run", str(found), *options], check=False
        ).returncode
        if code == 0:
            update_corpus(target, found)
        sys.exit(code)


def run(target: str, *arguments: str) -> None:
    """Run the fuzzer in this process. Never returns."""
    corpus_dir = FOLDER / target
    corpus_dir.mkdir(parents=True, exist_ok=True)
    atheris.Setup([sys.argv[0], arguments[0], str(corpus_dir), *arguments[1:]], TARGETS[target])
    atheris.Fuzz()


if __name__ == "__main__":
    name, *others = sys.argv[1:]
    if others and others[0] == "run":
        run(name, *others[1:])
    else:
        main(name, *others)
