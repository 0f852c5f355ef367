"""Shared maps: replicated last-writer-wins maps. Start at copy.py, then read protocol/state.py.

Each node that opens a map keeps a full copy, so reads are local. A change travels as a broadcast,
and copies compare hashes to repair the changes that they have missed. The last write wins, by wall
clocks that must agree to within a minute. A key does not return to an older value on a running
node, and a deleted key cannot reappear while its tombstone is kept. Paths start in this package.

Invariant                                                   File                   Enforced by
----------------------------------------------------------  ---------------------  ---------------
The last write wins
  Of two entries for a key, the later version wins          protocol/state.py      is_newer
  A local write is later than the entry that it replaces    protocol/state.py      write
  A default (`setdefault`) loses to any put or delete       protocol/state.py      write
  An entry from over a minute in the future is refused      protocol/state.py      merge
A deleted key stays deleted while its tombstone is kept
  A deletion is a tombstone, and is merged like a value     protocol/state.py      merge
  Beyond MAX_TOMBSTONES, the oldest ones are evicted        protocol/state.py      load
  An evicted tombstone still beats older values             protocol/state.py      is_newer
  It is still sent to a copy whose bucket differs           protocol/state.py      answer
  Beyond MAX_EVICTED_BYTES, the oldest are forgotten        protocol/tables.py     trim
  A watch that has missed an evicted deletion starts over   copy.py                changes
Copies converge
  Copies compare hashes periodically                        protocol/planner.py    end_round
  They compare sooner after a join or a gap                 sync.py                compare_soon
  A copy fetches the entries of each bucket that differs    comparisons.py         _pull
A copy is loaded before it is used
  Until then, reads raise `MapNotReady`                     copy.py                values
  A new copy first asks the writers for their entries       protocol/planner.py    is_ready
  At startup, application code waits for it, up to a limit  registry.py            _hold_work
With a state directory, a write survives a restart
  It is on disk before it is broadcast                      copy.py                write
  Only a loaded copy is saved                               registry.py            _unsaved_files
  A damaged file is set aside, and never loaded             file.py                _read
Only writers change a map, and only readers see it
  A local write needs the permission to publish             copy.py                _check_writable
  A broadcast change counts only if a writer sent it        copy.py                update_map
  A fetched entry is checked like a broadcast               checks.py              screen
  A private entry is released only to its readers           checks.py              withheld_from
  An entry's readers follow its writer's policy             protocol/audiences.py  apply
A typed map returns valid values
  A local write of an invalid value is rejected             types.py               check
  Another node's invalid value leaves the last valid one    types.py               update

If an entry is dated far in the future, as after a clock error, `is_newer` lets an earlier version
replace it.

A deletion is decided in protocol/state.py. `merge` applies it unless the copy has a later entry,
and at equal versions a tombstone beats a value (`MapEntry` in messages/maps.py). The tombstone then
passes through three stages: it counts in the copy's hashes, it is evicted from the hashes to a
second table, and it is forgotten. Only after that can a writer that missed it restore the key.

The other files:

- handles.py has `SharedMap` and `BlockingSharedMap`, which the application uses.
- protocol/refusals.py remembers rejected entries, so that comparisons do not keep fetching them.

protocol/ has the rules, without I/O. The rest connects them to broadcasts, RPC and the disk.
"""
