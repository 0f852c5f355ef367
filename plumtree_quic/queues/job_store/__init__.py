"""Keepers: the nodes that hold a durable group's jobs until they are done. Start at job_store.py.

The promise of the keepers that declare a group with `publishers`: once `Receipt.kept_by` returns,
the job is run, listed as failed or canceled, as long as one confirming disk survives. At each
keeper, a job only moves forward: unknown, pending, failed, closed. The invariants below keep that
promise. Files without a directory are in this package, and proto/ stands for
queues/protocol/job_store/.

Invariant                                             File                Enforced by
----------------------------------------------------  ------------------  ------------------
A confirmation is true
  It counts only processes that ran at the same time  confirmations.py    _outcome
  An ID that the keepers know names the same job      confirmations.py    _check_ids
  A keeper answers only about the caller's own jobs   copies.py           _confirm
  It confirms only pending, failed or closed jobs     copies.py           _verdict
  Its stored record names the publisher's stream      copies.py           _is_saved
  It may deliver the job, and the replicas name it    copies.py           _refusal
  A job is pending only once it is committed          intake.py           take
  That includes all of its chunks and keys            intake.py           _check_complete
  A job that it has refused is never closed           intake.py           exempt
A confirmed job stays on disk
  A full outbox refuses new jobs                      intake.py           _refusal
  Only the rows of undeclared work are evicted        outbox.py           _evict
  A row stays while its job is pending or failed      indexer.py          _demand
  A record is saved before its rows are deleted       job_store.py        _save
  After a crash, a row without a record is a job      intake.py           add_retained
  Topics change only while it holds no job            declarations.py     check_change
  A corrupt job is unknown again, not closed          proto/declared.py   forget
It is closed only for a reason
  Only the declared replicas can finish it            proto/directory.py  link
  Only keepers of one identity compare records        copies.py           builtins
  New topics' jobs are unknown again, not closed      proto/declared.py   redeclared
  A keeper copies each job that it lacks              comparisons.py      refill
  An operator cancels only the jobs that they name    jobs.py             select
  A replica hears only of canceled or finished jobs   proto/untold.py     make_offer
  A retry is committed before its original is closed  failed_jobs.py      retry
  Other keepers list the original until they have it  proto/peers.py      close_retried
It is run or listed
  It is offered until a replica reports its result    offer_sender.py     run
  If a replica gives it up, it has failed             proto/declared.py   finish
  If every replica refuses it, it has failed          failed_jobs.py      fail_refused
  If none would accept its signature, it has failed   failed_jobs.py      fail_undeliverable

The following avoid repeats and stalls. The promise does not depend on them:

- A keeper compares records before it offers jobs (`awaits_comparison` in proto/kept_group.py).
- It refuses gossip while the replicas do not name it (`on_gossip` in intake.py).
- A new replica holds old jobs until a keeper has said which are finished (queues/replica/held.py).
- A full replica leaves jobs on the keepers (`is_declared` in queues/replica/offers.py).
- Publishers leave a sick keeper behind (`record_keepers` in proto/flow/receivers.py).
"""
