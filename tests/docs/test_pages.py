"""Every command and every code block of README and docs/ does what the page says."""

import re

import pytest

from tests.rigs.pages import ROOT, Block, Reader, blocks, is_like

PAGES = [ROOT / "README.md", *sorted((ROOT / "docs").glob("*.md")), ROOT / "deploy" / "README.md"]
# Code by indentation, which no language belongs to, so that nothing could run it.
INDENTED = re.compile(r"(?<=\n\n)(?:    |\t)\S.*")


def name(page):
    return str(page.relative_to(ROOT))


@pytest.mark.parametrize("page", PAGES, ids=name)
def test_every_block_of_a_page_does_what_the_page_says(page, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with Reader(tmp_path) as reader:
        for block in blocks(page):
            try:
                reader.read(block)
            except Exception as error:
                error.add_note(f"{page.name}, line {block.line}:\n{block.text}")
                raise


@pytest.mark.parametrize("page", PAGES, ids=name)
def test_no_code_of_a_page_is_without_a_language(page):
    text = re.sub(r"^```.*?^```$", "", page.read_text(), flags=re.DOTALL | re.MULTILINE)
    assert INDENTED.findall(text) == [], "use a ``` block"


# --- the reader itself --------------------------------------------------------------------------


@pytest.fixture
def reader(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with Reader(tmp_path) as made:
        yield made


@pytest.mark.parametrize(
    ("language", "text", "mark"),
    [
        ("console", "$ echo one\ntwo\n", ""),
        ("console", "$ false\n", ""),
        ("console", "$ true\n", "fails"),
        ("console", "no command\n", ""),
        ("bash", "false\ntrue\n", ""),
        ("bash", "if\n", "needs kubernetes"),
        ("python", "assert False\n", ""),
        ("python", "if\n", "example: it is half a program"),
        ("toml", "[plumtree]\nlan = true\n", ""),
        ("toml", "[other]\nkey = 1\n", ""),
        ("yaml", "a: b: c\n", "needs kubernetes"),
        ("env", "PLUMTREE_LINGR=1\n", ""),
        ("json", "{\n", ""),
        ("text", "", "backgruond a"),
        ("", "plumtree-quic node\n", ""),
    ],
)
def test_a_block_that_does_not_do_what_it_says_fails(reader, language, text, mark):
    with pytest.raises(Exception):  # noqa: B017, PT011  (each language has an error of its own)
        reader.read(Block(language, text, mark, 1))


def test_what_python_printed_is_compared_and_names_stay(reader):
    reader.read(Block("python", "import asyncio\nx = await asyncio.sleep(0, 'all')\n", "", 1))
    reader.read(Block("python", "print(x, 'well')\n", "", 1))
    reader.read(Block("text", "all ...\n", "prints", 1))
    with pytest.raises(AssertionError):
        reader.read(Block("text", "all\n", "prints", 1))


def test_a_command_in_the_background_that_ends_too_soon_is_told_with_what_it_said(reader):
    with pytest.raises(AssertionError, match="ended with:\nbye"):
        reader.read(Block("console", "$ echo bye\nhello\n", "background a", 1))


def test_an_ellipsis_stands_for_anything_and_nothing_else_does():
    assert is_like("a ... is here\n", "a  spiffe://dev/node/b is here")
    assert not is_like("a is here\n", "a is there\n")
