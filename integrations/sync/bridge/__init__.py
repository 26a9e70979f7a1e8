"""Runs asyncio code on behalf of ordinary threads. docs/internals/sync.md describes the design.

- `threads` provides threads and mailboxes, from the operating system or from gevent.
- `runtime` owns the background event loop, and handles forks and interpreter exit.
- `forking` pauses the loop while another thread forks.
- `calls` passes coroutines from a thread to the loop, and plain functions from the loop to a thread.
- `statements` leaves a block whose `with` statement was interrupted on its way in or out.
- `wrappers` has the parts from which the public classes are built.
"""
