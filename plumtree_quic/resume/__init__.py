"""Decides where the history of a new or restarted node starts.

It uses these mechanisms:

- The baseline is the set of messages to skip (baseline.py). The first neighbor supplies it
  (first_sync.py), and large messages that were in transit are taken out (split_messages.py).
- The outage is the time for which peers think that the node has missed messages (restart.py). It
  starts earlier if the node had not confirmed that it was caught up (../sync/confirmations.py).
- The checkpoint corrects that estimate with what the node has delivered (checkpoints.py). It cannot
  replace the estimate, because a crashed node sends none.
- The absence is where the node stopped in each stream, and lasts an hour (absences.py and
  positions.py). The node takes what it is still owed out of its baseline, or reports it as lost
  (refetch.py).
- A backlog is what one subscriber had not started. It travels in the absence or the store, and
  only that subscriber gets it (resume/stopping.py and starting.py).
- The bookmark is the store offset at which the subscribers stopped (resume/bookmark.py).
- A leaving node moves the bookmark, or the start of its outage, back to any message that is
  incomplete, lacks a key or is held back (resume/undelivered.py). Later messages can then repeat.

The table shows what a subscriber receives if it is registered before its node starts. Each cell
gives the deciding mechanism, what can repeat or be lost, and the tests of its normal case.

          No store                      Memory store                  Disk store
--------  ----------------------------  ----------------------------  ----------------------------
First     Skips the baseline: earlier   As without a store, but       As with a memory store. The
join      messages, unless their        `since=` can fetch the        store records the join, so
          publisher is still joining    skipped messages. [1]         later processes take no
          too. [1]                                                    baseline. [1]

Graceful  Skips what precedes the       As without a store, but the   Resumes at the bookmark, and
restart   outage or is in the           node sends no checkpoint, so  peers supply what the store
          checkpoint. The last          more can repeat if it or a    lacks. A message repeats if
          messages can repeat. None is  peer was catching up. [2, 3]  it follows the bookmark or
          lost, within the limits                                     awaits an acknowledgment.
          below. [2, 3, 5]                                            [2, 3]

Crash     Skips what precedes the       As without a store, because   Peers supply what the store
          outage. A few seconds' worth  the contents are gone,        lacks. Unfinished messages
          can repeat, or more if the    including the messages that   are lost, unless
          node was behind. Older        await an acknowledgment.      ack="manual" redelivers
          unfinished messages are       [2, 4]                        them. [2, 4]
          lost. [2, 4]

A node recovers only what its peers still retain. Without a disk store, it must also return under
the same name within an hour, or it is treated as new. A graceful restart assumes that a peer hears
the leave. A subscriber with `since=` ignores the bookmark, and replays from its own start.
docs/failure-modes.md lists the rare cases.

A `MemoryStore` object that is reused keeps its contents, so its node starts as if from a disk.

These modules decide what the node reports, or what its groups run:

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
5. test_checkpoints.py, test_handover.py and test_long_restart.py
"""
