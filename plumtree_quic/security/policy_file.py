"""Parses a policy file, and finds the entries that are probably mistakes.

policy.py describes the format.
"""

import difflib
import re
from collections.abc import Sequence
from typing import Any

from plumtree_quic.config.arguments import TOPIC_BYTES_MAX, check_text_type
from plumtree_quic.config.normalize import tidy
from plumtree_quic.config.pattern_lint import lint_pattern
from plumtree_quic.config.textfiles import parse_toml
from plumtree_quic.errors import ConfigError, quote, quote_name
from plumtree_quic.ids import NodeId, check_text
from plumtree_quic.security.cert_fields import parse_digest, parse_issuer, parse_serial
from plumtree_quic.security.rules import ALL_ACTIONS, RPC_ACTIONS, Rule, compile_patterns

POLICY_BYTES_MAX = 1 << 20
RULES_MAX = 256
"""The most allow rules, and the most deny rules."""
PATTERNS_MAX = 1_024
"""The most patterns in one list."""
DENIED_MAX = 10_000
"""The most entries in one list of `deny_certificates`."""
ENTRY_LENGTH_MAX = 4_096

_HANDLER_PATTERN = re.compile(r"[A-Za-z0-9._*-]*")


def parse_policy(text: str, name: str, trust_domain: str | None) -> dict[str, Any]:
    """Return the arguments of `Policy`. Errors call the file `name`.

    trust_domain: that of the cluster, if it is known.

    Raises:
        ConfigError: the text is not TOML, or has an unknown key or an invalid value.
    """
    if len(check_text_type("text", text)) > POLICY_BYTES_MAX:
        raise ConfigError(f"{name} is larger than {POLICY_BYTES_MAX >> 20} MiB")
    given = parse_toml(text, name)
    if not given:
        raise ConfigError(f"{name} has no rules, so it lets nobody join; is it the right file?")
    if {"node", "plumtree"} & given.keys():
        raise ConfigError(f"{name} is a configuration file; name it with --config")
    _check_keys(given, ("allow", "deny", "deny_certificates", "private_handlers"), name)
    denied, where = given.get("deny_certificates", {}), f"{name}: deny_certificates"
    if not isinstance(denied, dict):
        raise ConfigError(f"{where} is not a table; write [deny_certificates]")
    _check_keys(denied, ("sha256", "spki_sha256", "identities", "serials"), where)
    warnings: list[str] = []
    private = _patterns(given, "private_handlers", f"{name}: private_handlers", warnings) or ()
    allow, deny = (_rules(given, kind, name, warnings) for kind in ("allow", "deny"))
    _check_coverage(allow, private, name, warnings)
    return {
        "allow": allow,
        "deny": deny,
        "private_handlers": private,
        "denied_certificates": _digests(denied.get("sha256", []), f"{name}: sha256"),
        "denied_keys": _digests(denied.get("spki_sha256", []), f"{name}: spki_sha256"),
        "denied_identities": _identities(
            denied.get("identities", []), name, trust_domain, warnings
        ),
        "denied_serials": _serials(denied.get("serials", []), f"{where}.serials", warnings),
        "name": name,
        "warnings": tuple(warnings),
    }


def _check_keys(given: dict[str, Any], allowed: Sequence[str], where: str) -> None:
    for key in given:
        if key == "private_handlers" and key not in allowed:
            raise ConfigError(
                f"{where} has {key}; move it to the top of the file, above all tables"
            )
        if key not in allowed:
            near = difflib.get_close_matches(key, allowed, 1)
            hint = f"; did you mean {near[0]}?" if near else f"; allowed: {', '.join(allowed)}"
            raise ConfigError(f"{where} has no setting {quote_name(key)!r}{hint}")


def _texts(value: object, where: str, limit: int = PATTERNS_MAX) -> tuple[str, ...]:
    if not isinstance(value, list) or not all(isinstance(each, str) for each in value):
        raise ConfigError(f"{where} is not a list of strings")
    if len(value) > limit:
        raise ConfigError(f"{where} has {len(value):,} entries, and the limit is {limit:,}")
    if any(len(each) > ENTRY_LENGTH_MAX for each in value):
        raise ConfigError(
            f"{where} has an entry above the limit of {ENTRY_LENGTH_MAX:,} characters"
        )
    return tuple(tidy(each) for each in value)


