"""A node does not import the simulator."""

import subprocess
import sys

IMPORT_ALL_THAT_A_NODE_IS = """
import importlib, pkgutil, sys
for package in ("node", "kv", "storage", "wire"):
    package = importlib.import_module("quorate.cluster." + package)
    for module in pkgutil.iter_modules(package.__path__, package.__name__ + "."):
        if not module.name.endswith("__main__"):
            importlib.import_module(module.name)
assert "quorate.cluster.node.node" in sys.modules
print(sorted(name for name in sys.modules if name.startswith("quorate.testkit.engine_simulator")))
"""


def test_a_node_imports_nothing_of_the_simulator() -> None:
    reported = subprocess.run([sys.executable, "-c", IMPORT_ALL_THAT_A_NODE_IS], capture_output=True, text=True, check=True).stdout

    assert "[]" == reported.strip()
