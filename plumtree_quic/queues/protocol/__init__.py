"""The rules of replicas and job stores, without I/O.

Besides the keepers' calls (messages/copies.py), there are four exchanges. All are built-in RPCs,
whose names are in messages/builtin_names.py:

- Reports go between every pair of replicas (messages/groups.py). They list the received, running
  and finished jobs, and forward the bundles that the receiver lacks.
- Offers go from a job store to one replica at a time (messages/job_stores.py). They ask what is
  done, and carry the bundles that the replica lacks. queues/job_store/offer_sender.py sends them,
  and queues/replica/offers.py serves them.
- Inquiries go from a job store to the group's other job stores, before it reports a job as lost or
  failed (queues/job_store/inquiries.py). The reply lists the jobs that the other one still has.
- Notices go from a replica of a durable group to every member, from neighbor to neighbor
  (queues/notices.py). A notice is a signed description of the group. Members hold it until the
  group would end (job_store/lifetime.py), so a job store that starts during an outage learns of the
  group, and a new replica learns its age (queues/replica/description.py).

The replicas of a group trust each other's results. But any member can advertise the group's name,
and could report jobs as done without running them. A job store therefore gives each identity its
own ledger for a group. Identities share a ledger only if they accept each other as replicas
(job_store/directory.py).
"""