def _rules(given: dict[str, Any], kind: str, name: str, warnings: list[str]) -> tuple[Rule, ...]:
    tables, where = given.get(kind, []), f"{name}: {kind}"
    if not isinstance(tables, list) or not all(isinstance(each, dict) for each in tables):
        raise ConfigError(f"{where} is not a list of rules; write [[{kind}]]")
    if len(tables) > RULES_MAX:
        raise ConfigError(f"{where} has {len(tables)} rules, and the limit is {RULES_MAX}")
    return tuple(
        _rule(each, f"{where}[{number}]", warnings, denies=kind == "deny")
        for number, each in enumerate(tables)
    )


def _rule(given: dict[str, Any], where: str, warnings: list[str], *, denies: bool) -> Rule:
    _check_keys(given, ("identities", "may", "topics", "handlers"), where)
    for key in ("identities", "may"):
        if not given.get(key):
            raise ConfigError(f"{where} has no {key}")
    identities = _texts(given["identities"], f"{where}.identities")
    for pattern in identities:
        if not pattern.startswith("/"):
            path = "/" + pattern.removeprefix("spiffe://").partition("/")[2]
            like = path if pattern.startswith("spiffe://") else "/node/*"
            raise ConfigError(
                f"{where}.identities: {quote(pattern)} is no path; it begins with '/', like "
                f"{like!r}"
            )
        if why := _why_vain(pattern):
            problem = f"{where}.identities: {quote(pattern)} can match no identity: {why}"
            if denies:
                raise ConfigError(problem)
            warnings.append(problem)
        elif re.search(r"[-_]\.\*", pattern):
            right = pattern.replace(".*", "*")
            warnings.append(
                f"{where}.identities: {quote(pattern)} needs a literal dot; write {right!r}"
            )
    may = frozenset(_texts(given["may"], f"{where}.may"))
    if unknown := may.difference(ALL_ACTIONS):
        raise ConfigError(f"{where}.may: {quote(min(unknown))} is none of {', '.join(ALL_ACTIONS)}")
    if "topics" in given and "publish" not in may:
        raise ConfigError(f"{where}.topics is of use beside 'publish' alone")
    if "handlers" in given and may.isdisjoint(RPC_ACTIONS):
        raise ConfigError(f"{where}.handlers applies only to 'call' and 'serve'; add one to may")
    return Rule(
        # A stray capital letter must not make a deny rule miss.
        tuple(each.lower() for each in identities) if denies else identities,
        may,
        _patterns(given, "topics", f"{where}.topics", warnings),
        ignores_case=denies,
        handlers=_patterns(given, "handlers", f"{where}.handlers", warnings),
    )


def _patterns(
    given: dict[str, Any], key: str, where: str, warnings: list[str]
) -> tuple[str, ...] | None:
    """Return the topic or handler patterns under `key`, or None if it is missing."""
    if key not in given:
        return None
    patterns = _texts(given[key], where)
    if not patterns:
        warnings.append(f'{where} is empty, so it matches nothing; write ["**"] to match all')
    for pattern in patterns:
        try:
            check_text(pattern.replace("*", ""), TOPIC_BYTES_MAX)
        except ConfigError as error:
            what = "topic" if key == "topics" else "handler"
            raise ConfigError(f"{where}: {quote(pattern)} can match no {what}: {error}")
        problem = lint_pattern(pattern)
        if not problem and key != "topics" and not _HANDLER_PATTERN.fullmatch(pattern):
            problem = "matches no handler; names have only letters, digits, '.', '_' and '-'"
        if problem:
            warnings.append(f"{where}: {quote(pattern)} {problem}")
    return patterns


