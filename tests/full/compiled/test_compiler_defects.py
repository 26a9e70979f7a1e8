"""The pinned mypyc still has each defect that the compiled modules avoid; see docs/internals/compiled-build.md.

If a test fails after an upgrade because both results are equal, delete the sample, its rule and its workarounds.
"""

import ast
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.paths import ROOT

SAMPLES = ROOT / "tests/support/compiler_samples.py"
OUTCOMES = {  # sample: (interpreted, compiled)
    "as_after_a_sequence_pattern": ("[1, 2]", "1"),
    "star_pattern_on_a_tuple": ("[2]", "TypeError"),
    "int_pattern_on_a_bool": ("True", "1"),
    "float_annotated_as_int": ("6.0", "TypeError"),
    "bytearray_annotated_as_bytes": ("bytearray(b'a')", "TypeError"),
    "result_annotated_as_none": ("called", "TypeError"),
    "identity_of_a_tuple": ("True", "False"),
    "attribute_changed_after_narrowing": ("True", "TypeError"),
    "deleted_attribute": ("deleted", "AttributeError"),
    "truth_of_an_optional_container": ("false", "true"),
    "class_as_a_sequence": ("0", "TypeError"),
    "stored_generator_expression": ("[1]", "[]"),
    "nested_generator_closed_after_its_end": ("closed", "AttributeError"),
    "dropped_generator": ("['finally']", "[]"),
    "type_of_a_generator": ("True", "False"),
    "closure_that_names_another": ("0", "1"),
    "raise_after_await_in_except": ("first", "second"),
    "exception_left_by_await_in_except": ("None", "left"),
    "await_in_finally": ("first", "second"),
    "sibling_under_an_abstract_base": ("False", "True"),
    "structure_of_a_protocol": ("True", "False"),
    "class_attribute_without_classvar": ("int", "getset_descriptor"),
    "docstring": ("Documented.", ""),
    "class_attribute_of_an_exception": ("0", "AttributeError"),
    "deep_recursion": ("RecursionError", "SIGSEGV"),
    "arguments_of_a_delegated_throw": ("1", "3"),
}
DATACLASS = (
    "from dataclasses import dataclass\n@dataclass\nclass Box:\n    value: object\ndef create() -> object:\n    return Box(1).value\n"
)
"""A sample that needs its own module, because it fails at import."""
PROGRAM = """
import importlib, resource, sys
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
try:
    print(getattr(importlib.import_module(sys.argv[1]), sys.argv[2])())
except Exception as error:
    print(type(error).__name__)
"""


@pytest.fixture(scope="module")
def folders(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Path]:
    """Returns a folder with the samples as source, and one in which they are compiled."""
    interpreted, compiled = tmp_path_factory.mktemp("interpreted"), tmp_path_factory.mktemp("compiled")
    for folder in interpreted, compiled:
        shutil.copy(SAMPLES, folder / "samples.py")
        (folder / "boxes.py").write_text(DATACLASS)
    command = [sys.executable, "-m", "mypyc", "samples.py", "boxes.py"]
    subprocess.run(command, cwd=compiled, env={**os.environ, "MYPYC_OPT_LEVEL": "0", "CFLAGS": "-w"}, check=True)
    return interpreted, compiled


def outcome(folder: Path, module: str, function: str) -> str:
    """Runs a sample in its own process, and returns its result, or the name of its exception or of the signal that ended it."""
    ended = subprocess.run([sys.executable, "-E", "-c", PROGRAM, module, function], cwd=folder, stdout=subprocess.PIPE, text=True)
    return signal.Signals(-ended.returncode).name if ended.returncode < 0 else ended.stdout.strip()


@pytest.mark.parametrize("sample", OUTCOMES)
def test_the_compiler_still_changes_the_outcome_of(folders: tuple[Path, Path], sample: str) -> None:
    assert OUTCOMES[sample] == tuple(outcome(folder, "samples", sample) for folder in folders)


def test_a_compiled_dataclass_with_a_field_of_type_object_still_fails_at_import(folders: tuple[Path, Path]) -> None:
    assert ["1", "KeyError"] == [outcome(folder, "boxes", "create") for folder in folders]


def test_every_sample_has_its_outcomes() -> None:
    functions = [node.name for node in ast.parse(SAMPLES.read_text("utf-8")).body if isinstance(node, ast.FunctionDef)]

    assert list(OUTCOMES) == [name for name in functions if not name.startswith("_")]
