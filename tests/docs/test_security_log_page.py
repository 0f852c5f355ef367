"""docs/security-log.md lists exactly the events, fields and limits in the source."""

import ast

import attrs
import pytest

from plumtree_quic.security import audit, audit_file, audit_limits
from tests.rigs.security_log import COMMON, FIELDS, PAGE, names, rows
from tests.rigs.source import PACKAGE, scan

# These build some of an event's fields without naming its kind.
FIELD_BUILDERS = {
    "_certificate_fields",
    "_explain",
    "describe_policy",
    "explain_rejection",
    "record_failed_handshake",
}


def field_names(node):
    """Yield the keys that the code puts in dicts or passes as fields, except for `logging`."""
    match node:
        case ast.keyword(arg="extra"):
            return
        case ast.Dict(keys=keys):
            yield from (key.value for key in keys if isinstance(key, ast.Constant))
        case ast.Subscript(value=ast.Name(), slice=ast.Constant(value=str(name)), ctx=ast.Store()):
            yield name
        case ast.Call(func=ast.Attribute(attr="_emit_security_event"), keywords=keywords):
            yield from (each.arg for each in keywords if each.arg)
    for child in ast.iter_child_nodes(node):
        yield from field_names(child)


def test_every_event_is_documented():
    assert FIELDS.keys() == audit.KINDS.keys()


@pytest.mark.slow
def test_documented_fields_are_those_in_the_source():
    in_source = set(attrs.fields_dict(audit._Outage))
    for folder in ("net", "driver", "node", "queues", "maps", "pubsub", "rpc", "runtime"):
        for path in (PACKAGE / folder).rglob("*.py"):
            for function in ast.walk(ast.parse(path.read_text())):
                if not isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
                    continue
                constants = {n.value for n in ast.walk(function) if isinstance(n, ast.Constant)}
                fields = set(field_names(function))
                if kinds := constants & FIELDS.keys():
                    assert fields <= set().union(*map(FIELDS.get, kinds)), (path, function.name)
                if kinds or function.name in FIELD_BUILDERS:
                    in_source |= fields
    defined = {name for row in rows("Event fields") for name in names(row[0])}
    assert defined == set().union(*FIELDS.values()) == in_source
    assert not defined & COMMON


def test_quoted_reasons_exist():
    reasons = {row[0].strip(" `") for row in rows("Reasons for rejecting a peer")}
    assert reasons
    assert reasons <= set(scan().strings)


def test_limits_match_the_source():
    for text in (
        "| Authenticated | {1:,} | {0} |".format(*audit_limits.AUTHENTICATED_BUDGET),
        "| Unauthenticated | {1:,} | {0} |".format(*audit_limits.UNAUTHENTICATED_BUDGET),
        f"gets {audit_limits.RECORDS_PER_MINUTE} records per minute",
        f"first {audit_limits.DISTINCT_PER_MINUTE} distinct",
        f"At {audit_file.MAX_FILE_BYTES >> 20} MiB",
        f"truncated to {audit.MAX_TEXT_CHARACTERS} characters",
        f"may have {audit.MAX_EXPLANATION_CHARACTERS:,}",
        f"signatures {audit.MAX_EVIDENCE_CHARACTERS:,}",
    ):
        assert text in PAGE
