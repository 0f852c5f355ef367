"""Holds the jobs of durable groups until they are done, on a publisher or a keeper.

Start at job_store.py. A job store consists of ledgers, which record what is owed, and an outbox,
which holds the bundles with their certificate chains and topic keys. Both survive a crash only if
the node has a store on disk. Without any store, the outbox is a private `MemoryStore`. Gossip,
repair and retention ignore it.

- Budget. outbox.py applies it, and outbox_pools.py orders the evictions. outbox_wait.py makes
  broadcasts wait for the groups that are working, and outbox_limit.py rejects the jobs of declared
  groups.
- Stopping. departure.py hands the jobs over, and reports those that nobody has taken.
- Canceling. jobs.py lists and reads jobs, and cancellation.py marks them as canceled in the group's
  record, which the other keepers merge. Replicas would still run their backlog, so each job store
  notifies one of them, and saves the cancellations that it has not sent yet.
- Retrying. failed_jobs.py publishes a failed job as a new broadcast, because offering the old
  bundle again would rerun the other jobs in it.
- Sleeping. A delayed job is stored like any other. delays.py learns its time only to count it
  separately and to poll less often.
- Adoption. adopted.py records which jobs another instance has taken over. They are never marked as
  done here, because a returning instance would then tell the replicas to skip them.

Three files serve only the keepers that declare a group with `publishers`. intake.py admits or
refuses another publisher's job. copies.py answers the calls to confirm, compare and fetch.
comparisons.py reads the other keepers' records, and fetches the missing jobs in a separate task, so
that offers never wait for the disk.

The promise of those keepers: once `Receipt.kept_by` returns, the job is run, listed as failed or
canceled, as long as one confirming disk survives. At each keeper, a job only moves forward:
unknown, pending, failed, closed (done, canceled or discarded). Keepers take the later state from
each other, so they need no leader. A job becomes pending only once it is complete, so that one
keeper's lack of a chunk or key cannot fail it on the others. In the table, protocol/ stands for
queues/protocol/job_store/, and publisher/ for queues/publisher/.

Invariant                                             File                        Enforced by
----------------------------------------------------  --------------------------  ------------------
A confirmation is true
  It counts only processes that ran at the same time  publisher/confirmations.py  _outcome
  A publisher stops if its job IDs were used before   publisher/confirmations.py  _check_ids
  A keeper answers only about the caller's own jobs   copies.py                   _confirm
  It confirms only pending, failed or closed jobs     copies.py                   _verdict
  Its stored record names the publisher's stream      copies.py                   _is_saved
  It may read and relay the job, and is in `keepers`  copies.py                   _refusal
  A job is pending only once it is committed          intake.py                   take
  That includes all of its chunks and keys            intake.py                   _check_complete
  A job that it has refused stays unknown             intake.py                   exempt
A confirmed job stays on disk
  A full outbox refuses new jobs                      intake.py                   _refusal
  Only the rows of undeclared work are evicted        outbox.py                   _evict
  A row stays while its job is pending or failed      indexer.py                  _demand
  A record is saved before its rows are deleted       job_store.py                _save
  After a crash, unrecorded rows become pending jobs  intake.py                   add_retained
  Topics change only while it holds no job            declarations.py             check_change
  A corrupt job is unknown again, not closed          protocol/declared.py        forget
It is closed only for a reason
  Only the declared replicas can finish it            protocol/directory.py       _declared_for
  Only keepers of one identity compare records        copies.py                   builtins
  Jobs on a newly added topic count as not received   protocol/declared.py        redeclared
  A keeper copies each job that it lacks              comparisons.py              refill
  An operator cancels only the jobs that they name    jobs.py                     select
  Replicas drop only canceled or finished jobs        protocol/untold.py          make_offer
  A retry is committed before its original is closed  failed_jobs.py              retry
  Others list the original until they have the retry  protocol/peers.py           close_retried
It is run or listed
  It is offered until a replica reports its result    offer_sender.py             run
  If a replica gives it up, it has failed             protocol/declared.py        finish
  If every replica refuses it, it has failed          failed_jobs.py              fail_refused
  If none would accept its signature, it has failed   failed_jobs.py              fail_undeliverable

The following avoid repeats and stalls. The promise does not depend on them:

- A keeper compares records before it offers jobs (`awaits_comparison` in offer_planner.py).
- It refuses gossip while the replicas do not name it (`on_gossip` in intake.py).
- A new replica holds old jobs until a keeper has said which are finished (queues/replica/held.py).
- A full replica leaves jobs on the keepers (`is_declared` in queues/replica/offers.py).
- Publishers stop waiting for a keeper that keeps failing to confirm their messages
  (`record_keepers` in proto/flow/receivers.py).
"""
