"""Validates the arguments of `Node.keep_for` and of the calls for its jobs."""

import os
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path

from plumtree_quic.api.subscribe import parse_topics
from plumtree_quic.api.work import check_group_name, check_identities, check_shape
from plumtree_quic.config import StorageConfig
from plumtree_quic.config.arguments import invalid_argument
from plumtree_quic.errors import ConfigError
from plumtree_quic.ids import MessageId, member_key
from plumtree_quic.instance_dirs import STORE_FILE, instance_directories
from plumtree_quic.messages.groups import Process
from plumtree_quic.messages.job_stores import Declaration
from plumtree_quic.messages.signed import Range
from plumtree_quic.queues.job_store.saved_ledgers import SavedLedgers
from plumtree_quic.queues.protocol.job_store.declared import DeclaredGroup
from plumtree_quic.runtime.instance import AUTO
from plumtree_quic.store.contract import MessageStore
from plumtree_quic.store.outbox import OutboxContents


def parse_declaration(
    group: object, topics: object, replicas: object, publishers: object = None
) -> Declaration:
    """Return a declaration, or raise ConfigError."""
    name = check_group_name(group)
    if not topics and not isinstance(topics, str):
        raise invalid_argument("topics", topics, 'topics or patterns, such as "charges"')
    if replicas is None:
        raise invalid_argument("replicas", replicas, 'identity patterns, such as "/node/billing"')
    parsed = parse_topics(topics)
    assert parsed is not None
    identities = check_identities("replicas", replicas)
    others = tuple(sorted(set(check_identities("publishers", publishers))))
    check_shape(parsed, identities + others)
    patterns = (parsed,) if isinstance(parsed, str) else parsed
    return Declaration(name, tuple(sorted(patterns)), tuple(sorted(set(identities))), others)


def check_store(store: MessageStore | None, storage: StorageConfig, *, has_state_dir: bool) -> None:
    """Raise ConfigError unless a node with this store and these settings has an outbox."""
    if store is None and not (storage.enabled and has_state_dir):
        raise ConfigError(
            "keep_for requires a store on disk; set storage.enabled and state_dir, or pass a "
            "SqliteStore as store="
        )


def check_stored(outbox: OutboxContents, new: Mapping[str, Declaration]) -> list[Declaration]:
    """Return the stored declarations that `new` does not replace, or raise like `check_change`."""
    unchanged = []
    for stored in SavedLedgers(None, {}).read_declared(outbox.values):
        if stored.name not in new:
            unchanged.append(stored.declaration)
            continue
        rows = (
            ((member_key(row.origin), row.epoch), [(row.first, row.last)], row.is_own)
            for row in outbox.rows
        )
        check_change(stored, new[stored.name], rows)
    return unchanged


def check_change(
    stored: DeclaredGroup, new: Declaration, rows: Iterable[tuple[Process, Sequence[Range], bool]]
) -> None:
    """Raise ConfigError if a declaration may not replace the stored one.

    `rows` are the messages in the outbox, and whether they are this node's own.
    """
    if not stored.is_reset_by(new):
        return
    # Messages on other topics count as closed, and the keepers would tell each other so.
    if stored.pending or stored.failed:
        state = "it has pending or failed jobs"
    elif any(
        stored.may_lack_jobs(stream, ranges, is_own=is_own) for stream, ranges, is_own in rows
    ):
        state = "it may have jobs that arrived after its record was last saved"
    else:
        return
    raise ConfigError(
        f"group {new.name!r} is stored with the topics {', '.join(stored.declaration.topics)}, "
        f"which cannot change while {state}; run this node with the stored topics until those jobs "
        "are finished or discarded, or use a new group name for the new topics"
    )


def check_own_disk(instance: str | None, root: Path | None, own: Path | None = None) -> None:
    """Raise ConfigError unless a node may declare `publishers`. `own` is its part of `root`."""
    if instance == AUTO:
        raise ConfigError(
            'keep_for with publishers cannot be used with instance="auto"; give each keeper a '
            "stable instance name and its own state directory"
        )
    for directory in instance_directories(root)[1:] if root else ():
        if directory == own or os.path.lexists(directory / STORE_FILE):
            raise ConfigError(
                f"keep_for with publishers needs a state directory of its own, but {root} is "
                f"shared with the instance in {directory}; give each keeper its own directory "
                "and a free port"
            )


def check_ids(ids: object) -> tuple[MessageId | str, ...] | None:
    """Validate the type of a list of IDs. None means all."""
    if ids is None:
        return None
    if isinstance(ids, Collection) and not isinstance(ids, str | bytes):
        types = set(map(type, ids))  # far faster than checking each of 100,000 IDs
        if all(issubclass(each, MessageId | str) for each in types):
            return tuple(ids)
    raise invalid_argument("ids", ids, "a list of message IDs, or None for all")


def undeclared_error(name: str) -> ConfigError:
    """Return the error for a group that this node has not declared."""
    return ConfigError(
        f"this node has not declared a group named {name!r}; check the name; ask a keeper if the "
        "group has any, or else declare it with keep_for or PLUMTREE_KEEP_FOR"
    )


def unknown_group_error(name: str) -> ConfigError:
    """Return the error for a group that this node keeps no jobs for."""
    return ConfigError(
        f"this node knows no durable group named {name!r}; check the name, and ask the jobs' "
        "publisher or a keeper"
    )
