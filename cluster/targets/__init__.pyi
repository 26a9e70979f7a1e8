# The public names of `quorate.cluster.targets`. Type checkers read this list, and so does __init__.py at run time.

from .compose import ComposeCluster as ComposeCluster
from .remote import RemoteCluster as RemoteCluster
from .target import Target as Target
from .records import Capability as Capability, Process as Process
