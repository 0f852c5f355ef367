"""How the replicas of a queue group divide its jobs among themselves. Start at replica.py.

A replica holds the unfinished jobs and the sequence numbers of the finished ones, in memory only
(backlog.py). After it crashes, the others still hold the same jobs, except those that they could
not decrypt or accept. The jobs that it had started but not reported as done run again.

Replicas that agree on who is in the group compute the same owner, by rendezvous hashing
(ownership.py). When the group changes, each replica begins a new view, and starts no job until
every responsive peer has confirmed it. This needs no election or quorum. The price is that both
sides of a partition can run the same job.

Without keys, an owner whose slots are full lends jobs to replicas with free ones (loans.py). Offers
of slots and loans travel in the reports. The owner alone decides who runs a job, so a job that need
not wait costs no extra round trip. A replica whose calls fail borrows single jobs, with exponential
backoff (probation.py). A retry that is due moves by the same kind of loan, to a replica that has
not tried it (`route` in retries.py).

A delayed job, or one between two attempts of `retry_for`, sleeps in every backlog (sleepers.py).
Each replica wakes it by its own clock, and the usual owner runs it, so nobody has to agree on the
time.

When the replicas change:

- Joining (horizon.py). A new replica announces its horizon: the last message of each stream that it
  may have missed. The others forward the unfinished jobs up to that point, and then confirm its
  view. It gets spare copies of the jobs that FIFO order is still holding back, and uses them if
  their sender fails (spares.py).
- Key order (reservations.py). A job that is held up briefly reserves its key, so that no other
  publisher's job overtakes it.
- Hand-over (handover.py). A leaving replica finishes its calls. It may stop once the others have
  its results and hold its unfinished jobs. If the shutdown runs out of time first, it reports the
  jobs that it cannot leave to another replica or a job store as lost.
- Versions (versions.py). Replicas cannot share work if their topics differ, or if only some have a
  `key`. They form separate versions of the group. Only one version of a durable group runs jobs at
  a time, and the others poll it for its results and backlog.
- Takeover (failures.py). The survivors of a crash mark the jobs that the failed replica may have
  started, and divide its share. Repeated marks identify a poison message. isolation.py decides when
  a suspected poison message runs alone.
- Recovery (answers.py). If no replica survives, job stores tell the new ones what was done, and
  offer the rest. In a group with a `key`, new jobs wait behind a barrier until the recovered ones
  have arrived (barriers.py). The new replicas wait briefly for job stores that are still sending,
  and then merge all publishers' jobs by time. Job stores also preserve the jobs' crash marks
  (witnesses.py).
"""
