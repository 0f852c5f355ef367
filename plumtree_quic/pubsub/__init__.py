"""Pub/sub: broadcasts and subscriptions. Start at broadcaster.py to send, delivery.py to receive.

Every accepted broadcast is delivered once to each live node, and publishers wait for slow nodes and
subscribers. A subscriber that handles 16 kB/s misses no message in a burst. With `ack="manual"`,
delivery is at least once, even after a crash. resume/ covers graceful restarts. Files without a
directory are in this package.

Invariant                                             File                         Enforced by
----------------------------------------------------  ---------------------------  ---------------
An accepted broadcast is delivered once
  The certificate, policy and size are checked first  broadcaster.py               _check_sendable
  With a store on disk, the call awaits the commit    broadcaster.py               _send
  A broadcast is buffered until the node has joined   join_buffer.py               add
  Duplicates are dropped before delivery              proto/broadcast/plumtree.py  _is_new
  With a store on disk, delivery awaits the commit    driver/persistence.py        _put
  A large message is delivered only when complete     chunks.py                    put
Each publisher's order is kept (see the list below)
  FIFO: a message waits for the earlier ones          fifo.py                      put
  FIFO: a wait that times out yields a `Gap`          fifo.py                      _step
  FIFO: a message that is too late is dropped         fifo.py                      _drop_late
  Default order: new messages wait in a catch-up      reordering.py                _must_hold
  Default order: a wait without progress ends         reordering.py                _update_limit
A slow subscriber slows its publishers
  Other nodes get their confirmations later           backpressure.py              _admits
  This node's broadcasts wait for it, if `own=True`   backpressure.py              wait_for_room
  Nobody waits for a subscriber that is hung          backlog.py                   is_paced
  A buffer that still overflows obeys `when_full`     api/buffer.py                add
A durable subscription delivers at least once
  It resumes at its first unacknowledged message      delivery.py                  _start_catch_up
  It skips the later ones that were acknowledged      catchup.py                   _with_acks
  It fails if an unread message was evicted           catchup.py                   _skip_to
Losses are reported
  A node that has lost messages calls `on_gap`        subscribers.py               on_losses
  So does one that was away for too long              absence.py                   on_event
Private messages stay private
  A node decrypts only the topics that it may read    encryption.py                _visible
  A dead letter or replay needs a private topic       provenance.py                _check

If a message is late or incomplete, where delivery is held back depends on the subscription:

- With `order="fifo"`, and in a queue group, fifo.py holds back whatever follows a missing message.
  ordering.py tells it whether that message can still arrive, and runs the timer that releases.
- With the default order, messages are held back only while the node catches up, after a start or a
  partition. reordering.py decides for how long, and reorder_buffer.py holds them. It reports no
  `Gap`, and still delivers a late message. With `order="unordered"`, even this is off.
- With any order, a large message waits for its chunks (reassembly.py, or catchup.py when it is read
  from the store). A private one waits for its key (`defer` in delivery.py, or keyless.py when it is
  read from the store).

The other files:

- subscription.py has the iterators that the application reads. registry.py finds them by topic, and
  runs.py lets FIFO subscriptions skip other topics cheaply.
- subscriber.py is one callback of `Node.subscriber`, and subscribers.py runs all of them. Retries
  and dead letters are in api/retries.py.
- receipt.py has the `Receipt` of a broadcast, which waits for confirmations.
- validation.py asks `Delegate.validate` about a bundle that has just arrived.
- startup_log.py replays the first deliveries to iterators and clients that resume a little later.
- unacked.py tracks how close the store is to evicting unacknowledged messages.
"""
