"""The catalogue lists every ablation, and docs/internals/cluster-ablations.md shows only examples that are tested."""

import re

from tests.deterministic.cluster.safeguards import catalogue
from tests.support.cluster.safeguards.campaign import rows_of
from tests.support.documentation.pages import page

ROWS = rows_of(catalogue.ABLATIONS)


def test_the_examples_of_the_page_are_ablations_with_their_violations():
    examples = re.findall(r"^\| `(\w+)` \| (.*) \| (.*) \|$", page("docs/internals/cluster-ablations.md"), re.MULTILINE)

    assert examples
    assert [(name, ROWS[name][1].safeguard, ROWS[name][1].violation) for name, _, _ in examples] == examples


def test_the_catalogue_prints_each_ablation_under_a_name_of_its_own(capsys):
    catalogue.main()

    assert list(ROWS) == re.findall(r"^  (\w+): \S.*: \w", capsys.readouterr().out, re.MULTILINE)
