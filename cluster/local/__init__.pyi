# The public names of `quorate.cluster.local`. Type checkers read this list, and so does __init__.py at run time.

from .cluster import LocalCluster as LocalCluster, call as call, identity as identity, status as status
from .directory import LocalError as LocalError, NodeRecord as NodeRecord, NoLocalCluster as NoLocalCluster, NotReady as NotReady
