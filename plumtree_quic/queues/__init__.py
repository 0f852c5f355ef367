"""Work queues: replicas run jobs, and job stores hold them until then. Start at service.py.

The promise: one replica of a group runs each job, and only a crash or a partition makes it run
again. A durable group's job is held until it is done, listed as failed or canceled, and otherwise
it is reported as lost. Once keepers have confirmed a job, it survives as long as one of their disks
does. There is no leader or quorum, so a single survivor can keep working.

A *replica* is a worker: a subscriber with `group=`. A *job store* holds the jobs of durable groups.
Every publisher has one for its own jobs. A *keeper* is a node that the replicas name in `keepers=`,
and whose job store holds the jobs of other publishers. A group is *declared* if `keep_for` or a
`Queue` has registered it with a job store, which then never evicts its jobs.

service.py     builds the parts below, and is the rest of the node's way to them
enqueuer.py    `Queue.enqueue`
discovery.py   finds groups in the member list
notices.py     spreads signed descriptions of groups, so that they are known while no replica runs
publisher/     waits until a job is accepted by a replica, or confirmed by keepers
job_store/     the outbox, the ledgers, failed jobs, and the keepers' copies
adoption/      takes over the job store of an instance that has stopped
replica/       connects a replica to the node's subscriptions, RPC and tasks
protocol/      the rules of replicas and job stores, without I/O

The path of a job is as follows. A plain group skips steps 2, 3, 10 and 11.

1. The publisher sends it as an ordinary broadcast (pubsub/broadcaster.py).
2. Each job store writes it to the outbox, and lists it as pending (job_store/indexer.py). A keeper
   first decides whether to admit it (job_store/intake.py).
3. For `kept_by`, each keeper confirms it once it is on disk (job_store/copies.py), and the
   publisher counts the confirmations (publisher/confirmations.py).
4. Every replica receives it as a parcel, which includes the signed bundle (replica/feed.py).
5. Every replica holds it until one of them has finished it (protocol/replica/backlog.py).
6. A hash of its key selects the owner (protocol/replica/assigner.py).
7. It waits for a free slot, and for earlier jobs with its key (protocol/replica/schedule.py).
8. The subscriber runs (replica/group.py). api/retries.py retries or dead-letters a failed call.
9. The owner reports the result, and the others remove the job (protocol/replica/replica.py).
10. Each job store asks one replica what is done, and offers the jobs that it lacks
    (protocol/job_store/offer_planner.py). protocol/replica/answers.py replies.
11. The ledger lists it as done or failed (protocol/job_store/ledger.py). If it is done, it leaves
    the outbox.

Invariant                                         File                             Enforced by
------------------------------------------------  -------------------------------  -----------------
A confirmation is true (job_store/__init__.py has the keepers' invariants in full)
  `enqueue` returns only after its confirmation   enqueuer.py                      enqueue
  A keeper confirms only what is on its disk      job_store/copies.py              _verdict
  Enough keepers held the job at the same time    publisher/confirmations.py       _outcome
One replica runs it (protocol/replica/replica.py has all rules, and the proofs)
  Replicas with one view choose one owner         protocol/replica/ownership.py    owner_of
  None starts a job before its view is confirmed  protocol/replica/replica.py      _is_confirmed
  Jobs with one key do not overlap                protocol/replica/schedule.py     _is_blocked
  Only the owner can lend a job                   protocol/replica/loans.py        _claim
  A retry moves to another replica, if it can     protocol/replica/retries.py      route
  One version of a durable group works at a time  protocol/replica/versions.py     has_turn
  A delayed job does not start before its time    protocol/replica/replica.py      _delay
It is not lost in silence
  It enters the outbox before the message store   job_store/indexer.py             _before_store
  It is pending until a replica reports a result  protocol/job_store/ledger.py     on_progress
  A full outbox rejects a declared group's jobs   job_store/outbox_limit.py        _check_room
  Otherwise, it blocks while the group works      job_store/outbox_wait.py         must_wait
  Survivors take over a failed replica's share    protocol/replica/replica.py      _take_over
  A leaving replica waits until others hold it    protocol/replica/handover.py     may_stop
  A stopping node reports what nobody else has    job_store/departure.py           report
  Adoption commits a copy before it deletes       adoption/adoption.py             _move
It is neither forged nor disclosed
  A forwarded or offered bundle is verified       replica/parcels.py               _verify
  Only a reader is sent a private job             replica/members.py               may_receive
  Only the group's identities can finish it       protocol/job_store/ledger.py     believes
"""
