"""Imports an application's module, and returns every `Queue` that this creates."""

import contextlib
import importlib
import pkgutil
import sys
from pathlib import Path
from types import LazyImportType
from typing import Any

from plumtree_quic.api.queues import Queue, recording_queues
from plumtree_quic.errors import ConfigError, quote

_INSTALL_DIRS = frozenset(("site-packages", "dist-packages"))


def load_queues(module: str) -> list[Queue[Any]]:
    """Return the queues in the order of their creation. Raises ConfigError if there are none."""
    if module.endswith(".py") or not all(map(str.isidentifier, module.split("."))):
        raise ConfigError(f"MODULE must be a name like shop or app.queues, not {quote(module)}")
    sys.path.insert(0, "")
    try:
        # The standard output is usually redirected to a settings or policy file.
        with contextlib.redirect_stdout(sys.stderr), recording_queues() as queues:
            _import_eagerly(module)
    except Exception as error:
        raise ConfigError(f"cannot import {quote(module)}: {type(error).__name__}: {error}")
    finally:
        sys.path.remove("")
    if not queues:
        raise ConfigError(f"importing {quote(module)} creates no Queue")
    # A module can build a variant for each environment, and name the one that applies.
    named = [each for each in vars(sys.modules[module]).values() if isinstance(each, Queue)]
    chosen = {(each.name, each.group) for each in named}
    return [each for each in queues if each in named or (each.name, each.group) not in chosen]


def _import_eagerly(module: str) -> None:
    """Import a module, and then resolve the lazy imports of the application's modules.

    Turning lazy imports off instead would break the import cycles that rely on them.
    """
    package = module.partition(".")[0]
    visited = set(sys.modules)
    unrelated = set(sys.lazy_modules)
    importlib.import_module(module)
    while names := [name for name in list(sys.modules) if name not in visited]:
        visited.update(names)
        for name in names:
            if _is_application(name, package):
                for value in list(vars(sys.modules[name]).values()):
                    if type(value) is LazyImportType:
                        value.resolve()
        # Resolving `lazy import app.mails` imports only `app`.
        for name in sorted(sys.lazy_modules - unrelated):
            if name not in sys.modules and _is_application(name, package):
                pkgutil.resolve_name(name)


def _is_application(name: str, package: str) -> bool:
    """Return whether a name is in `package`, or in any imported package that is not a library.

    Libraries are left alone, because they import their optional dependencies lazily.
    """
    top = name.partition(".")[0]
    if top in (package, "plumtree_quic", *sys.stdlib_module_names):
        return top == package
    spec = getattr(sys.modules.get(top), "__spec__", None)
    paths = [] if spec is None else [*(spec.submodule_search_locations or [spec.origin])]
    return any(path and _INSTALL_DIRS.isdisjoint(Path(path).parts) for path in paths)
