"""No example program starts a node when `multiprocessing` imports it."""

import ast
import re

import pytest

from tests.rigs.pages import PAGES, ROOT

STARTS = re.compile(r"\b(node|asyncio|uvicorn|from_env\(\))\.run\(|\bwith (Blocking)?Node\b")


def programs(path):
    text = path.read_text()
    if path.suffix == ".py":
        return [text]
    # The others are fragments, which import nothing or use top-level `await`.
    blocks = re.findall(r"```python\n(.*?)```", text, re.DOTALL)
    return [block for block in blocks if re.match(r"# \S+\.py\n", block) or ".run(" in block]


def unguarded_starts(source):
    return [
        code
        for statement in ast.parse(source).body
        if not isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef)
        if not (code := ast.unparse(statement)).startswith("if __name__ == '__main__':")
        if STARTS.search(code)
    ]


def test_check_finds_an_unguarded_start():
    assert unguarded_starts("try:\n    node.run()\nfinally:\n    pass")
    assert not unguarded_starts("if __name__ == '__main__':\n    node.run()")


@pytest.mark.parametrize(
    "path",
    [*PAGES, *sorted(ROOT.glob("deploy/**/*.py")), *sorted(ROOT.glob("scripts/demo_app/*.py"))],
    ids=lambda path: str(path.relative_to(ROOT)),
)
def test_program_starts_its_node_under_a_guard(path):
    assert [code for source in programs(path) for code in unguarded_starts(source)] == []
