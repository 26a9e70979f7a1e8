"""The encoding of the values that the log stores for confirm and cancel handlers."""

import sys
from collections import Counter, OrderedDict, defaultdict, namedtuple
from dataclasses import InitVar, dataclass, field
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from enum import Enum, Flag, IntEnum, IntFlag, StrEnum, auto
from functools import cached_property
from types import ModuleType
from typing import NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from django.db.models import Model, TextChoices
from django.db.models.utils import create_namedtuple_class
from django.utils.datastructures import MultiValueDict
from django.utils.safestring import SafeString
from msgpack import ExtType, Timestamp, packb
from pydantic import BaseModel, Field, HttpUrl, PrivateAttr, RootModel, SecretStr, field_validator
from sqlalchemy.orm import DeclarativeBase, Mapped, MappedAsDataclass, mapped_column
from werkzeug.datastructures import CombinedMultiDict, ImmutableMultiDict, MultiDict

from quorate.errors import BadRequest
from quorate.transactions import Outcome
from quorate.transactions.model import values
from quorate.transactions.model.sagas.records import RunState
from quorate.transactions.model.sagas.values import encode
from quorate.transactions.model.values import TYPED, pack_arguments, pack_value, unpack_value

Colour = Enum("Colour", {"RED": object()})
Level = IntEnum("Level", ["LOW", "HIGH"])
Size = StrEnum("Size", ["SMALL"])
Access = Flag("Access", ["READ", "WRITE"])
Bits = IntFlag("Bits", ["FIRST"])


class Status(TextChoices):
    PAID = "paid", "Paid"


class Seat(NamedTuple):
    row: int
    letter: str


class Sku(str):
    __slots__ = ()


class Cents(int): ...


class Basket(list[object]): ...


class Tags(RootModel[list[str]]): ...


@dataclass(frozen=True, slots=True)
class Price:
    amount: Decimal


@dataclass
class Line:
    class Unit(Enum):
        PIECE = auto()

    price: Price
    count: int
    factor: InitVar[int]
    total: Decimal = field(init=False)

    def __post_init__(self, factor: int) -> None:
        self.count *= factor
        self.total = self.price.amount * self.count
        self.note = "not a field"

    @cached_property
    def connection(self) -> object:
        return object()


class Customer(BaseModel, extra="allow"):
    id: UUID = Field(alias="customerId")
    visits: int = 0
    since: date | None = None
    _token: str = PrivateAttr("")

    @field_validator("visits")
    @classmethod
    def count_this_visit(cls, visits: int) -> int:
        return visits + 1


class Webhook(BaseModel):
    url: HttpUrl
    token: SecretStr | None = None


class Seasonal(tzinfo):
    """A time zone with daylight saving time, as dateutil and pytz have them."""

    def utcoffset(self, at: datetime | None) -> timedelta | None:
        return at and timedelta(hours=1 + (3 < at.month < 11))


class Precise(datetime):
    """A datetime with more digits, as in pandas."""

    def __ne__(self, other: object) -> bool:
        return True


class Labels(frozendict):
    pass


BERLIN = ZoneInfo("Europe/Berlin")
VALUES = [
    *(UUID(int=7), Decimal("9.90"), Decimal("-0E+3"), 2**64, -(2**63) - 1, -(2**200), date(2030, 1, 2), timedelta(-1, 2, 3)),
    *(time(1, 2, 3, 4), time(1, tzinfo=BERLIN), datetime.max, datetime(2030, 1, 2, tzinfo=UTC)),
    *(datetime(2030, 10, 27, 2, 30, tzinfo=BERLIN, fold=1), datetime(2030, 1, 2, tzinfo=timezone(timedelta(hours=-5), "EST"))),
    *((), (1, [2, (3,)]), {1}, frozenset({(1, 2)}), ["tuple", (1,)], (ExtType(1, b"x"), Timestamp(1), True, None, 1.5, b"x")),
    *(Colour.RED, Level.HIGH, Size.SMALL, Access.READ | Access.WRITE, Access(0), Bits(9), Status.PAID, Line.Unit.PIECE),
    *(Seat(12, "A"), Sku("a"), Cents(5), Basket([(1,)]), SafeString("<b>"), OrderedDict(b=1, a=2), Counter("aab")),
    *(Line(Price(Decimal("1.5")), 2, 3), {Price(Decimal(1)): 1, (1, 2): 2, UUID(int=1): 3, Level.LOW: 4}),
    *(Customer(customerId=UUID(int=7), visits=1, extra=(1,)), Tags(["a"]), Webhook(url="https://example.com/a?b")),
    *(defaultdict(list, a=[1]), defaultdict(None, a=1), defaultdict(Counter, a=Counter("b"))),
    *(frozendict(a=1), [{"a": frozendict(b=[1])}], {frozendict(a=1): 2}, {frozendict(a=(1,))}, Labels(a=1)),
]


