"""The service whose group stores users and roles.

Only administrators can read or write the group, regardless of the permissions that roles grant.
"""

from collections.abc import Iterable
from typing import ClassVar

from quorate.cluster.node.services import Service
from quorate.cluster.replicated_log import ACCESS_GROUP
from quorate.cluster.security.access.accounts import Accounts, describe
from quorate.cluster.wire.permissions import ADMINISTRATOR, Permission, Verb, audited
lazy from quorate.cluster.replica.replica import Replica


class AccessService(Service):
    """Provides the access group, which is created when access control is first enabled and is hosted from then on."""

    name = "access"
    groups: ClassVar[tuple[str, ...]] = (ACCESS_GROUP,)

    @classmethod
    def machine(cls) -> Accounts:
        return Accounts()

    def needs_to_propose(self, replica: Replica, command: bytes) -> Iterable[Permission]:
        return audited(describe(command), Verb.ADMINISTER)

    def needs_to_query(self, replica: Replica, query: bytes) -> Iterable[Permission]:
        return ADMINISTRATOR
