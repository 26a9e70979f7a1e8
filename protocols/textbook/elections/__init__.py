"""Election algorithms without a log, to read and to compare: the highest id leads.

    algorithm            module                  nodes know              messages at worst, to find the highest of n
    bully                bully.py                all others              n(n - 1)/2 questions, as many answers
    Chang-Roberts        chang_roberts.py        the next on a ring      n(n + 1)/2
    Hirschberg-Sinclair  hirschberg_sinclair.py  both neighbours         less than 8n(1 + log2 n)

Each node is a plain object: an event in, the messages to send out. node.py has what they share, ring.py the ring.

A winner is only advice. Each node decides by what it reaches, so under a partition every side elects a leader, and nothing tells the two
apart: there is no term, and no majority was asked. Where that matters, a replicated log elects (protocols/shared/voting, protocols/zab):
its leader has a number that no other leader ever gets, and whoever sees a higher one refuses it.
"""

from quorate.protocols.textbook.elections.bully import Bully
from quorate.protocols.textbook.elections.chang_roberts import ChangRoberts
from quorate.protocols.textbook.elections.hirschberg_sinclair import HirschbergSinclair
from quorate.protocols.textbook.elections.node import ElectionNode, Sends

__all__ = ["Bully", "ChangRoberts", "ElectionNode", "HirschbergSinclair", "Sends"]
