"""Determines what a backup contains and what is missing from it.

The state of the default group lists every group that a service has created. A group that is in this list but not in the backup is missing.
This check works for backups written by any release.
"""

from dataclasses import dataclass, field
from enum import StrEnum

from quorate.cluster.replica.group_machine import GroupMachine
from quorate.cluster.replicated_log import ACCESS_GROUP
from quorate.cluster.security.access.accounts import Accounts


class UserInclusion(StrEnum):
    """Indicates whether a backup contains the users and roles of its cluster."""

    INCLUDED = "included"
    OMITTED = "omitted"
    NONE = "none"
    """The cluster did not use access control."""


@dataclass(slots=True)
class BackupContents:
    """A summary of a backup's contents, collected while its groups are read."""

    groups: set[str] = field(default_factory=set)
    created_groups: set[str] = field(default_factory=set)
    user_count: int = 0
    role_count: int = 0
    has_secrets: bool = False
    """Whether there are hashes of tokens or passwords. While a backup is taken from a running node: whether there may be any."""
    revisions: dict[str, int] = field(default_factory=dict)
    """The revision of each key-value group."""
    restore_warnings: list[str] = field(default_factory=list)

    def add(self, group: str, machine: GroupMachine) -> None:
        self.groups.add(group)
        self.created_groups.update(machine.created_groups)
        if (batching := machine.inner_hooks.batching) is not None:
            self.revisions[group] = batching.revision
        if warning := machine.inner_hooks.restore_warning():
            self.restore_warnings.append(warning)
        if isinstance(machine.inner, Accounts):
            self.user_count, self.role_count = len(machine.inner.users), len(machine.inner.roles)
            self.has_secrets = any(user.tokens or user.password for user in machine.inner.users.values())

    @property
    def missing_groups(self) -> list[str]:
        """The service groups that existed in the cluster but are missing from the backup."""
        return sorted(self.created_groups - self.groups)

    @property
    def users(self) -> UserInclusion:
        if ACCESS_GROUP in self.groups:
            return UserInclusion.INCLUDED
        return UserInclusion.OMITTED if ACCESS_GROUP in self.created_groups else UserInclusion.NONE
