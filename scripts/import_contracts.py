"""An import-linter contract that forbids import cycles. It is registered in pyproject.toml."""

from graphlib import CycleError, TopologicalSorter

from grimp import ImportGraph
from importlinter import Contract, ContractCheck, output


class NoCycles(Contract):
    """Checks that no module imports itself through other modules. Imports under TYPE_CHECKING and inside functions are included.

    The built-in `acyclic_siblings` contract compares whole packages, so it would reject folders that only group modules by topic.
    """

    def check(self, graph: ImportGraph, verbose: bool) -> ContractCheck:
        try:
            TopologicalSorter({module: graph.find_modules_directly_imported_by(module) for module in sorted(graph.modules)}).prepare()
        except CycleError as error:
            return ContractCheck(kept=False, metadata={"cycle": error.args[1]})
        return ContractCheck(kept=True)

    def render_broken_contract(self, check: ContractCheck) -> None:
        output.print_error(" -> ".join(reversed(check.metadata["cycle"])))
