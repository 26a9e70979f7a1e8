"""The service whose group holds users and roles. Nobody but administrators reads or writes it, whatever a role says of its keys."""

from collections.abc import Iterable
from typing import TYPE_CHECKING, ClassVar

from quorate.cluster.node.services import Service
from quorate.cluster.replicated_log import ACCESS_GROUP
from quorate.cluster.security.access.accounts import Accounts, describe
from quorate.cluster.wire.needs import ADMINISTRATOR, Permission, Verb, audited

if TYPE_CHECKING:  # see quorate.cluster.node.services
    from quorate.cluster.replica.replica import Replica


class AccessService(Service):
    """Its group is founded once access is controlled, and hosted from then on."""

    name = "access"
    groups: ClassVar[tuple[str, ...]] = (ACCESS_GROUP,)

    @classmethod
    def machine(cls) -> Accounts:
        return Accounts()

    def needs_to_propose(self, replica: "Replica", command: bytes) -> Iterable[Permission]:
        return audited(describe(command), Verb.ADMINISTER)

    def needs_to_query(self, replica: "Replica", query: bytes) -> Iterable[Permission]:
        return ADMINISTRATOR
