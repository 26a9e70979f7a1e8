"""docs/internals/cluster-ablations.md has the rows that are tested."""

import re

from tests.deterministic.cluster.safeguards import access_ablations, caller_ablations, operation_ablations
from tests.integration.cluster.safeguards import certificate_ablations
from tests.support.cluster.safeguards.campaign import rows_of
from tests.support.documentation.pages import page


def test_the_page_names_each_ablation_with_its_violation():
    by_campaign = (caller_ablations, certificate_ablations, operation_ablations)
    tested = access_ablations.ABLATIONS | {name: row for each in by_campaign for name, (_, row) in rows_of(each.ABLATIONS).items()}
    rows = re.findall(r"^\| (?!Ablation )(\w+) \|.*\| (.*) \|$", page("docs/internals/cluster-ablations.md"), re.MULTILINE)

    assert {(name, each.caught_by.partition(":")[0]) for name, each in tested.items()} == set(rows)
