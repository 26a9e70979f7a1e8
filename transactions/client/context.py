"""The base class of the transaction objects that applications hold. It only forwards the members that earlier releases have promised."""

from quorate._renamed import RenamedMembers, forwarded_attribute, forwarded_method
from quorate.enclosing import must_be_awaited
from quorate.transactions.at import row_locks
from quorate.transactions.client.branches import Branches
from quorate.transactions.client.host import ActionHost, TransactionHost
from quorate.transactions.client.life_cycle import LifeCycle, Status
from quorate.transactions.client.registrar import Registrar
from quorate.transactions.client.scopes import ScopeTree
from quorate.transactions.errors import Outcome


class TransactionContext(RenamedMembers):
    """A global transaction in a process that began or joined it."""

    def __init__(self, branches: Branches) -> None:
        self._branches, self._registrar, self._life = branches, branches.registrar, branches.life
        self._host = TransactionHost(branches)
        self._outer: ActionHost | None = None
        """The host that was current when the block was entered."""

    gid: str = forwarded_attribute("_life.gid", "The id of the global transaction.")
    outcome: Outcome = forwarded_attribute("_life.outcome", "The `Outcome`, which is `UNDECIDED` until the block has ended.")
    differences: tuple[str, ...] = forwarded_attribute("_life.differences", "The branches that have not followed the decision.")
    is_preparing = property(lambda self: self._life.status is Status.PREPARING, doc=":meta private:")
    after_commit = forwarded_attribute("_life.after_commit")
    ended_by = forwarded_attribute("_life.ended_by")
    is_closed = forwarded_attribute("_life.is_closed")
    left = forwarded_attribute("_life.left")
    log = forwarded_attribute("_life.log")
    ordinal = forwarded_attribute("_life.ordinal")
    until = forwarded_attribute("_life.until")
    failure = forwarded_attribute("_life.scopes.failure")
    working_tasks = forwarded_attribute("_life.scopes.working_tasks")
    branches = forwarded_attribute("_registrar.branches")
    can_be_decided_here = forwarded_attribute("_registrar.can_be_decided_here")
    local = forwarded_attribute("_registrar.local")
    lock_s = forwarded_attribute("_registrar.lock_s")
    participants = forwarded_attribute("_registrar.participants")
    phases = forwarded_attribute("_registrar.phases")
    refused = forwarded_attribute("_registrar.refused")
    votes = forwarded_attribute("_registrar.votes")
    open_branches = forwarded_attribute("_branches.open")
    interrupt = forwarded_method(ScopeTree.cancel_actions, "_life.scopes")
    check_open = forwarded_method(LifeCycle.check_open, "_life")
    fail = forwarded_method(LifeCycle.fail, "_life")
    mark_last_step = forwarded_method(LifeCycle.mark_last_step, "_life")
    announce = forwarded_method(Registrar.announce, "_registrar")
    mark_no_effect = forwarded_method(Registrar.mark_no_effect, "_registrar")
    store_result = forwarded_method(Registrar.store_result, "_registrar")
    write_branches = forwarded_method(Registrar.write_branches, "_registrar")
    write_lock = forwarded_method(Registrar.write_lock, "_registrar")
    check_free = forwarded_method(row_locks.check_free, "_registrar")
    lock = forwarded_method(row_locks.lock, "_registrar")
    abandon = forwarded_method(Branches.abandon, "_branches")
    check_compatible = forwarded_method(Branches.check_compatible, "_branches")
    defer = forwarded_method(Branches.defer, "_branches")
    idle_work = forwarded_method(Branches.idle_work, "_branches")
    interruptible = forwarded_method(Branches.interruptible, "_branches")
    leftovers = forwarded_method(Branches.leftovers, "_branches")
    next_branch = forwarded_method(Branches.next_branch, "_branches")
    prepare = forwarded_method(Branches.prepare, "_branches")
    register_action = forwarded_method(Branches.register_action, "_branches")
    work_on = forwarded_method(Branches.work_on, "_branches")

    @must_be_awaited
    async def send(self, topic: str, body: object, *, key: str = "", id: str = "") -> None:
        """Publishes a message if and only if the transaction commits. See `Coordinator.send` for the arguments."""
        await self._branches.send(topic, body, key=key, id=id)
