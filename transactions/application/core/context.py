"""What the transaction objects that applications hold have in common."""

from quorate.enclosing import must_be_awaited
from quorate.transactions.application.core.branches import Branches
from quorate.transactions.application.core.host import ActionHost, TransactionHost
from quorate.transactions.model.errors import Outcome


class TransactionContext:
    """A global transaction in a process that began or joined it."""

    def __init__(self, branches: Branches) -> None:
        self._branches = branches
        self._registrar = branches.registrar
        self._life = branches.life
        self._host: ActionHost = TransactionHost(branches)
        self._outer: ActionHost | None = None
        """The host that was current when the block was entered."""

    @property
    def gid(self) -> str:
        """The id of the global transaction."""
        return self._life.gid

    @property
    def outcome(self) -> Outcome:
        """The `Outcome`, which is `UNDECIDED` until the block has ended."""
        return self._life.outcome

    @property
    def differences(self) -> tuple[str, ...]:
        """The branches that have not followed the decision."""
        return self._life.differences

    @must_be_awaited
    async def send(self, topic: str, body: object, *, key: str = "", id: str = "") -> None:
        """Publishes a message if and only if the transaction commits. See `Coordinator.send` for the arguments."""
        await self._branches.send(topic, body, key=key, id=id)
