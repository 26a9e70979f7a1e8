"""The advice on installing Quorate, and its requirements, work on every supported system."""

import re
import tomllib

import pytest
from packaging.requirements import Requirement

from tests.support.checkout import LAYERS
from tests.support.documentation.pages import PAGES, page
from tests.support.paths import ROOT

FOLDERS = (*LAYERS, "deploy", "examples", "quorate", "scripts")
FROM_INDEX = re.compile(
    rb"""(?:pip[3x]?[ ]install|uv[ ]tool[ ]install|uv[ ]add|poetry[ ]add|uvx)(?:[\s'"\\]|-[\w-]+[ ])+quorate\b
    | quorate\[[\w{] | \bquorate[ ]?[>~]=[ ]?\d | \bquorate==\d
    | (?:dependencies|requires)[ ]=[ ]\[[^\](]*["']quorate["']""",
    re.VERBOSE,
)


@pytest.mark.parametrize(
    "advice", [b"pip install -U quorate", b"'quorate[etcd]'", b"quorate>=0.6", b'dependencies = [\n  "httpx",\n  "quorate",\n]']
)
def test_each_way_to_ask_for_the_package_on_pypi_is_recognized(advice: bytes) -> None:
    assert FROM_INDEX.search(advice)


@pytest.mark.parametrize("name", ["README.md", "README.zh-CN.md", "docs/start/quickstart.md", "docs/start/tutorial.md"])
def test_the_first_installation_command_comes_with_a_warning_about_pypi(name: str) -> None:
    assert "PyPI" in page(name).partition("pip install")[0].rsplit("\n\n", 2)[1]


def test_nothing_advises_installing_the_unrelated_package_of_the_same_name_on_pypi() -> None:
    files = [path for folder in FOLDERS for path in (ROOT / folder).rglob("*") if "__pycache__" not in path.parts and path.is_file()]

    assert [] == [path for path in (*PAGES, *files) if FROM_INDEX.search(path.read_bytes())]


@pytest.mark.parametrize(
    ("system", "machine", "newest"), [("darwin", "x86_64", "48"), ("darwin", "arm64", "49"), ("linux", "x86_64", "49")]
)
def test_only_intel_macs_get_an_older_cryptography(system: str, machine: str, newest: str) -> None:
    versions, environment = ["48", "49"], {"sys_platform": system, "platform_machine": machine}
    for each in map(Requirement, tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]["dependencies"]):
        if each.name == "cryptography" and (each.marker is None or each.marker.evaluate(environment)):
            versions = list(each.specifier.filter(versions))

    assert newest == versions[-1]
