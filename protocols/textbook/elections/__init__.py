"""Leader election algorithms without a log, for reading and comparison. The node with the highest ID wins.

    algorithm            module                  each node knows    worst-case messages to find the highest of n
    bully                bully.py                all other nodes    n(n - 1)/2 requests and as many responses
    Chang-Roberts        chang_roberts.py        its successor      n(n + 1)/2
    Hirschberg-Sinclair  hirschberg_sinclair.py  both neighbours    fewer than 8n(1 + log2 n)

Each node is a plain object that takes an event and returns the messages to send. node.py has the common base class, and ring.py implements
the ring.

The result of these elections is only advisory. Each node decides based on the nodes that it can reach, so every side of a partition elects
its own leader. Nothing distinguishes those leaders, because there are no terms and no majority is required. Where that matters, use the
election of a replicated log (protocols/shared/voting, protocols/zab). Its leader has a unique term, and any node that has seen a higher
term rejects it.
"""

from quorate.protocols.textbook.elections.bully import Bully
from quorate.protocols.textbook.elections.chang_roberts import ChangRoberts
from quorate.protocols.textbook.elections.hirschberg_sinclair import HirschbergSinclair
from quorate.protocols.textbook.elections.node import ElectionNode, Sends

__all__ = ["Bully", "ChangRoberts", "ElectionNode", "HirschbergSinclair", "Sends"]
