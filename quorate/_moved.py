"""Keeps the import paths and `python -m` targets of earlier releases working after their modules have moved.

An old path yields the module that replaced it, so classes and module state exist only once. docs/reference/compatibility.md lists
those that the manual of a release named; the others are used by tools that inspect or check Quorate.
"""

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType

MOVED = {
    "quorate.cluster.chaos": "quorate.testkit.chaos",
    "quorate.cluster.chaos.acts": "quorate.testkit.chaos.faults.injector",
    "quorate.cluster.chaos.record": "quorate.testkit.chaos.record",
    "quorate.cluster.chaos.report": "quorate.testkit.chaos.report",
    "quorate.cluster.chaos.report.page": "quorate.testkit.chaos.report.page",
    "quorate.cluster.chaos.vocabulary": "quorate.testkit.chaos.faults.vocabulary",
    "quorate.cluster.chaos.workload": "quorate.testkit.chaos.workloads.workload",
    "quorate.cluster.cli": "quorate.cli",
    "quorate.cluster.cli.application": "quorate.cli.application",
    "quorate.cluster.cli.main": "quorate.cli.main",
    "quorate.cluster.runtime": "quorate.cluster.node",
    "quorate.cluster.runtime.config": "quorate.cluster.config.settings",
    "quorate.cluster.runtime.services": "quorate.cluster.node.services",
    "quorate.cluster.simulation": "quorate.testkit.node_simulator",
    "quorate.cluster.simulation.__main__": "quorate.testkit.node_simulator.__main__",
    "quorate.cluster.verify": "quorate.testkit.checkers",
    "quorate.cluster.verify.checks": "quorate.testkit.checkers.checks",
    "quorate.cluster.verify.files": "quorate.testkit.checkers.histories.files",
    "quorate.cluster.verify.history": "quorate.testkit.checkers.histories.history",
    "quorate.cluster.verify.recorded_client": "quorate.testkit.checkers.histories.recorded_client",
    "quorate.cluster.verify.recorder": "quorate.testkit.checkers.histories.recorder",
    "quorate.cluster.wire.errors": "quorate.errors",
    "quorate.transactions.chaos": "quorate.testkit.chaos.workloads.transactions",
    "quorate.transactions.chaos.audit": "quorate.testkit.chaos.workloads.transactions.audit",
    "quorate.transactions.chaos.groups": "quorate.testkit.chaos.workloads.transactions.groups",
}
"""Each old module path, with the path of the module that has its contents today."""


class MovedModules:
    """The finder and loader of the paths in MOVED. Python asks it only after the standard finders have found nothing."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name not in MOVED:
            return None
        is_package = any(other.startswith(f"{name}.") for other in MOVED)
        return ModuleSpec(name, self, origin=MOVED[name], is_package=is_package)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """Lets Python create the default module."""

    def exec_module(self, module: ModuleType) -> None:
        current = import_module(MOVED[module.__name__])
        if hasattr(module, "__path__"):
            # An old package stays a module of its own with an empty __path__. With the path of the current package, Python would
            # load each submodule a second time under its old name.
            vars(module).update(__getattr__=lambda name: getattr(current, name), __dir__=lambda: dir(current), __doc__=current.__doc__)
        else:
            sys.modules[module.__name__] = current

    def get_code(self, name: str) -> CodeType:
        """Returns the program that `python -m` runs for an old path."""
        return compile(f"import runpy; runpy.run_module({MOVED[name]!r}, run_name='__main__', alter_sys=True)", name, "exec")


def install() -> None:
    """Makes the old paths importable. `quorate/__init__.py` calls it, and Python imports that module before any of the paths."""
    sys.meta_path.append(MovedModules())
