"""Generates the table of fields in docs/configuration.md from the config docstrings."""

import inspect
import re
from pathlib import Path

import attrs
import griffe

from plumtree_quic import PlumtreeConfig

ROOT = Path(__file__).parents[1]
PAGE = ROOT / "docs" / "configuration.md"
HEADER = "| Field | default | lan | wan | large_cluster | Description |\n"
PRESETS = (
    PlumtreeConfig(),
    PlumtreeConfig.lan(),
    PlumtreeConfig.wan(),
    PlumtreeConfig.large_cluster(),
)
# Docstrings end with their defaults, which the table shows in separate columns.
DEFAULT = re.compile(r" Default: .*")
# The columns cannot show what a default of None stands for, so that stays in the description.
NONE_MEANS = "None means"


def render() -> str:
    """Return the page with a regenerated table."""
    config = _parse_class(PlumtreeConfig)
    rows = []
    for field in attrs.fields(PlumtreeConfig):
        values = [getattr(preset, field.name) for preset in PRESETS]
        if attrs.has(type(values[0])):
            group = _parse_class(type(values[0]))
            for inner in attrs.fields(type(values[0])):
                name = f"{field.name}.{inner.name}"
                rows.append(_row(name, [getattr(v, inner.name) for v in values], group[inner.name]))
        else:
            rows.append(_row(field.name, values, config[field.name]))
    page = PAGE.read_text()
    start = page.index(HEADER)
    end = page.index("\n\n", start)
    return (
        page[:start]
        + HEADER
        + "| --- | --- | --- | --- | --- | --- |\n"
        + "\n".join(rows)
        + page[end:]
    )


def _parse_class(cls: type) -> griffe.Class:
    """Parse only the module that defines `cls`; griffe.load() would parse the whole package."""
    path = Path(inspect.getfile(cls))
    return griffe.visit(path.stem, path, path.read_text())[cls.__name__]


def _row(name: str, values: list[object], obj: griffe.Object) -> str:
    text = _text(obj)
    # Readers take "none" for "no limit", so only a limit may leave None unexplained.
    if None in values and NONE_MEANS not in text and not text.startswith("Maximum"):
        raise ValueError(f"the docstring of {name} does not say what None means")
    cells = ["see text" if each is None and NONE_MEANS in text else _value(each) for each in values]
    return f"| `{name}` | {' | '.join(cells)} | {text} |"


def _text(obj: griffe.Object) -> str:
    text = " ".join(obj.docstring.value.split()).replace(" (guide)", "").replace("|", "\\|")
    return DEFAULT.sub("", text.replace("Default: None, which means", NONE_MEANS))


def _value(value: object) -> str:
    if isinstance(value, bool) or value is None:
        return str(value).lower()
    if isinstance(value, str):
        return value or '""'
    if isinstance(value, tuple):
        return str(list(value))
    return f"{value:,}" if isinstance(value, int) else f"{value:g}"


if __name__ == "__main__":
    PAGE.write_text(render())
