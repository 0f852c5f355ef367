"""The member table as the driver's owner sees it: read-only."""

from collections.abc import Iterator
from typing import Protocol

from plumtree_quic.ids import MemberKey
from plumtree_quic.messages.signed import MemberState, Record
from plumtree_quic.proto.membership.members import MemberInfo


class Members(Protocol):
    """The type of `Driver.members`. Do not keep that object: a new epoch replaces it."""

    def __iter__(self) -> Iterator[MemberInfo]:
        """Iterate over all members, including this node."""

    def get(self, key: MemberKey) -> MemberInfo | None:
        """Return the member with this key, or None."""

    def members(self) -> list[tuple[Record, MemberState]]:
        """Return the members and states that were reported to the application, sorted by ID."""
