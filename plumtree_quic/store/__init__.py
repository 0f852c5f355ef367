"""Message stores: retain messages for longer than the cache, and record which ones were seen.

`contract` defines the interface. `memory` implements it for the lifetime of the process, and
`sqlite` on disk, with transactions in `sqlite_writer` and the file format in `sqlite_schema`.
Both keep unacknowledged messages for longer, as `overdue` describes. `sqlite_eraser` removes
deleted data from the files.
"""
