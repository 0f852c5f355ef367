"""Imports every module that a call of a blocking `Client` would import on first use.

A client that only publishes defers these imports to start quickly. Once it has threads, it cannot:
gunicorn applies gevent's patch while they run. That changes a thread's ident, so a thread that is
importing can no longer release its import lock ("cannot release un-acquired lock").
"""

# ruff: noqa: F401
import tempfile

import plumtree_quic.api.members
import plumtree_quic.api.work
import plumtree_quic.client.maps
import plumtree_quic.client.protocol.failed_jobs
import plumtree_quic.client.subscriptions
import plumtree_quic.config.encoding_advice
import plumtree_quic.messages.groups
import plumtree_quic.messages.keepers
import plumtree_quic.observe.health
