"""Runs the seeds of a generator in worker processes, and reports each failure with a command that replays it.

A generator only runs seeds, shrinks a failure and describes a run. This package supplies the rest, so that an option means the same for
every generator. A seed that raises an exception, kills its process or hangs is a failure of that seed, and the other seeds still run.

- generator.py: the interface of a generator.
- command.py: the options, and the seeds that they select.
- search.py: the workers, and the output.
"""
