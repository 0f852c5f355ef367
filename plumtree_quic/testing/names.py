"""Chooses the names of a test cluster's initial nodes, so that its policy admits them."""

import os
import re
from string import ascii_lowercase

from plumtree_quic.config.arguments import check_absolute_path
from plumtree_quic.config.textfiles import read_text
from plumtree_quic.ids import NodeId
from plumtree_quic.security.policy import Policy
from plumtree_quic.security.policy_file import MAX_POLICY_BYTES, parse_policy

PolicyRef = Policy | str | os.PathLike[str] | None

TRUST_DOMAIN = "test"


def initial_names(count: int, policy: PolicyRef) -> list[str]:
    """Return "a", "b" and so on, unless `policy` admits none of them.

    In that case, use the identities that it does admit in turn, as in "/node/api#a". The instance
    name leaves "api" free for a node that the test creates later.
    """
    letters = list(ascii_lowercase[:count])
    if policy is None or not letters:
        return letters
    if not isinstance(policy, Policy):
        file = check_absolute_path("policy", policy)
        text = read_text(file, MAX_POLICY_BYTES, "policy")
        policy = Policy(**parse_policy(text, str(file), TRUST_DOMAIN))
    if any(_may_join(policy, f"/node/{letter}") for letter in letters):
        return letters
    patterns = [pattern for rule in policy.allow for pattern in rule.identities]
    examples = dict.fromkeys(re.sub(r"\*+", "test", pattern) for pattern in patterns)
    paths = [path for path in examples if _may_join(policy, path)]
    if not paths:
        return letters  # starting the first node reports why it may not join
    return [f"{paths[index % len(paths)]}#{letter}" for index, letter in enumerate(letters)]


def _may_join(policy: Policy, path: str) -> bool:
    return policy.may_join(NodeId(f"spiffe://{TRUST_DOMAIN}{path}"))
