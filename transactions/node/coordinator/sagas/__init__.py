"""The nodes' side of durable sagas.

transitions.py changes one run, decisions.py applies the commands to the table of table.py, and space.py admits them while storage is
full. digests.py remembers what has left the table. scheduler.py keeps the leader's timers and hands out the runs that wait in queues.py.
summary.py reports on the runs.
"""
