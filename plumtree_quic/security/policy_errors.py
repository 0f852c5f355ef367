"""Rejects a policy whose mistake would allow what its author meant to forbid.

These checks apply whether the policy comes from a file or is built in code. Mistakes that only make
a policy stricter than intended are warnings: see policy_lint.py.
"""

from collections.abc import Collection, Iterator, Sequence

from plumtree_quic.config.patterns import Topic
from plumtree_quic.errors import ConfigError, quote
from plumtree_quic.security.policy_lint import (
    lint_identity,
    mistyped_names,
    unknown_actions,
    unlimited_actions,
)
from plumtree_quic.security.rules import Rule


def check_rules(name: str, *, allow: Sequence[Rule], deny: Sequence[Rule]) -> None:
    """Raise ConfigError for the first such mistake in the policy called `name`."""
    for kind, rules in (("allow", allow), ("deny", deny)):
        for number, rule in enumerate(rules):
            if error := next(_errors(rule, f"{name}: {kind}[{number}]", kind), ""):
                raise ConfigError(error)


def _errors(rule: Rule, label: str, kind: str) -> Iterator[str]:
    for key in ("identities", "may", "topics", "handlers"):
        if isinstance(value := getattr(rule, key), str):
            yield f"{label}.{key} is a string instead of a list; write [{value!r}]"
    if kind == "allow":
        yield from unlimited_actions(rule, label, kind)
        return
    yield from unknown_actions(rule, label)
    for pattern in rule.identities:
        if problem := _lint_denied_identity(pattern, ignores_case=rule.ignores_case):
            yield f"{label}.identities: {quote(pattern)} {problem}"
    for key in ("topics", "handlers"):
        for pattern in getattr(rule, key) or ():
            if not isinstance(pattern, Topic) and (problem := _lint_globstars(pattern, ".")):
                yield f"{label}.{key}: {quote(pattern)} {problem}"
    for error in mistyped_names(rule, label, "topics"):
        yield f"{error} (to deny a topic with exactly this name, list it in literal_topics)"
    yield from mistyped_names(rule, label, "handlers")


def _lint_denied_identity(pattern: str, *, ignores_case: bool) -> str:
    # A leading ** also matches the path's first slash.
    if problem := lint_identity(f"/{pattern}" if pattern.startswith("**") else pattern):
        return problem
    if ignores_case and pattern != pattern.lower():
        return f"can match no identity, because ignores_case is set; write {pattern.lower()!r}"
    return _lint_globstars(pattern, "/")


def _lint_globstars(pattern: str, separator: str) -> str:
    """Suggest both readings of a ** within a segment, because either alone may deny too little."""
    segments = pattern.split(separator)
    for index, segment in enumerate(segments):
        if "**" in segment and segment != "**":
            prefix, _, suffix = segment.partition("**")
            suffix = suffix.lstrip("*")
            spanning = filter(None, (prefix and f"{prefix}*", "**", suffix and f"*{suffix}"))
            within, across = (
                separator.join([*segments[:index], *middle, *segments[index + 1 :]])
                for middle in ([f"{prefix}*{suffix}"], spanning)
            )
            return (
                "matches too little, because ** spans segments only if it stands alone; "
                f"write {within!r}, and also {across!r} to match more segments"
            )
    return ""


def check_denied_identities(
    name: str, identities: Collection[str], trust_domain: str | None
) -> None:
    """Raise ConfigError for an entry of `deny_certificates.identities` that matches no member.

    `trust_domain` is the cluster's, if known.
    """
    label = f"{name}: deny_certificates.identities"
    domains = set()
    for identity in sorted(identities):
        domain, _, path = identity.removeprefix("spiffe://").partition("/")
        if not (identity.startswith("spiffe://") and path) or "*" in identity:
            raise ConfigError(
                f"{label}: {quote(identity)} is not an identity; write one in full, such as "
                "'spiffe://prod/node/a', or use a deny rule for a pattern"
            )
        if trust_domain not in (None, domain):
            raise ConfigError(
                f"{label}: {identity} cannot be a member, because the trust domain of this cluster "
                f"is {trust_domain}; write 'spiffe://{trust_domain}/{path}', or remove the entry"
            )
        domains.add(domain)
    if len(domains) > 1:
        first, second, *_ = sorted(domains)
        raise ConfigError(
            f"{label} has the trust domains {first} and {second}, but a cluster has only one; "
            "correct or remove the entries of the other"
        )
