"""Refuses an ORM object whose AT session has been undone with its savepoint or attempt.

Such an object still looks saved, so a retry that added it to another session would write nothing.
"""

from sqlalchemy import event
from sqlalchemy.orm import Session
from sqlalchemy.orm.util import object_state

from quorate.errors import BadRequest
from quorate.transactions.application.core.branches import Branches
from quorate.transactions.application.core.scopes import enclosing_scopes
from quorate.transactions.model.resources import BranchId

WRITTEN_BY = "quorate_written_by"
"""The key in an object's `InstanceState.info` for the gid and the branch id of its latest flush."""


def guard_objects(session: Session, branches: Branches, branch: BranchId) -> None:
    def mark(flushed: Session, *_: object) -> None:
        for instance in (*flushed.new, *flushed.dirty, *flushed.deleted):
            object_state(instance).info[WRITTEN_BY] = branch.gid, branch.branch

    def check(_: Session, instance: object) -> None:
        gid, id = object_state(instance).info.get(WRITTEN_BY, ("", ""))
        if gid == branch.gid and id in branches.withdrawn:
            raise BadRequest(
                f"this {type(instance).__name__} object looks saved, but its changes were undone with a failed attempt or savepoint; "
                "create or load the object again in each attempt"
            )

    if enclosing_scopes.get():
        event.listen(session, "after_flush", mark)
    if branches.withdrawn:
        event.listen(session, "before_attach", check)
