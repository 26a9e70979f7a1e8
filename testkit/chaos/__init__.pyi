# The public names of `quorate.testkit.chaos`. Type checkers read this list, and so does __init__.py at run time.

from .faults.injection import Injection as Injection
from .faults.injector import FaultInjector as FaultInjector
from .faults.vocabulary import parse as parse
from .workloads.workload import Workload as Workload
