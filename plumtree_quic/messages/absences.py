"""What a member has missed while it was stopped, and what its subscribers had left unread."""

import hashlib
from typing import NamedTuple

from plumtree_quic import structs
from plumtree_quic.ids import MemberKey

NAME_BYTES = 8
# Together, these limits keep an Absence within one frame.
MAX_POSITIONS = 512
MAX_BACKLOGS = 256
MAX_BACKLOG_STREAMS = 768
"""The limit across all backlogs of an Absence."""
MAX_ABSENCE_GROUPS = 256


def digest_of(name: str) -> bytes:
    """Return the fixed-size form of a name."""
    return hashlib.blake2b(name.encode(errors="surrogatepass"), digest_size=NAME_BYTES).digest()


class Unread(NamedTuple):
    """The messages `first` to `last` of a stream. If `last` is `first` - 1, there are none yet."""

    stream: tuple[MemberKey, int]
    first: int
    last: int


class SubscriberName(NamedTuple):
    """Identifies a subscriber across a restart, by digests of its topics and of its function."""

    topics: bytes
    function: bytes


@structs.frozen
class Backlog:
    """The messages that a subscriber had not started when its node stopped.

    Attributes:
        is_shared: whether another subscriber had the same topics.
        message_count: how many messages to report as lost if the subscriber does not get them.
        unread: where the subscriber resumes. These ranges include the messages of other topics.
    """

    name: SubscriberName
    is_shared: bool
    message_count: int
    unread: tuple[Unread, ...]


@structs.frozen
class Absence:
    """Where the process `epoch` of `member` stopped, `age_ms` ago.

    A leaving node sends it to its neighbors. They pass it on to the nodes that join through them,
    and return it to the member's next process. If they get none, they estimate it.

    Attributes:
        is_exact: whether it comes from the member, rather than from such an estimate.
        positions: the messages that the member has missed. The next process gets only the streams
            that have any.
        groups: digests of the handlers of the member's groups that have had no other replica since.
        must_copy: asks the receiver to fetch and cache the backlogs, which predate its join.
    """

    member: MemberKey
    epoch: int
    age_ms: int
    is_exact: bool
    positions: tuple[Unread, ...]
    backlogs: tuple[Backlog, ...] = ()
    groups: tuple[bytes, ...] = ()
    must_copy: bool = False


class SavedBacklog(NamedTuple):
    """A backlog within the store offsets `start` to `end` - 1. All later messages are unread."""

    backlog: Backlog
    start: int
    end: int


@structs.frozen
class SavedBacklogs:
    """What a store keeps beside the bookmark.

    Attributes:
        bookmark: the bookmark that was saved with it, which is the lowest of all these offsets.
        offset: where the subscribers without a backlog resume.
    """

    bookmark: int
    offset: int
    backlogs: tuple[SavedBacklog, ...]
