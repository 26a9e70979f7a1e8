"""The actions that the project discovers. A test can add its own behaviour to a phase with `hooks`."""

from collections.abc import Callable

from quorate.django import action, client, coordinator
from quorate.sync import Lock
from shop.models import Entry

hooks: dict[str, Callable[[], object]] = {}
import_time_lock = Lock("created at import time", on=client, timeout=0)


def record(phase: str, name: str) -> object:
    Entry.objects.create(text=f"{phase} {name}")
    return hooks.get(phase, lambda: name.upper())()


@action
def reserve(name: str) -> object:
    return record("try", name)


@reserve.confirm
def confirm(name: str) -> None:
    record("confirm", name)


@reserve.cancel
def cancel(name: str) -> None:
    record("cancel", name)


@action(using="default")
def debit(name: str) -> None:
    record("debit", name)


@debit.cancel
def credit(name: str) -> None:
    record("credit", name)


@coordinator.action
def book(name: str) -> None:
    record("book", name)


@book.cancel
def unbook(name: str) -> None:
    record("unbook", name)


@coordinator.action
def hold() -> None:
    hooks["hold"]()


@hold.cancel
def release() -> None:
    Entry.objects.create(text="release")


@coordinator.action
def announce(name: str) -> None:
    record("announce", name)
