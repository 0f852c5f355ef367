"""Nodes with more handlers or groups than fit in the record field that every release reads."""

import msgpack

from tests.rigs import inside
from tests.rigs.workers import Worker

HANDLERS = [f"orders.get_item_{number:04}" for number in range(200)]
GROUPS = [f"billing-{number:04}" for number in range(50)]


async def reply_with_name(request):
    return request.handler.encode()


def add_handlers(node, names=HANDLERS):
    for name in names:
        node.handler(name, reply_with_name)
    return node


def add_groups(node, names=GROUPS, **options):
    """Add durable groups, each with a topic of its own name. Return their workers."""
    return [Worker(node, name, group=name, durable=True, **options) for name in names]


def name_fields(node):
    """Return the names in each field of the node's record, as they are on the wire."""
    fields = msgpack.unpackb(inside.core(node).record.signed_parts[0])
    return [text.split() for text in fields[12::2]]


def names_seen(observer, node):
    return {
        name for each in observer.members() if each.node_id == node.id for name in each.handlers
    }
