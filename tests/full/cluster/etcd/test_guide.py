"""The commands of docs/guides/etcd.md print what the page shows. Its other blocks configure the tests of Kubernetes and Patroni."""

import re

from tests.support.documentation.pages import page
from tests.support.documentation.tours import Tour, shape, steps, tour
from tests.support.etcd.servers import require

__all__ = ["tour"]

ADDRESS = re.compile(r"127\.0\.0\.1:\d+")


def test_the_commands_print_what_the_page_shows(tour: Tour) -> None:
    require("etcdctl")
    start, export, *others = steps(page("docs/guides/etcd.md"))
    tour.environment = {name: value for name, value in tour.environment.items() if not name.startswith("ETCDCTL_")} | {"no_proxy": "*"}
    printed = tour.run(start.command, codes=[0])
    assert shape(start.output) == shape(printed)
    actual = dict(zip(ADDRESS.findall(start.output), ADDRESS.findall(printed), strict=True))

    for step in others:
        command = ADDRESS.sub(lambda shown: actual.get(shown[0], shown[0]), f"{export.command}; {step.command}")
        compared = shape if step.varies else str
        assert compared(step.output) == compared(tour.run(command, codes=[0])), step.command
