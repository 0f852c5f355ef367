"""RPC: requests, handlers and failover. Start at routing.py to call, handlers.py to serve.

A handler runs at most once per call. `request_any` prefers the members that reply fastest, and
fails over to another one only if the handler never ran, so rolling restarts cause no errors. Under
overload, a handler sheds the queued requests that can no longer finish in time, and their callers
learn that they never ran. Files without a directory are in this package.

Invariant                                                    File              Enforced by
-----------------------------------------------------------  ----------------  -----------------
A handler runs at most once per call
  A request fails over only if the handler never ran         routing.py        request_any
  A timeout does not fail over, because it may have run      requests.py       call
  Nor does a request whose link closes before the reply      pending.py        fail_peer
  A large request that was sent only in part can fail over   requests.py       _check_fully_sent
  A queued request moves only if it has not started          scheduler.py      on_recall
Requests go to a member that can serve them
  Only live members that have the handler are chosen         routing.py        _members_with
  Of two random members, the faster one gets the request     load_balancer.py  _better_of_two
  A queued request moves to a member with a free slot        rerouting.py      _watch
  Retries at full queues share one backoff                   retry_gate.py     wait
An overloaded handler still answers in time
  It runs at most `concurrency` calls at once                handler_state.py  has_slot_for
  A full queue sheds a request, or rejects the new one       handlers.py       _make_room
  Callers take turns in the queue                            caller_queue.py   end_turn
  Requests with ample time start before those at risk        scheduler.py      _by_priority
  A request is too late if no recent call was quick enough   shedding.py       is_too_late
  A request that stays too late is shed (`QueueTimeout`)     scheduler.py      _reconsider
  Any other queued request is shed just before its deadline  scheduler.py      _schedule_shed
  A shed request fails over only to a fast enough member     load_balancer.py  faster_than
  An async handler is canceled when its caller gives up      handlers.py       _abandon
A graceful shutdown lets callers fail over
  A draining node hides its handlers, and rejects new calls  handlers.py       withdraw
  It tells its peers to stop calling (GOAWAY)                goaway.py         announce
  It waits for the calls and replies in transit              goaway.py         has_in_flight
  It rejects the requests that are still queued              handlers.py       reject_waiting
Each side enforces its own policy
  A request is sent only to a member that may serve it       authorization.py  check_may_serve
  A handler runs only for a member that may call it          authorization.py  reject_reason
  Built-in handlers check their callers themselves           builtins.py       on_call

shedding.py states the exact rules of load shedding, and scheduler.py applies them. requests.py
turns each outcome into an error, whose class decides on failover: `LinkError`, `MessageTooLarge`
and `NotAllowed` mean that the handler never ran. `Node.request` calls one member, and never fails
over.

The other files:

- service.py builds the components, and dispatches incoming frames to them.
- transport.py dials members, waits until a link is writable, and transfers large payloads.
- direct.py has the messages and requests that go to the `Delegate` instead of a named handler.
- request_stats.py measures outgoing requests, for the metrics.

handler_state.py holds the handlers and their requests.
builtins.py serves the requests that queues/ and maps/ send to their peers.
"""
