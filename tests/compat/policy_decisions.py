"""Prints the errors, warnings, audiences and decisions of random policies, one JSON line each.

python policy_decisions.py SEED COUNT
"""

import itertools
import json
import random
import sys

from plumtree_quic import ConfigError, NodeId, Policy
from plumtree_quic.security.policy_file import parse_policy

LITERALS = ["a", "b", "ab", "A"]
SEGMENTS = [*LITERALS, *LITERALS, "*", "*", "**", "**", "a*", "*b", "*a*", "a**", "a.b", "a-.*"]
# A deny rule with one of these is an error.
MISTYPED = ("a**", "a-.*")
ACTIONS = ["join", "relay", "publish", "read", "call", "serve"]


def path(rng, segments, separator):
    return separator.join(rng.choices(segments, k=rng.choice([1, 1, 2, 2, 3])))


def patterns(rng, kind, separator, prefix=""):
    segments = [each for each in SEGMENTS if kind == "allow" or each not in MISTYPED]
    return [prefix + path(rng, segments, separator) for _ in range(rng.randint(1, 2))]


def random_rule(rng, kind):
    may = rng.sample(ACTIONS, rng.randint(1, 2))
    lines = [f"[[{kind}]]", f"identities = {patterns(rng, kind, '/', '/')}", f"may = {may}"]
    # An allow rule must limit all of its actions or none.
    is_limited = "relay" not in may and rng.random() < 0.7
    for key, actions in (("topics", {"publish", "read"}), ("handlers", {"call", "serve"})):
        if actions.intersection(may) and (is_limited if kind == "allow" else rng.random() < 0.7):
            lines.append(f"{key} = {patterns(rng, kind, '.') if rng.random() < 0.95 else []}")
    return "\n".join(lines)


def random_policy(rng):
    private = [["**"], ["**"], ["*", "*.*", "a*.**", "b.**"], ["a*", "b", "*.**"]]
    lines = [f"private_{key} = {rng.choice(private)}" for key in ("topics", "handlers")]
    allow = [random_rule(rng, "allow") for _ in range(rng.randint(1, 40))]
    lines += rng.choices(allow, k=len(allow))  # with duplicates
    lines += [random_rule(rng, "deny") for _ in range(rng.randint(0, 8))]
    return "\n".join(lines)


def describe(rng):
    try:
        policy = Policy(**parse_policy(random_policy(rng), "policy.toml", "test"))
    except ConfigError as error:
        return {"error": str(error)}
    ids = [f"spiffe://test/{path(rng, LITERALS, '/')}{suffix}" for suffix in ("", "", "", "#one")]
    names = ["", *(path(rng, [*LITERALS, "*"], ".") for _ in range(4))]
    pairs = list(itertools.product(map(NodeId.parse, ids), names))
    return {
        "digest": policy.digest.hex(),
        "warnings": policy.warnings,
        "audiences": [(each.allow, each.deny) for each in map(policy.audience, names)],
        "reasons": [policy.explain(who, each, name) for who, name in pairs for each in ACTIONS],
        "decisions": [
            [
                policy.may_join(who),
                policy.may_relay(who),
                policy.may_publish(who, [name]),
                policy.may_read(who, name),
                policy.may_call(who, name),
                policy.may_serve(who, name),
            ]
            for who, name in pairs
        ],
    }


if __name__ == "__main__":
    seed, count = map(int, sys.argv[1:])
    generator = random.Random(seed)
    for _ in range(count):
        print(json.dumps(describe(generator)))
