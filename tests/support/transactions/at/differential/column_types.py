"""The column types of each database for generated schemas, with values that are easy to damage, and their SQL literals."""

from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from uuid import UUID

from tests.support.transactions.at.differential.cases import MYSQL_FAMILY

KEY_COUNT = 40
"""The number of distinct values of a key type, which exceeds the number of rows that one case inserts into a table."""


@dataclass(frozen=True)
class ColumnType:
    sql: str
    values: list[object]
    is_cast: bool = False
    """True if PostgreSQL receives the values as text and casts them."""
    ignores_case: bool = False


POSTGRESQL_TYPES = [
    "CREATE TYPE mood AS ENUM ('sad', 'ok', 'it''s great')",
    "CREATE TYPE pair AS (a int, b text)",
    "CREATE DOMAIN positive AS int CHECK (VALUE > 0)",
    "CREATE COLLATION nocase (provider = icu, locale = 'und-u-ks-level2', deterministic = false)",
    'CREATE SCHEMA "Sales"',
]
"""Objects that the schemas use, created once for each PostgreSQL database."""

_INDEXES = range(KEY_COUNT)
_NUMBERS = [index + 1 for index in _INDEXES]
_CODES = [("key", "Key ", "k'", "k:", "k%", "ké")[index % 6] + str(index) for index in _INDEXES]
_DAYS = [date(2020, 2, 20) + timedelta(days=index) for index in _INDEXES]
_MOMENTS = [datetime(2021, 10, 31, 0, 30) + timedelta(minutes=20 * index, microseconds=1001 * index) for index in _INDEXES]
_UUIDS = [UUID(f"{index * 97:08x}-abcd-4000-8000-00000000abcd") for index in _INDEXES]
_BINARY_KEYS = [bytes([255 - index, 0, 39, index]) for index in _INDEXES]
_PRICES = [Decimal(index * 125).scaleb(-2) for index in _INDEXES]
_TEXTS = ["", "a", "A", "a ", "it's", "50% :x ?", "%s $1", "back\\slash", "NULL", "žluť 🐎", "two\nlines", '"; --', "007"]
_BYTES = [b"", b"\x00", b"\xff\xfe'\\", b"text", bytes(range(120, 140))]
_DOUBLES = [0.0, 0.1, -1.5, 1 / 3, 1e300, 2.5e-300, 0.30000000000000004]
_SINGLES = [0.0, 0.1, -1.5, 1.2345678, 16777216.0, 1e-20]
_DECIMALS = [Decimal(value) for value in ("0", "1.50", "-0.0000000001", "12345678901234567890.0123456789")]
_BIG = [0, -1, 2**53 + 1, 2**63 - 1, -(2**63) + 1]
_JSON = ["null", "{}", '{"b": 1,  "a": [1.0, null]}', '"text"', "12345678901234567890.10", '{"é": "it\'s"}', "true"]
_TIMES = [time(0), time(23, 59, 59, 999999), time(12, 30)]


def _cast(sql: str, *values: str) -> ColumnType:
    return ColumnType(sql, list(values), is_cast=True)


INTEGER = ColumnType("integer", _NUMBERS)
AMOUNT = ColumnType("integer", [0, 1, 5, 10, 20, 50, 100])

_KEYS = {
    "sqlite": [
        ColumnType("bigint", [2**53 + number for number in _NUMBERS]),
        ColumnType("text", _CODES),
        ColumnType("text COLLATE NOCASE", _CODES, ignores_case=True),
        ColumnType("timestamp", [str(moment) for moment in _MOMENTS]),
        ColumnType("blob", _BINARY_KEYS),
        ColumnType("real", [number / 10 for number in _NUMBERS]),
    ],
    "postgresql": [
        ColumnType("bigint", [2**53 + number for number in _NUMBERS]),
        ColumnType("text", _CODES),
        ColumnType("char(10)", _CODES),
        ColumnType("varchar(20) COLLATE nocase", _CODES, ignores_case=True),
        ColumnType("date", _DAYS),
        ColumnType("timestamp", _MOMENTS),
        ColumnType("timestamptz", [moment.replace(tzinfo=UTC) for moment in _MOMENTS]),
        ColumnType("uuid", _UUIDS),
        ColumnType("bytea", _BINARY_KEYS),
        ColumnType("numeric(8, 2)", _PRICES),
    ],
    "mysql": [
        ColumnType("bigint unsigned", [2**63 + number for number in _NUMBERS]),
        ColumnType("varchar(20) COLLATE utf8mb4_bin", _CODES),
        ColumnType("varchar(20) COLLATE utf8mb4_general_ci", _CODES, ignores_case=True),
        ColumnType("char(10) CHARACTER SET latin1", _CODES, ignores_case=True),
        ColumnType("date", _DAYS),
        ColumnType("datetime(6)", _MOMENTS),
        ColumnType("timestamp(6)", _MOMENTS),
        ColumnType("binary(4)", _BINARY_KEYS),
        ColumnType("decimal(8, 2)", _PRICES),
    ],
}
_KEYS["mariadb"] = [*_KEYS["mysql"], ColumnType("uuid", [str(value) for value in _UUIDS])]

