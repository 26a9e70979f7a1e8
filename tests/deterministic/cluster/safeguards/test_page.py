"""docs/ablations-cluster.md has the rows that are tested."""

import re

from tests.deterministic.cluster.safeguards import test_access, test_callers, test_operation
from tests.integration.cluster.safeguards import test_certificates
from tests.support.documentation.pages import page


def test_the_page_names_each_ablation_with_its_seed_and_violation():
    tested = test_access.ABLATIONS | {
        name: ablation for tests in (test_callers, test_certificates, test_operation) for name, (_, ablation) in tests.ROWS.items()
    }
    rows = re.findall(r"^\| (\w+) \|.*\| (\d+) \| (.*) \|$", page("docs/ablations-cluster.md"), re.MULTILINE)

    assert {(name, each.seed, each.caught_by.partition(":")[0]) for name, each in tested.items()} == {
        (name, int(seed), violation) for name, seed, violation in rows
    }
