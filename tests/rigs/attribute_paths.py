"""Finds out how modules use `Driver`, from the types that mypy infers.

This is a program: it reads the arguments of `survey` from stdin and prints the result, both as
JSON. Do not run mypy in a test's own process. It retunes the garbage collector and leaves millions
of objects behind, so that every later full collection takes seconds.
"""

import functools
import gc
import json
import sys
from collections import defaultdict
from pathlib import Path

from mypy import build, nodes, types
from mypy.options import Options
from mypy.server.subexpr import get_subexpressions

ROOT = Path(__file__).parents[2]
DRIVER = "plumtree_quic.driver.driver.Driver"
DRIVER_CONTEXT = "plumtree_quic.driver.context.DriverContext"
# These would hide an access from the type checker.
REFLECTION = ("getattr", "setattr", "hasattr", "vars", "cast", "asdict")
UNTYPED = "<untyped>"
# Only the declarations of these packages matter, so mypy can skip their function bodies.
DEPENDENCIES = (
    "plumtree_quic aiohttp aioquic cryptography multidict opentelemetry prometheus_client yarl"
)
# These are large, and no value of their types can lead to the driver.
UNRELATED = "idna pydantic rich"


def analyze(packages, extra_modules):
    """Type-check `packages`, and `extra_modules` (source by name). Return mypy's result."""
    sources = [build.BuildSource(None, name, text) for name, text in extra_modules.items()]
    for package in packages:
        for path in sorted((ROOT / package.replace(".", "/")).rglob("*.py")):
            name = ".".join(path.relative_to(ROOT).with_suffix("").parts)
            sources.append(build.BuildSource(str(path), name.removesuffix(".__init__")))
    options = Options()
    options.mypy_path = [str(ROOT)]
    options.incremental = False  # mypy's cache has no expressions
    options.cache_dir = "/dev/null"
    options.preserve_asts = True
    options.export_types = True
    options.check_untyped_defs = True
    options.ignore_missing_imports = True
    per_module = options.per_module_options
    for package in DEPENDENCIES.split():
        per_module[f"{package}.*"] = {"ignore_errors": True, "preserve_asts": False}
    for package in UNRELATED.split():
        per_module[f"{package}.*"] = {"follow_imports": "skip"}
    for package in packages:
        per_module[f"{package}.*"] = {"ignore_errors": False, "preserve_asts": True}
    return build.build(sources, options)


def _classes_in(kind):
    """Yield the project's classes that a value of this type is, contains or returns."""
    kind = types.get_proper_type(kind)
    parts = []
    if isinstance(kind, types.Instance):
        if kind.type.fullname.startswith("plumtree_quic."):
            yield kind.type
        parts = kind.args
    elif isinstance(kind, types.UnionType | types.TupleType | types.Overloaded):
        parts = kind.items
    elif isinstance(kind, types.CallableType):
        parts = [kind.ret_type]
    for part in parts:
        yield from _classes_in(part)


def _receiver_names(kind):
    """Return the names of the classes that a value of this type can be an instance of."""
    items = map(types.get_proper_type, types.flatten_nested_unions([kind] if kind else []))
    return [item.type.fullname for item in items if isinstance(item, types.Instance)]


def _is_any(kind):
    return isinstance(types.get_proper_type(kind), types.AnyType)


def _is_reflection(expression):
    is_call = isinstance(expression, nodes.CallExpr)
    return is_call and getattr(expression.callee, "name", "") in REFLECTION


@functools.cache
def _accesses_in(tree):
    """Return a module's attribute accesses and uses of reflection, each with its place."""
    return [
        (f"{tree.fullname}:{expression.line}", expression)
        for expression in get_subexpressions(tree)
        if isinstance(expression, nodes.MemberExpr) or _is_reflection(expression)
    ]


def _expressions(result, modules):
    return [each for module in modules for each in _accesses_in(result.files[module])]


def find_paths(result, modules):
    """Return the chains of attributes on a `Driver`, each with its places ("module:line")."""
    accesses = [
        (place, each)
        for place, each in _expressions(result, modules)
        if isinstance(each, nodes.MemberExpr)
    ]
    receivers = {id(each.expr) for _, each in accesses}
    places = defaultdict(list)
    for place, outermost in accesses:
        access = None if id(outermost) in receivers else outermost
        path = ()
        while isinstance(access, nodes.MemberExpr):
            path = (access.name, *path)
            access = access.expr
            if DRIVER in _receiver_names(result.types.get(access)):
                places[path].append(place)
                break
    return places


def find_operations(result, modules, data_classes):
    """Like `find_paths`, but follow the driver's components wherever they are passed.

    An access counts if its receiver is a `Driver`, or has a type that an access already counted can
    yield. A path ends at one of `data_classes`, or in UNTYPED where types can no longer follow it.
    """
    driver = result.files[DRIVER.rpartition(".")[0]].names["Driver"].node
    expressions = _expressions(result, modules)
    path_of = {DRIVER: (), DRIVER_CONTEXT: ()}

    def add_classes(kind, path):
        for info in _classes_in(kind):
            known = path_of.get(info.fullname)
            if info.name not in data_classes and (known is None or len(path) < len(known)):
                path_of[info.fullname] = path

    # A module can also be handed a component without naming the driver.
    components = set()
    for name, symbol in driver.names.items():
        for info in _classes_in(symbol.type) if isinstance(symbol.node, nodes.Var) else ():
            if info.fullname.split(".")[1] in ("driver", "net", "proto"):
                add_classes(types.Instance(info, []), (name,))
                components.add(name)

    def paths_of(expression):
        names = _receiver_names(result.types.get(expression))
        return [path_of[name] for name in names if name in path_of]

    while True:
        before = dict(path_of)
        places = defaultdict(set)
        for place, expression in expressions:
            if isinstance(expression, nodes.MemberExpr):
                kind = result.types.get(expression)
                for parent in paths_of(expression.expr):
                    path = (*parent, expression.name)
                    places[(*path, UNTYPED) if _is_any(kind) else path].add(place)
                    add_classes(kind, path)
                if _is_any(result.types.get(expression.expr)) and expression.name in components:
                    places[expression.name, UNTYPED].add(place)
            elif _is_reflection(expression):
                for argument in expression.args:
                    for parent in paths_of(argument):
                        places[*parent, UNTYPED].add(place)
        if path_of == before:
            break
    # `driver.a.b` is one path, not two.
    prefixes = {path[:length] for path in places for length in range(1, len(path))}
    return {path: sorted(found) for path, found in places.items() if path not in prefixes}


def survey(packages, extra_modules, data_classes):
    """Return the type errors, and the uses in `packages`: alone, and with each extra module."""
    result = analyze(packages, extra_modules)
    own_modules = [name for name in result.files if name.startswith(tuple(packages))]

    def uses(*extra):
        modules = [*own_modules, *extra]
        return {
            "paths": list(find_paths(result, modules).items()),
            "operations": list(find_operations(result, modules, data_classes).items()),
        }

    return {
        "errors": [error for error in result.errors if ": error:" in error],
        "alone": uses(),
        "with": {name: uses(name) for name in extra_modules},
    }


if __name__ == "__main__":
    print(json.dumps(survey(**json.load(sys.stdin))))
    # Collecting mypy's objects at exit would take seconds.
    gc.freeze()
