"""Prints the classes that mypy infers for the expressions of some packages, as JSON.

Usage: python -m tests.rigs.used_types EXTRA_SOURCE PACKAGE...

The result maps each "module:line" to class names. EXTRA_SOURCE is checked as the module "extra".
This runs as a program, because mypy changes the interpreter's settings and keeps much memory.
"""

import gc
import json
import os
import sys
from collections import defaultdict

from mypy import build
from mypy.find_sources import create_source_list
from mypy.modulefinder import BuildSource
from mypy.options import Options
from mypy.server.subexpr import get_subexpressions
from mypy.types import CallableType, Instance, TupleType, UnionType, get_proper_type


def classes_in(annotation, depth=4):
    """Yield the classes in a type, such as both of `list[A] | None`. Aliases can be recursive."""
    match get_proper_type(annotation):
        case Instance() as instance:
            yield instance.type.fullname
            parts = instance.args
        case UnionType() | TupleType() as compound:
            parts = compound.items
        case CallableType() as function:
            parts = [function.ret_type]
        case _:
            parts = []
    for part in parts if depth else ():
        yield from classes_in(part, depth - 1)


def main(extra_source, *packages):
    gc.disable()
    options = Options()
    options.export_types = True
    options.preserve_asts = True
    options.incremental = False
    options.cache_dir = os.devnull
    # Other libraries take long to analyze, and cannot pass on a type of this one.
    options.follow_imports = "skip"
    options.per_module_options["plumtree_quic.*"] = {"follow_imports": "silent"}
    sources = create_source_list(list(packages), options)
    sources.append(BuildSource("extra.py", "extra", extra_source))
    result = build.build(sources, options)
    used = defaultdict(set)
    for source in sources:
        for expression in get_subexpressions(result.files[source.module]):
            place = f"{source.module}:{expression.line}"
            used[place].update(classes_in(result.types.get(expression)))
    print(json.dumps({place: sorted(names) for place, names in used.items()}), flush=True)
    os._exit(0)  # freeing the syntax trees takes seconds


if __name__ == "__main__":
    main(*sys.argv[1:])
