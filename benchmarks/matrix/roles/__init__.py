"""The programs that the processes of a row run. Each is an `async def` that takes a `Run`."""
