"""Imports every module that a call of a client would import on first use, except asyncio.

Clients load this when they are created, because a later import can fail. A process that has dropped
its privileges may be unable to read the files. And gunicorn applies gevent's patch while threads
run, which changes their idents, so that they cannot release an import lock.
"""

# ruff: noqa: F401
import tempfile

import plumtree_quic.api.members
import plumtree_quic.api.queue_jobs
import plumtree_quic.api.work
import plumtree_quic.client.maps
import plumtree_quic.client.protocol.jobs
import plumtree_quic.client.subscribers.threads
import plumtree_quic.client.subscriptions
import plumtree_quic.config.encoding_advice
import plumtree_quic.messages.groups
import plumtree_quic.messages.job_stores
import plumtree_quic.observe.health