@pytest.mark.parametrize("value", VALUES, ids=lambda value: type(value).__name__)
def test_a_value_is_restored_with_its_types(value: object) -> None:
    restored = unpack_value(pack_value(value))

    assert (value, type(value), repr(value)) == (restored, type(restored), repr(restored))


def test_a_multi_value_dict_keeps_all_of_its_values() -> None:
    pairs = [("a", 1), ("a", 2)]
    for form in MultiValueDict({"a": [1, 2]}), MultiDict(pairs), ImmutableMultiDict(pairs), CombinedMultiDict([MultiDict(pairs)]):
        [restored], _ = unpack_value(pack_arguments("book", [form], {}))

        assert (form, type(form), form["a"], [1, 2]) == (restored, type(restored), restored["a"], restored.getlist("a"))


@pytest.mark.parametrize(("value", "count"), [("x" * 100, 900), (1000, 30_000)])
def test_a_multi_value_dict_is_refused_if_only_one_value_of_each_key_would_fit(value: object, count: int) -> None:
    form = MultiDict([("a", value)] * count)
    for each in form, MultiValueDict({"a": [value] * count}), CombinedMultiDict([form]):
        with pytest.raises(BadRequest, match="at most"):
            pack_arguments("book", [{"forms": [each]}], {})


def test_arguments_that_fit_the_log_only_without_their_types_are_refused() -> None:
    with pytest.raises(BadRequest, match="with their types they must be at most"):
        pack_arguments("book", [[(1, 2)] * 10_000], {})


def test_attributes_that_are_not_fields_are_restored_except_for_cached_properties() -> None:
    line, customer = Line(Price(Decimal(1)), 1, 1), Customer(customerId=UUID(int=7))
    customer._token = "secret"
    assert line.connection

    restored_line, restored_customer = unpack_value(pack_value([line, customer]))

    assert ("not a field", "secret", {"id"}) == (restored_line.note, restored_customer._token, restored_customer.model_fields_set)


def test_plain_values_keep_the_encoding_of_earlier_releases() -> None:
    stored = packb((("tuple", (1, 2), ExtType(0, b"")), {"seats": {12: None}}))
    arguments = [["tuple", [1, 2], ExtType(0, b"")], {"seats": {12: None}}]

    assert (arguments, stored) == (unpack_value(stored), pack_value(arguments))


def test_a_named_tuple_without_an_importable_class_keeps_its_fields() -> None:
    for row in namedtuple("Row", ["id", "count(*)"], rename=True)(1, 2), create_namedtuple_class("id", "total")(1, Decimal(2)):
        restored = unpack_value(pack_value(row))

        assert (row, row._asdict()) == (restored, restored._asdict())


def test_a_subclass_that_cannot_be_restored_is_refused() -> None:
    class Point(NamedTuple):
        x: int

        def norm(self) -> None: ...

    with_state = Basket([1])
    with_state.owner = object()
    for value in Point(1), IntEnum("Local", ["ONE"]).ONE, with_state, defaultdict(lambda: 1):
        with pytest.raises(BadRequest, match=f"the arguments of book .*{type(value).__name__}"):
            pack_arguments("book", [value], {})
        with pytest.raises(BadRequest):
            pack_value(value)


def test_a_value_that_cannot_be_restored_is_refused_with_advice() -> None:
    @dataclass
    class Local: ...

    class Base(MappedAsDataclass, DeclarativeBase): ...

    class Order(Base):
        __tablename__ = "orders"
        id: Mapped[int] = mapped_column(primary_key=True)

    cycle: list[object] = []
    cycle.append(cycle)
    for value, advice in [
        (Local(), "define it at the top level"),
        (Order(1), "pass its primary key"),
        (object.__new__(Model), "pass its primary key"),
        (cycle, "contains itself"),
        (Price(print), "Price.amount, the type builtin_function_or_method is not supported"),
        (Webhook(url="https://example.com", token="a"), "Webhook.token, the type SecretStr"),
        (datetime(2030, 1, 2, tzinfo=Seasonal()), "use `zoneinfo.ZoneInfo"),
        (time(1, tzinfo=Seasonal()), "use `zoneinfo.ZoneInfo"),
        (Precise(2030, 1, 2), "holds more than a datetime"),
    ]:
        with pytest.raises(BadRequest, match=advice):
            pack_value([value])


def load(monkeypatch: pytest.MonkeyPatch, source: str, name: str = "shop") -> ModuleType:
    """Runs `source` as the file shop.py, under the given module name."""
    module = ModuleType(name)
    module.__file__ = "shop.py"
    monkeypatch.setitem(sys.modules, name, module)
    imports = "from dataclasses import *; from enum import *; from typing import NamedTuple; from pydantic import BaseModel\n"
    exec(imports + source, vars(module))
    return module


