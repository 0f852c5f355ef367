"""Restarts: where a node's next process resumes, and what is reported as lost.

While one neighbor keeps running, a graceful restart within five minutes loses no message and
repeats no finished one. Where that cannot hold, a node reports the loss, once it is a fact. Start
at stopping.py for the old process, and starting.py for the new one. Files without a directory are
in this package, and join/ stands for proto/broadcast/join/, which has the protocol.

Invariant                                             File                   Enforced by
----------------------------------------------------  ---------------------  ---------------
A stopping node has one position
  It is taken when the subscribers close              position.py            take
  It is moved back to a message that is held up       undelivered.py         held_up
  Each subscription adds its backlog                  backlogs.py            collect
  Iterators then wait until the node has stopped      backlogs.py            pause_iterators
  A store keeps both                                  stopping.py            save
  Without a store on disk, the neighbors get them     stopping.py            send
One running node is responsible for a backlog
  Caches keep what is owed beyond their TTL           join/custody.py        sponsors
  A leaving node asks until a neighbor accepts        join/handover.py       finish
  One that has begun to do so accepts nothing         join/custody.py        on_keep
  A copy is verified, and never delivered             join/custody.py        take_copy
  A claim ends the responsibility                     join/custody.py        on_claim
The next process gets each message once
  Only the same subscriber gets a backlog             readers.py             is_heir
  Other subscribers do not get it again               starting.py            _restrict
  A new name inherits only if no sibling runs         join/absences.py       for_heir
  And only before it has delivered anything           join/baseline.py       on_absence
  A new node skips what an ended process published    join/baseline.py       skip_if_history
Each loss is reported
  By the stopping node, if no neighbor has accepted   stopping.py            report
  By that neighbor, if no process claims it in time   join/custody.py        pop_unclaimed
  By the next process, if no peer has the messages    starting.py            on_unavailable
  No alarm is raised if nothing needed them           consumers.py           need

The position reaches the next process in these ways:

- The absence has it in sequence numbers, with the backlogs, and lasts an hour (join/absences.py).
  The next process takes what it is owed out of its baseline (join/refetch.py), which is the set of
  messages that its first neighbor tells it to skip (join/baseline.py).
- The checkpoint lists the messages before it, which then stay in that baseline
  (join/checkpoints.py).
- The outage is the time for which peers think that the node has missed messages (join/restart.py).
  This estimate is all that a crashed node leaves.
- The bookmark is its offset in the store (bookmark.py).

The table shows what a subscriber receives if it is registered before its node starts. Each cell
gives the deciding mechanism, what can repeat or be lost, and the tests of its normal case.

          No store                      Memory store                  Disk store
--------  ----------------------------  ----------------------------  ----------------------------
First     Skips the baseline: earlier   As without a store, but       As with a memory store. The
join      messages, unless their        `since=` can fetch the        store records the join, so
          publisher is still joining    skipped messages. [1]         later processes take no
          too. [1]                                                    baseline. [1]

Graceful  Resumes at the position, and  As without a store. [2, 3]    Resumes at the bookmark, and
restart   each subscription gets its                                  peers supply what the store
          backlog. Nothing repeats or                                 lacks. A message repeats if
          is lost, within the limits                                  it awaits an acknowledgment.
          below. [2, 3, 5]                                            [2, 3, 5]

Crash     Skips what precedes the       As without a store, because   Peers supply what the store
          outage. A few seconds' worth  the contents are gone,        lacks. Unfinished messages
          can repeat, or more if the    including the messages that   are lost, unless
          node was behind. Older        await an acknowledgment.      ack="manual" redelivers
          unfinished messages are       [2, 4]                        them. [2, 4]
          lost. [2, 4]

A node recovers only what its peers still retain. Without a disk store, it is treated as new unless
it returns under the same name within an hour, or inherits. A subscriber with `since=` ignores the
bookmark, and replays from its own start. docs/failure-modes.md lists the rare cases.

A `MemoryStore` object that is reused keeps its contents, so its node starts as if from a disk.

These modules decide what the node reports, or what its groups run:

- alarms.py decides which losses raise an alarm.
- state_file.py remembers the time of the stop and the known groups, for a restart of everything.
- pubsub/startup_log.py replays the first deliveries to iterators and clients that reopen late.
- pubsub/absence.py triggers `on_gap` after an absence that may have hidden a loss.
- driver/past_epochs.py lets a FIFO subscription notice a gap at the end of an earlier epoch.
- driver/reported_gaps.py saves the reported gaps in the store, so that they are reported only once.
- queues/replica/history.py makes a new replica leave a declared group's earlier jobs to the
  job stores.

The tests are in tests/pubsub/. The first four are in test_restart_table.py.

1. test_first_join_skips_history_unless_it_is_requested
2. test_restarted_node_gets_what_it_missed
3. test_message_that_arrives_during_the_shutdown_goes_to_the_next_process
4. test_unfinished_message_survives_a_crash_only_on_disk_with_manual_ack
5. test_checkpoints.py, test_handover.py and test_long_restart.py, and tests/resume/
"""
