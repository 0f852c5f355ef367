"""Repository hygiene: docstrings, the documented tree, readable calls, no local paths or keys."""

import ast
import functools
import re
import shutil
import subprocess
import tokenize
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
PACKAGE = ROOT / "plumtree_quic"
# Home directories, temporary directories and drive letters, which exist on one machine only.
LOCAL_PATH = re.compile(r"(?<![\w.>-])(/(home|root|Users|work|tmp/venv)/\w|[A-Z]:\\\\)")
# Every match of LOCAL_PATH contains one of these, which are much faster to search for.
LOCAL_PATH_HINTS = (*(f"/{name}/" for name in ("home", "root", "Users", "work", "venv")), ":\\\\")
PRIVATE_KEY = re.compile(r"-----BEGIN [A-Z ]*PRIVATE KEY-----\s*[A-Za-z0-9+/=]{16}")
ABOVE_API = re.compile(
    r"plumtree_quic(\.| import .*\b)"
    r"(node|queues|maps|pubsub|rpc|runtime|client|driver|Node|\w*Client)\b"
)
MAX_POSITIONAL_ARGUMENTS = 7
# These take any number of values, which have no names.
VARIADIC_FUNCTIONS = {"_add_row", "max", "min", "pack"}
SOURCE_DIRECTORIES = (
    ".ci", ".site", "benchmarks", "deploy", "docs", "plumtree_quic", "scripts", "tests",
)  # fmt: skip


@pytest.fixture(scope="module")
def repository_files():
    """Tracked and unignored files or, without git, the files of the source directories."""
    if shutil.which("git"):
        result = subprocess.run(
            ["git", "ls-files", "--cached", "--others", "--exclude-standard", "-z"],
            cwd=ROOT, capture_output=True, check=False,
        )  # fmt: skip
        names = [name.decode() for name in result.stdout.split(b"\0") if name]
        if result.returncode == 0 and names:
            return [ROOT / name for name in names if (ROOT / name).is_file()]
    paths = [*ROOT.glob("*.md"), *ROOT.glob("*.toml")]
    paths += [path for directory in SOURCE_DIRECTORIES for path in (ROOT / directory).rglob("*")]
    return [path for path in paths if path.is_file() and "__pycache__" not in path.parts]


def summary_line(path):
    """Return the first line of the docstring that a module starts with, or ""."""
    with path.open() as file:
        first = next(tokenize.generate_tokens(file.readline)).string
    return ast.literal_eval(first).partition("\n")[0] if first.startswith('"""') else ""


def root_modules():
    return {path.name for path in PACKAGE.glob("*.py") if not path.name.startswith("__")}


def test_every_module_starts_with_a_summary_line():
    modules = sorted(PACKAGE.rglob("*.py"))
    assert modules
    assert [str(path) for path in modules if len(summary_line(path)) <= 20] == []


def test_architecture_page_lists_every_package_and_only_existing_files():
    page = (ROOT / "docs" / "internals" / "architecture.md").read_text()
    # Also matches paths in the diagram, which have no backticks.
    named = set(re.findall(r"(?<![\w./])([a-z0-9_/]+(?:/|\.py))(?![\w/*])", page))
    packages = {f"{path.parent.relative_to(PACKAGE)}/" for path in PACKAGE.rglob("*/__init__.py")}
    assert sorted((packages | root_modules()) - {"./"} - named) == []
    missing = [name for name in named if not (PACKAGE / name).exists()]
    assert sorted(name for name in missing if not (ROOT / name).exists()) == []


def is_stub(function):
    """Whether the body has only a docstring, `...` or `pass`, as in a protocol."""
    return all(
        isinstance(each, ast.Pass) or isinstance(getattr(each, "value", None), ast.Constant)
        for each in function.body
    )


@functools.cache
def package_source():
    return {path: path.read_text() for path in PACKAGE.rglob("*.py")}


def module_nodes(path):
    return list(ast.walk(ast.parse(package_source()[path])))


def is_implemented(function, path):
    return any(
        isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        and node.name == function
        and not is_stub(node)
        for node in module_nodes(path)
    )


def is_used(function, path):
    """Whether code refers to the function: in its own module if it is private, else anywhere."""
    others = [] if function.startswith("_") else package_source()
    return any(
        function in (getattr(node, "attr", None), getattr(node, "id", None))
        for user in (path, *others)
        if function in package_source()[user]
        for node in module_nodes(user)
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", ["maps", "pubsub", "queues", "queues/job_store", "resume", "rpc", "runtime"]
)
def test_map_of_a_package_names_the_function_that_enforces_each_invariant(name):
    text = (PACKAGE / name / "__init__.py").read_text()
    table = text.partition(" Enforced by\n")[2].partition("\n\n")[0]
    rows = [re.split(" {2,}", line.strip()) for line in table.splitlines() if line.startswith(" ")]
    assert rows
    for _, file, function in rows:
        if name == "queues/job_store":
            file = file.replace("protocol/", "queues/protocol/job_store/")
            file = file.replace("publisher/", "queues/publisher/")
        if name == "resume":
            file = file.replace("join/", "proto/broadcast/join/")
        path = PACKAGE / name / file if (PACKAGE / name / file).exists() else PACKAGE / file
        assert is_implemented(function, path), (file, function)
        assert is_used(function, path), (file, function)


@pytest.mark.slow
def test_files_that_the_source_refers_to_exist(repository_files):
    """A reference may omit any of a file's directories."""
    directories = {}
    for path in repository_files:
        directories.setdefault(path.name, []).append(set(path.relative_to(ROOT).parts))
    missing = [
        f"{path.relative_to(ROOT)}: {name}"
        for path in PACKAGE.rglob("*.py")
        for name in re.findall(r"(?<![\w/.])[\w/]+\.py\b", path.read_text())
        if not any(set(Path(name).parts) <= each for each in directories.get(Path(name).name, ()))
    ]
    assert missing == []


def test_api_package_does_not_import_its_users_even_for_annotations():
    """The import contracts ignore imports under TYPE_CHECKING."""
    found = [
        f"{path.relative_to(ROOT)}:{node.lineno}"
        for path in (PACKAGE / "api").rglob("*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Import | ast.ImportFrom) and ABOVE_API.search(ast.unparse(node))
    ]
    assert sorted(found) == []


@pytest.mark.slow
def test_long_argument_lists_use_keywords():
    found = [
        f"{path.relative_to(ROOT)}:{node.lineno}"
        for path in [*PACKAGE.rglob("*.py"), *(ROOT / "scripts").rglob("*.py")]
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Call)
        and len(node.args) > MAX_POSITIONAL_ARGUMENTS
        and ast.unparse(node.func).rpartition(".")[2] not in VARIADIC_FUNCTIONS
    ]
    assert sorted(found) == []


def test_no_file_contains_a_machine_specific_path(repository_files):
    found = []
    for path in repository_files:
        try:
            text = path.read_text()
        except UnicodeDecodeError:
            continue
        if any(hint in text for hint in LOCAL_PATH_HINTS):
            found += [f"{path.relative_to(ROOT)}: {hit[0]}" for hit in LOCAL_PATH.finditer(text)]
    assert found == []


def test_repository_contains_no_private_key(repository_files):
    found = [
        str(path.relative_to(ROOT))
        for path in repository_files
        if path.suffix == ".key" or PRIVATE_KEY.search(path.read_text(errors="replace"))
    ]
    assert found == []


def test_package_is_typed_and_runnable_as_a_module():
    assert (PACKAGE / "py.typed").is_file()
    assert (PACKAGE / "__main__.py").is_file()
