"""The generator of expensive requests, which lies beside the package because the benchmarks use it too."""

import importlib
import sys

from tests.support.paths import ROOT

sys.path.insert(0, str(ROOT / "scripts"))
LOADS = importlib.import_module("benchmarks.expensive.loads").LOADS
counted_node = importlib.import_module("benchmarks.expensive.check").counted_node
