"""A replay sees the classes that the first execution saw, even if their module has not been loaded yet, or else it stops."""

import sys
from importlib import import_module, invalidate_caches

import pytest

from quorate.errors import REGISTRY, BadRequest
from quorate.transactions.application.sagas.failures import exception_of, pack_refusal
from quorate.transactions.model.sagas.records import Step, StepKind, StepState
from quorate.transactions.model.sagas.values import decode, encode

CLASSES = """
from dataclasses import dataclass
from enum import StrEnum
from quorate.transactions import Refused
class LazilyDeclined(Refused): pass
class Method(StrEnum): CARD = "card"
@dataclass
class Receipt: cents: int
"""
IMPORTS = {
    "lazy import lazy_payments.classes": True,
    "lazy import lazy_payments": True,
    "lazy from lazy_payments import classes": True,
    "lazy from lazy_payments.classes import Method": True,
    "def step(): import lazy_payments": False,
}
"""Whether each way to import a module lets a new process find it."""


def forget():
    REGISTRY.pop("LazilyDeclined", None)
    for name in [name for name in (*sys.modules, *sys.lazy_modules) if name.startswith("lazy_")]:
        sys.modules.pop(name, None)
        sys.lazy_modules.discard(name)


@pytest.mark.parametrize("name", ["LazilyDeclined", "Method", "Receipt"])
@pytest.mark.parametrize("statement", IMPORTS)
def test_a_replay_has_the_stored_class_or_stops(tmp_path, monkeypatch, request, statement, name):
    (tmp_path / "lazy_payments").mkdir()
    (tmp_path / "lazy_payments/__init__.py").write_text("from lazy_payments import classes")
    (tmp_path / "lazy_payments/classes.py").write_text(CLASSES)
    (tmp_path / "lazy_shop.py").write_text(statement)
    monkeypatch.syspath_prepend(tmp_path)
    invalidate_caches()
    request.addfinalizer(forget)
    value = getattr(import_module("lazy_payments.classes"), name)("card")
    is_refusal = isinstance(value, Exception)
    data = pack_refusal(value) if is_refusal else encode("the result", value)
    forget()
    import_module("lazy_shop")

    def replay():
        return exception_of(Step(StepKind.ACTION, "charge", 0, state=StepState.REFUSED, value=data)) if is_refusal else decode(data)

    assert "lazy_payments" not in sys.modules
    if IMPORTS[statement]:
        assert type(replay()) is getattr(sys.modules["lazy_payments.classes"], name)
    else:
        with pytest.raises(BadRequest, match=f"lazy_payments.classes.{name}.*; import"):
            replay()
