"""A membership change is applied to every group in order and once, and its progress is reported."""

from typing import Any

import pytest

from quorate.cli.cluster.every_group import in_every_group
from quorate.cli.exits import HintedError
from quorate.errors import ChangeRefused


class Status:
    def __init__(self, groups: list[str]) -> None:
        self.groups = dict.fromkeys(groups)


class Cluster:
    """Groups by name. `done` lists the groups that already have the change."""

    def __init__(self, *names: str, done: set[str] | None = None, broken: str = "") -> None:
        self.names, self.done, self.broken = list(names), done or set(), broken
        self.asked: list[str] = []

    async def status(self) -> Status:
        return Status(self.names)

    def group(self, name: str) -> Group:
        return Group(self, name)


class Group:
    def __init__(self, cluster: Cluster, name: str) -> None:
        self.cluster, self.name = cluster, name


async def change(group: Any) -> str:
    name = group.name if isinstance(group, Group) else "the one that was named"
    group_of = group.cluster if isinstance(group, Group) else group
    group_of.asked.append(name)
    if name == group_of.broken:
        raise ChangeRefused("no")
    return name


async def is_done(group: Any) -> bool:
    return group.name in group.cluster.done


async def test_the_default_group_is_changed_last_and_completed_groups_are_skipped() -> None:
    cluster = Cluster("default", "users", "orders", "stock", done={"stock"})

    assert "default" == await in_every_group(cluster, "", change, is_done)  # type: ignore[arg-type]
    assert ["orders", "users", "default"] == cluster.asked


async def test_only_the_named_group_or_the_only_group_is_changed() -> None:
    named, single = Cluster("default", "users"), Cluster("default")
    await in_every_group(named, "users", change, is_done)  # type: ignore[arg-type]
    await in_every_group(single, "", change, is_done)  # type: ignore[arg-type]

    assert [["the one that was named"]] * 2 == [named.asked, single.asked]


async def test_a_partial_change_reports_its_progress_and_the_remedy() -> None:
    cluster = Cluster("default", "orders", "users", broken="users")
    with pytest.raises(HintedError) as stopped:
        await in_every_group(cluster, "", change, is_done)  # type: ignore[arg-type]

    assert "the change was applied in orders, but not in users: no" == str(stopped.value.error)
    assert "the same command again" in stopped.value.hint
    assert ["orders", "users"] == cluster.asked


async def test_a_refusal_before_any_change_is_reported_unchanged() -> None:
    cluster = Cluster("default", "orders", broken="orders")
    with pytest.raises(ChangeRefused):
        await in_every_group(cluster, "", change, is_done)  # type: ignore[arg-type]


async def test_the_default_group_answers_if_all_groups_are_already_changed() -> None:
    cluster = Cluster("default", "orders", done={"default", "orders"}, broken="default")
    with pytest.raises(ChangeRefused):
        await in_every_group(cluster, "", change, is_done)  # type: ignore[arg-type]
