"""The records of a job store, and what it offers to replicas. Start at ledger.py.

A ledger lists the jobs that are pending for a group, and those that it has finished. For a declared
group, the ledgers pass their results on to one record (declared.py), which is the authority on
which jobs are pending or failed. Keepers merge each other's records, and peers.py has the two rules
that protect the last copy of a confirmed job.
"""
