"""Keeps a read on the primary behind a proxy that sends reads to replicas, where it could miss a commit.

Sources: "Load Balancing" in the Pgpool-II manual, "Readwritesplit routing decisions" in the MaxScale manual, and "How to set up ProxySQL
Read/Write Split".
"""

ON_PRIMARY = "/*NO LOAD BALANCE*/ "
"""The prefix that makes Pgpool-II send a PostgreSQL statement to the primary. Inside a transaction, the later statements follow it."""
MYSQL_ON_PRIMARY = "DO 0; "
"""The prefix that keeps a MariaDB or MySQL query on the primary. The connection must allow several statements in one message.

MaxScale sends such a message to the primary, and the usual rules of ProxySQL divert only a message that begins with SELECT.
"""
