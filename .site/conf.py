"""Sphinx configuration that builds the manual as a website. Run `scripts/site`."""

import re
import shutil
import tomllib
from pathlib import Path

from pygments.lexers import BashLexer

ROOT = Path(__file__).parents[1]

project = "plumtree-quic"
author = "the plumtree-quic developers"
release = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]

extensions = ["myst_parser"]
highlight_language = "text"
include_patterns = ["README.md", "CHANGELOG.md", "docs/**.md", "deploy/README.md"]
root_doc = "README"
# Pages link to headings by their GitHub anchors.
myst_heading_anchors = 4
myst_links_external_new_tab = False
nitpicky = True

html_theme = "furo"
html_title = f"plumtree-quic {release}"
html_copy_source = False
html_show_sphinx = False
templates_path = ["."]


def add_contents(app, docname, source):  # noqa: ARG001
    """Build the sidebar from the README's groups of pages."""
    if docname != root_doc:
        return
    contents = source[0].partition("\n## Documentation\n")[2]
    for group in contents.split("\n### ")[1:]:
        part, _, pages = group.partition("\n")
        names = "\n".join(re.findall(r"^- \[.+?\]\((.+?)\.md\)", pages, re.MULTILINE))
        source[0] += f"\n\n```{{toctree}}\n:hidden:\n:caption: {part}\n\n{names}\n```\n"


def add_index(app, error):
    """Copy the first page to index.html."""
    if error is None and app.builder.format == "html":
        shutil.copy(app.outdir / f"{root_doc}.html", app.outdir / "index.html")


def setup(app):
    """Called by Sphinx."""
    app.add_lexer("env", BashLexer)
    app.connect("source-read", add_contents)
    app.connect("build-finished", add_index)
