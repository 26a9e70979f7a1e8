"""The page at a glance in a real browser: it is live, fits a phone, fetches nothing from elsewhere, and says if the cluster can write."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from quorate.cluster.cli.overview import NodeView, View
from quorate.cluster.client.status import GroupStatus, MemberStatus, NodeStatus
from quorate.cluster.dashboard.page import render
from quorate.cluster.runtime.services import Fact
from tests.full.browser.chromium import Phone, missing, opened, phone
from tests.support.cluster.processes import running_cluster
from tests.support.waiting import until

reason = missing()
pytestmark = pytest.mark.skipif(bool(reason), reason=f"browser: {reason}")

MEMBERS = tuple(MemberStatus(name=f"n{number}", number=number, storage=f"disk-n{number}") for number in (1, 2, 3))


FACTS = (
    Fact("Transactions", "3 unfinished, the oldest since 2 h", is_alarming=True, path="/transactions"),
    Fact("Locks", "<script>alert(1)</script>"),
)


def node(name: str, role: str, *, answers: bool = True, is_low: bool = False) -> NodeView:
    group = GroupStatus(role=role, term=2, leader="n1", leadership_ms=61_000, members=MEMBERS, refuses_writes=is_low)
    status = NodeStatus(
        node=name,
        storage=f"disk-{name}",
        cluster="shop",
        version="0.1.0",
        disk_free_bytes=1 << 28,
        is_low_on_disk=is_low,
        data_directory="/volumes/" + "long" * 30,
        last_backup_unix_ms=1_800_000_000_000 - 27 * 3_600_000,
        sync_p99_us=250_000,
        groups={"default": group},
    )
    return NodeView(name, f"10.0.0.{name[1:]}:7001", status if answers else None, "" if answers else "down")


VIEWS = {
    "1 more may fail": [node("n1", "leader"), node("n2", "follower"), node("n3", "follower")],
    "0 more may fail": [node("n1", "leader"), node("n2", "follower"), node("n3", "", answers=False)],
    "shop cannot write": [node("n1", "candidate"), node("n2", "", answers=False), node("n3", "", answers=False)],
    "n1 waits for n2": [],
}


@pytest.fixture
def tab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Phone]:
    with phone(tmp_path_factory.mktemp("phone")) as made:
        yield made


def show(tab: Phone, page: str, folder: Path) -> None:
    """Without its script, which would ask a node that is not there."""
    (file := folder / "phone.html").write_text(page[: page.rindex("<script>")], "utf-8")
    tab.open(file.as_uri())


@pytest.mark.parametrize("words", VIEWS)
def test_the_page_says_what_matters_and_fits_a_window_and_a_phone(tmp_path: Path, tab: Phone, words: str) -> None:
    page = render(
        View(VIEWS[words], is_local=False), FACTS, node="n1", unix_ms=1_800_000_000_000, notice="" if VIEWS[words] else "n1 waits for n2"
    )
    found = opened(page, tmp_path)
    show(tab, page, tmp_path)

    assert ([], [], [], 0) == (found.errors, found.violations, found.resources, found.too_wide)
    assert [] == tab.problems()
    assert words in found.text
    assert words in tab.text()
    assert "<script>alert(1)</script>" in found.text
    assert not VIEWS[words] or "n1 has 256 MiB left on its disk" in found.text


def test_low_disks_and_an_old_backup_are_alarms(tmp_path: Path, tab: Phone) -> None:
    nodes = [node("n1", "leader", is_low=True), node("n2", "follower", is_low=True), node("n3", "follower")]
    page = render(View(nodes, is_local=False), (), node="n1", unix_ms=1_800_000_000_000)
    show(tab, page, tmp_path)

    assert [] == tab.problems()
    assert "shop cannot write" in tab.text()
    assert "n2 is low on disk: 256 MiB are free for /volumes/" in tab.text()
    assert 'Last backup</dt>\n<dd class="alarming">' in page


async def test_the_page_of_a_real_node_changes_by_itself_and_says_when_that_node_is_gone(tmp_path: Path, tab: Phone) -> None:
    async def shows(words: str, *, answers: bool) -> None:
        await until(
            lambda: words in (text := tab.text()) and answers == ("No answer" not in text), f"the page says {words!r}", blocking=True
        )
        assert [] == tab.problems()

    with running_cluster(tmp_path / "cluster") as cluster:
        tab.open(f"http://{cluster.http_address('n1')}/")
        await shows("1 more may fail", answers=True)
        cluster.kill("n2")
        await shows("0 more may fail", answers=True)
        cluster.kill("n1")
        await shows("No answer from n1", answers=False)

    assert "no answer - quorate" == tab.evaluate("document.title")
