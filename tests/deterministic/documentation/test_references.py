"""Everything that the pages refer to exists: other pages and their headings, files and folders of this repository."""

import re
from pathlib import Path

import pytest

from tests.support.checkout import LAYERS
from tests.support.documentation.pages import FENCE, PAGES, blocks
from tests.support.paths import ROOT

LINK = re.compile(r"\]\((?!https?:)([^)#\s]*)(?:#([^)\s]*))?\)")
PLACE = re.compile(r"`((?:cli|testkit|integrations|quorate|protocols|cluster|transactions|primitives|tests|scripts|docs)/[\w./*-]*)`")

NAMED = re.compile(r"`(\w+)` in `([\w/]+\.py)`")


def prose(path: Path) -> str:
    """The page without its blocks of code."""
    return FENCE.sub("", path.read_text("utf-8"))


def anchors(path: Path) -> set[str]:
    """Returns the anchors of the headings, as GitHub generates them."""
    headings = re.findall(r"^#+ (.*)$", prose(path), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", re.sub(r"\[(.*?)\]\(.*?\)", r"\1", heading)).strip().lower().replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("path", PAGES, ids=lambda path: path.name)
def test_every_link_resolves(path: Path) -> None:
    for target, anchor in LINK.findall(prose(path)):
        found = path.parent / target if target else path
        assert found.exists(), f"{path.name}: {target}"
        assert not anchor or anchor in anchors(found), f"{path.name}: {target}#{anchor}; there are {sorted(anchors(found))}"


@pytest.mark.parametrize("path", PAGES, ids=lambda path: path.name)
def test_every_file_that_is_named_exists(path: Path) -> None:
    missing = [place for place in PLACE.findall(prose(path)) if not list(ROOT.glob(place.rstrip("/")))]

    assert [] == missing


@pytest.mark.parametrize("path", PAGES, ids=lambda path: path.name)
def test_every_script_that_an_example_starts_exists(path: Path) -> None:
    scripts = {name for block in blocks(path.read_text("utf-8"), "sh") for name in re.findall(r"(?<![\w/])scripts/[\w./-]+", block.body)}

    assert [] == [name for name in scripts if not (ROOT / name).exists()]


@pytest.mark.parametrize("path", PAGES, ids=lambda path: path.name)
def test_every_name_that_is_said_to_be_in_a_file_is_defined_there(path: Path) -> None:
    for name, file in NAMED.findall(prose(path)):
        assert re.search(rf"^\s*((async )?def|class) {name}\b|^{name}\b.* = ", (ROOT / file).read_text("utf-8"), re.MULTILINE), (name, file)


def test_the_tests_of_the_dependencies_on_internals_exist() -> None:
    packages = ("cli", "cluster", "integrations", "primitives", "quorate", "scripts", "testkit", "transactions")
    sources = [path.read_text("utf-8") for package in packages for path in (ROOT / package).rglob("*.py")]
    paragraphs = [found for source in sources for found in re.findall(r'^Relies on internals of .*?"""', source, re.MULTILINE | re.DOTALL)]
    named = [re.findall(r"[\w/]+/\w+\.py", paragraph) for paragraph in paragraphs]

    assert named
    assert all(named)
    assert [] == [name for names in named for name in names if not (ROOT / name).exists()]


def linked_pages(path: Path) -> set[Path]:
    return {(path.parent / target).resolve() for target, _ in LINK.findall(prose(path))}


def test_every_page_is_in_the_index_to_which_the_readme_links() -> None:
    readme, index, api_index = ROOT / "README.md", ROOT / "docs/README.md", ROOT / "docs/reference/api/README.md"
    pages = set(PAGES) - linked_pages(api_index).intersection(api_index.parent.iterdir())

    assert index in linked_pages(readme)
    assert set() == pages - linked_pages(index) - {index, ROOT / "tests/README.md"}


@pytest.mark.parametrize("layer", LAYERS)
def test_the_map_names_every_package_under_its_layer(layer: str) -> None:
    [entry] = re.findall(rf"^{layer}/ .*(?:\n .*)*", (ROOT / "CONTRIBUTING.md").read_text("utf-8"), re.MULTILINE)
    packages = {path.parent.name for path in ROOT.glob(f"{layer}/*/__init__.py")}

    assert set() == packages - set(re.findall(r"\w+", entry))
