"""The lock backend for PostgreSQL, MariaDB, MySQL and SQLite. docs/internals/locks.md explains the algorithm.

From the top: backend.py has the public class, dispatcher.py and lane.py batch the requests of a process, wait_queue.py interprets a
lock's rows, link.py handles connection failures, and database.py, postgresql.py and scripts.py have the SQL for tables.py.
schemas.py chooses among the schemas of a PostgreSQL database.
"""