@pytest.mark.parametrize("head", ["@dataclass(slots=True)\nclass Item:", "class Item(NamedTuple):", "class Item(BaseModel):"])
def test_a_class_may_gain_a_field_with_a_default_but_other_changes_are_reported(monkeypatch: pytest.MonkeyPatch, head: str) -> None:
    stored = pack_value(load(monkeypatch, f"{head} id: int").Item(id=1))

    assert load(monkeypatch, f"{head} id: int; count: int = 2").Item(id=1, count=2) == unpack_value(stored)
    for fields, problem in ("id: int; count: int", "give the field a default"), ("key: int = 0", "has no field id"):
        load(monkeypatch, f"{head} {fields}")
        with pytest.raises(BadRequest, match=problem):
            unpack_value(stored)


def test_members_keep_their_meaning_when_an_enumeration_is_renumbered(monkeypatch: pytest.MonkeyPatch) -> None:
    old = load(monkeypatch, "class Access(Flag): READ = auto(); WRITE = auto()").Access
    stored = pack_value([old.READ, old.READ | old.WRITE])
    new = load(monkeypatch, "class Access(Flag): LIST = auto(); READ = auto(); WRITE = auto()").Access

    assert [new.READ, new.READ | new.WRITE] == unpack_value(stored)


@pytest.mark.parametrize("module", ["shop", "company.shop"])
@pytest.mark.parametrize("is_written_by_script", [True, False])
def test_a_script_and_the_module_of_its_name_share_their_classes(module: str, is_written_by_script: bool) -> None:
    source = "@dataclass\nclass Item: id: int"
    writer, reader = ("__main__", module) if is_written_by_script else (module, "__main__")
    with pytest.MonkeyPatch.context() as process:
        stored = pack_value(load(process, source, writer).Item(1))
    with pytest.MonkeyPatch.context() as process:
        load(process, "", "unrelated.shop")
        assert load(process, source, reader).Item(1) == unpack_value(stored)


def test_a_missing_class_is_reported_unless_its_built_in_type_can_stand_in(monkeypatch: pytest.MonkeyPatch) -> None:
    shop = load(monkeypatch, "class Plain(Enum): ONE = 1\nclass Number(IntEnum): ONE = 1")
    plain, number = pack_value(shop.Plain.ONE), pack_value(shop.Number.ONE)
    monkeypatch.delitem(sys.modules, "shop")

    assert 1 == unpack_value(number)
    with pytest.raises(BadRequest, match=r"the class shop\.Plain is not imported"):
        unpack_value(plain)


@pytest.mark.parametrize("kind", ["enum", "namedtuple", "subclass", "dataclass", "pydantic", "url"])
@pytest.mark.parametrize("target", [("shop", "function"), ("shop", "Other"), ("shop", "lazy"), ("this", "s")])
def test_decoding_runs_no_code_that_the_data_names(monkeypatch: pytest.MonkeyPatch, kind: str, target: tuple[str, str]) -> None:
    source = "calls = []\ndef function(*args): calls.append(args)\nclass Other: __new__ = function\n__getattr__ = function"
    shop = load(monkeypatch, source)

    with pytest.raises(BadRequest, match="cannot be decoded"):
        unpack_value(TYPED + packb([kind, [*target, False], None, None]))

    assert ([], False) == (shop.calls, "this" in sys.modules)


@dataclass
class Holder:
    content: object


class Form(BaseModel, extra="allow"):
    content: object = None
    _hidden: object = PrivateAttr(None)


def with_private(content: object) -> Form:
    form = Form()
    form._hidden = content
    return form


WRAPPERS = [
    list,
    set,
    frozenset,
    Basket,
    dict.fromkeys,
    frozendict.fromkeys,
    Holder,
    lambda content: Form(content=content),
    lambda content: Form(extra=content),
]


@pytest.mark.parametrize("wrap", [*WRAPPERS, with_private, lambda content: Price(Holder({"key": Seat(content, "")}))])
@pytest.mark.parametrize("store", [lambda value: pack_arguments("book", [value], {}), lambda value: encode("the result", value)])
def test_an_oversized_value_is_refused_before_it_is_encoded(wrap, store) -> None:
    """The encoder would complain about the first element, which it cannot store."""
    with pytest.raises(BadRequest, match="must be at most 65536 bytes"):
        store(wrap([object(), *range(70_000)]))
    store(wrap(list(range(100))))


@pytest.mark.parametrize(
    ("value", "module"), [(Outcome.COMMITTED, "quorate.transactions.errors"), (RunState.STUCK, "quorate.transactions.sagas.records")]
)
def test_a_class_of_quorate_is_found_under_the_module_that_0_6_0_stored(
    value: object, module: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as released:
        released.setattr(values, "_reference", lambda cls: (module, cls.__qualname__, False))
        stored = pack_value(value)

    assert module.encode() in stored
    assert value is unpack_value(stored)


def test_a_public_class_of_quorate_is_stored_under_its_public_name() -> None:
    assert b"quorate.transactions.model" not in pack_value(Outcome.COMMITTED)
