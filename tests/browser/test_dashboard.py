"""The page at a glance in a real browser: it fits a phone, fetches nothing from elsewhere, and says first whether the cluster can write."""

from pathlib import Path

import pytest

from quorate.cluster.cli.overview import NodeView, View
from quorate.cluster.client.status import GroupStatus, MemberStatus, NodeStatus
from quorate.cluster.dashboard.page import render
from quorate.cluster.runtime.services import Fact
from tests.browser.chromium import missing, opened

reason = missing()
pytestmark = [pytest.mark.browser, pytest.mark.skipif(bool(reason), reason=f"browser: {reason}")]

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


@pytest.mark.parametrize("words", VIEWS)
@pytest.mark.parametrize("width", [1280, 500])
def test_the_page_says_what_matters_and_fits_its_window(tmp_path: Path, words: str, width: int) -> None:
    page = render(
        View(VIEWS[words], is_local=False), FACTS, node="n1", unix_ms=1_800_000_000_000, notice="" if VIEWS[words] else "n1 waits for n2"
    )
    found = opened(page, tmp_path, width=width)

    assert ([], [], [], 0) == (found.errors, found.violations, found.resources, found.too_wide)
    assert words in found.text
    assert "<script>alert(1)</script>" in found.text
    assert not VIEWS[words] or "n1 has 256 MiB left on its disk" in found.text


def test_low_disks_and_an_old_backup_are_alarms(tmp_path: Path) -> None:
    nodes = [node("n1", "leader", is_low=True), node("n2", "follower", is_low=True), node("n3", "follower")]
    page = render(View(nodes, is_local=False), (), node="n1", unix_ms=1_800_000_000_000)
    found = opened(page, tmp_path, width=500)

    assert 0 == found.too_wide
    assert "shop cannot write" in found.text
    assert "n2 is low on disk: 256 MiB are free for /volumes/" in found.text
    assert 'Last backup</dt>\n<dd class="alarming">' in page
