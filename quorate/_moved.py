"""Keeps the import paths and `python -m` targets of earlier releases working after their modules have moved.

Importing an old path returns the module that replaced it, so classes and module state exist only once. docs/reference/compatibility.md
lists the old paths that were documented in a released manual. The remaining paths are used by tools that inspect or check Quorate.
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
    "quorate.transactions.sql.migrations": "quorate.sql_tables",
}
"""Maps each old module path to the path of the module that replaced it."""


class MovedModules:
    """The import finder and loader for the old paths in MOVED. Python consults it only after the standard finders have found nothing."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name not in MOVED:
            return None
        is_package = any(other.startswith(f"{name}.") for other in MOVED)
        return ModuleSpec(name, self, origin=MOVED[name], is_package=is_package)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """Returns None, so that Python creates the module object in the default way."""

    def exec_module(self, module: ModuleType) -> None:
        current = import_module(MOVED[module.__name__])
        if hasattr(module, "__path__"):
            # An old package remains a separate module with an empty __path__. If it had the current package's __path__, Python would load
            # each submodule a second time under its old name.
            vars(module).update(__getattr__=lambda name: getattr(current, name), __dir__=lambda: dir(current), __doc__=current.__doc__)
        else:
            sys.modules[module.__name__] = current

    def get_code(self, name: str) -> CodeType:
        """Returns the code that `python -m` runs for an old module path."""
        return compile(f"import runpy; runpy.run_module({MOVED[name]!r}, run_name='__main__', alter_sys=True)", name, "exec")


def install() -> None:
    """Makes the old module paths importable. `quorate/__init__.py` calls this function, so it runs before any old path is imported."""
    sys.meta_path.append(MovedModules())
