"""Determines what a backup contains and what is missing from it.

The state of the default group lists the groups that services have created. A backup therefore shows which of those groups it omits,
regardless of the release that wrote it.
"""

from dataclasses import dataclass, field
from enum import StrEnum

from quorate.cluster.replica.group_machine import GroupMachine
from quorate.cluster.replicated_log import ACCESS_GROUP
from quorate.cluster.security.access.accounts import Accounts


class Users(StrEnum):
    """Indicates whether a backup contains the users and roles of its cluster."""

    INCLUDED = "included"
    OMITTED = "omitted"
    NONE = "none"
    """The cluster did not use access control."""


@dataclass(slots=True)
class Contents:
    """A summary of a backup's contents, collected while its groups are read."""

    groups: set[str] = field(default_factory=set)
    founded: set[str] = field(default_factory=set)
    user_count: int = 0
    role_count: int = 0

    def add(self, group: str, machine: GroupMachine) -> None:
        self.groups.add(group)
        self.founded.update(machine.founded)
        if isinstance(machine.inner, Accounts):
            self.user_count, self.role_count = len(machine.inner.users), len(machine.inner.roles)

    @property
    def missing_groups(self) -> list[str]:
        """The service groups that existed in the cluster but are missing from the backup."""
        return sorted(self.founded - self.groups)

    @property
    def users(self) -> Users:
        if ACCESS_GROUP in self.groups:
            return Users.INCLUDED
        return Users.OMITTED if ACCESS_GROUP in self.founded else Users.NONE