_OTHERS = {
    "sqlite": [
        ColumnType("text", _TEXTS),
        ColumnType("text COLLATE NOCASE", _TEXTS),
        ColumnType("text COLLATE RTRIM", _TEXTS),
        ColumnType("blob", _BYTES),
        ColumnType("real", _DOUBLES),
        ColumnType("bigint", _BIG),
        ColumnType("numeric", [1, 1.5, "1.50", "abc"]),
        ColumnType("", [1, 1.0, "1", b"1"]),
        ColumnType("boolean", [True, False]),
        ColumnType("json", _JSON),
    ],
    "postgresql": [
        ColumnType("text", _TEXTS),
        ColumnType("text COLLATE nocase", _TEXTS),
        ColumnType("char(12)", _TEXTS),
        ColumnType("bytea", _BYTES),
        ColumnType("double precision", _DOUBLES),
        ColumnType("real", _SINGLES),
        ColumnType("numeric", _DECIMALS),
        ColumnType("bigint", _BIG),
        ColumnType("boolean", [True, False]),
        ColumnType("time", _TIMES),
        _cast("double precision", "NaN", "Infinity", "-0", "0"),
        _cast("numeric", "NaN", "1.0", "1.00", "1e-30"),
        _cast("timestamptz", "infinity", "2020-06-01 12:00:00.000001+05:45", "0044-03-15 12:00:00+00"),
        _cast("timetz", "12:00:00+02", "10:00:00+00", "23:59:59.999999-08"),
        _cast("interval", "1 mon", "30 days", "-1 year 2 days 00:00:00.000001", "720 hours"),
        _cast("json", *_JSON, '{"a": 1, "a": 2}'),
        _cast("jsonb", *_JSON),
        _cast("integer[]", "{}", "{1,NULL,3}", "{{1,2},{3,4}}", "[0:1]={5,6}"),
        _cast("text[]", "{}", '{"a,b","NULL",NULL,""}'),
        _cast("mood", "sad", "ok", "it's great"),
        _cast("mood[]", "{sad,ok}", "{}"),
        _cast("pair", "(1,a)", "(,)", '(2,"")'),
        _cast("positive", "1", "2"),
        _cast("bit(4)", "0000", "1010"),
        _cast("varbit", "", "001", "1"),
        _cast("inet", "192.0.2.1", "192.0.2.1/24", "2001:db8::1"),
        _cast("int4range", "empty", "[1,5)", "(,3]"),
        _cast("point", "(0,0)", "(0.1,-2)"),
        _cast("money", "0", "-12.34"),
        _cast("tsvector", "a:1 b:2", ""),
    ],
    "mysql": [
        ColumnType("text", _TEXTS),
        ColumnType("varchar(20) COLLATE utf8mb4_general_ci", _TEXTS),
        ColumnType("char(12)", _TEXTS),
        ColumnType("blob", _BYTES),
        ColumnType("varbinary(30)", _BYTES),
        ColumnType("double", _DOUBLES),
        ColumnType("float", _SINGLES),
        ColumnType("decimal(30, 10)", _DECIMALS),
        ColumnType("bigint", _BIG),
        ColumnType("boolean", [True, False, 2]),
        ColumnType("time(6)", [*_TIMES, "-838:59:59", "100:00:00.5", "-00:00:00.25"]),
        ColumnType("datetime", ["1000-01-01 00:00:00", "9999-12-31 23:59:59"]),
        ColumnType("year", [1901, 2006, 2155]),
        ColumnType("json", _JSON),
        ColumnType("enum('sad', 'ok', '2', '')", ["sad", "ok", "2", ""]),
        ColumnType("set('a', 'b', 'c d')", ["", "a", "a,c d"]),
        ColumnType("bit(1)", [0, 1]),
        ColumnType("bit(12)", [0, 49, 4095]),
    ],
}
_OTHERS["mariadb"] = [*_OTHERS["mysql"], ColumnType("inet6", ["2001:db8::1", "::ffff:192.0.2.1"]), ColumnType("date", ["0000-00-00"])]


def key_types(kind: str) -> list[ColumnType]:
    return _KEYS[kind]


def data_types(kind: str) -> list[ColumnType]:
    return _OTHERS[kind] * 2 + _KEYS[kind]


def literal(kind: str, column_type: ColumnType, value: object) -> str:
    if value is None:
        return "NULL"
    if isinstance(value, int | float | Decimal):
        return f"{value:f}" if isinstance(value, Decimal) else str(value)
    if isinstance(value, bytes):
        return f"'\\x{value.hex()}'::bytea" if kind == "postgresql" else f"x'{value.hex()}'"
    quoted = "'" + str(value).replace("'", "''") + "'"
    if kind == "postgresql" and (column_type.is_cast or not isinstance(value, str)):
        return f"{quoted}::{column_type.sql}"
    return quoted.replace("\\", "\\\\") if kind in MYSQL_FAMILY else quoted
