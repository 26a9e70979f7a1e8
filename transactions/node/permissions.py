"""The permissions to take part in transactions and to read them.

They cover all transactions, because any process can finish the branches of another process.
"""

from quorate.cluster.wire.permissions import Permission, Verb
from quorate.transactions.model.records import GROUP

PARTICIPANT = (Permission(Verb.WRITE, GROUP),)
READER = (Permission(Verb.READ, GROUP),)
