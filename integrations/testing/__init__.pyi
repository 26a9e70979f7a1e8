# The public names of `quorate.testing`. Type checkers read this list, and so does __init__.py at run time.

from .cluster import InProcessCluster as InProcessCluster
from .mixin import ClusterMixin as ClusterMixin
from .transactions import SimulatedCrash as SimulatedCrash
