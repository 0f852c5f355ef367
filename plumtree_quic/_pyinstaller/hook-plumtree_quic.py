"""Lists what PyInstaller cannot find by reading import statements."""

from importlib.util import find_spec
from pathlib import Path

from plumtree_quic.net.engine import ENGINES

hiddenimports = list(ENGINES.values())
if find_spec("qh3") is not None:
    hiddenimports.append("qh3._hazmat")

datas = [(str(Path(__file__).parents[1] / "admin" / "page"), "plumtree_quic/admin/page")]