def _check_coverage(
    allow: Sequence[Rule], private: Sequence[str], name: str, warnings: list[str]
) -> None:
    """Find rules that look as if they restricted a handler, although every member may use it."""
    is_private = compile_patterns(private).find
    for number, rule in enumerate(allow):
        for pattern in rule.handlers or ():
            # With * as an ordinary character, these are examples of what the pattern matches.
            examples = (pattern.replace("**", ".".join("*" * depth)) for depth in (1, 2, 8))
            if pattern.strip("*") and not all(map(is_private, examples)):
                warnings.append(
                    f"{name}: allow[{number}].handlers: {pattern!r} is not fully covered by "
                    "private_handlers, so every member may call and serve such names; add it there"
                )


def _why_vain(pattern: str) -> str:
    """Return why no identity can match this pattern; "" if one can."""
    if "#" in pattern:
        return "patterns match no single instance; deny_certificates.identities can name one"
    for segment in pattern[1:].split("/"):
        try:
            NodeId.parse(f"spiffe://domain/{segment.replace('*', 'x')}")
        except ConfigError:
            if not segment:
                return "it has a slash too many"
            if re.search(r"[,;\s]", segment):
                return "write each pattern in quotes of its own"
            return (
                f"{segment!r} has other characters than letters, digits, '.', '_' and '-'; the "
                "wildcards are * and **"
            )
        if segment.startswith(".*"):
            return f"* alone stands for any characters; write {pattern.replace('.*', '*')!r}"
    return ""


def _digests(value: object, where: str) -> frozenset[bytes]:
    out = []
    for number, text in enumerate(_texts(value, where, DENIED_MAX)):
        try:
            out.append(parse_digest(text))
        except ValueError:
            raise ConfigError(
                f"{where}[{number}] is not the SHA-256 of something, 64 hex digits; "
                "`plumtree-quic certs inspect FILE` prints that of a certificate and of its key"
            ) from None
    return frozenset(out)


def _serials(value: object, where: str, warnings: list[str]) -> frozenset[tuple[str, int]]:
    if not isinstance(value, list) or not all(isinstance(each, dict) for each in value):
        raise ConfigError(f"{where} is not a list of tables; write [[deny_certificates.serials]]")
    out: set[tuple[str, int]] = set()
    for number, given in enumerate(value):
        here = f"{where}[{number}]"
        _check_keys(given, ("issuer", "serials"), here)
        issuer = given.get("issuer")
        try:
            name = parse_issuer(issuer if isinstance(issuer, str) else "").rfc4514_string()
        except ValueError as error:
            raise ConfigError(
                f"{here}.issuer: {quote(issuer)} is not the name of a CA, like 'CN=prod CA': "
                f"{error}"
            ) from None
        serials = given.get("serials", [])
        if serials == []:
            warnings.append(f"{here} has no serials, so it denies nothing; list them in serials")
        if isinstance(serials, list) and any(type(each) is int for each in serials):
            raise ConfigError(
                f'{here}.serials: write each serial number in quotes, like "0x1f042b"'
            )
        for text in _texts(serials, f"{here}.serials", DENIED_MAX):
            try:
                meant = parse_serial(text)
            except ValueError:
                raise ConfigError(
                    f"{here}.serials: {quote(text)} is no serial number, in hex (1f:04:2b, "
                    "0x1f042b) or in decimal"
                ) from None
            if len(meant) > 1:
                one, other = (f"0x{each:x}" for each in meant)
                warnings.append(
                    f"{here}.serials: {text!r} may be hex or decimal, so both certificates are "
                    f"denied; write {one!r} or {other!r} to deny one of them"
                )
            out.update((name, each) for each in meant)
    return frozenset(out)


def _identities(
    value: object, name: str, trust_domain: str | None, warnings: list[str]
) -> frozenset[str]:
    texts = _texts(value, f"{name}: deny_certificates.identities", DENIED_MAX)
    try:
        found = [NodeId.parse(text.lower()) for text in texts]
    except ConfigError as error:
        raise ConfigError(f"{name}: deny_certificates.identities: {error}")
    warnings += [
        f"{name}: deny_certificates.identities: {each} can be no member here; the trust domain of "
        f"this cluster is {trust_domain}"
        for each in found
        if trust_domain not in (None, each.trust_domain)
    ]
    return frozenset(map(str, found))
