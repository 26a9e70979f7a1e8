"""Creates the tables of `quorate.django.backend`. As in the first migration, the SQL never changes."""

from django.db import migrations
from quorate.django.schema import CreateTable

KEY = {"postgresql": 'VARCHAR(32) COLLATE "C" NOT NULL', "mysql": "VARCHAR(32) NOT NULL", "sqlite": "VARCHAR(32) NOT NULL"}
TEXT = {"postgresql": "TEXT NOT NULL", "mysql": "MEDIUMTEXT NOT NULL", "sqlite": "TEXT NOT NULL"}
ASCII = "ENGINE = InnoDB CHARACTER SET ascii COLLATE ascii_bin"


def lock_columns(vendor: str) -> list[str]:
    return [
        f"id {KEY[vendor]} PRIMARY KEY",
        f"queue {KEY[vendor]}",
        "token BIGINT",
        "ttl_ms BIGINT NOT NULL",
        "expires_ms BIGINT NOT NULL",
        f"name {TEXT[vendor]}",
        f"description {TEXT[vendor]}",
        "UNIQUE (queue, token)",
    ]


def counter_columns(vendor: str) -> list[str]:
    return ["counter INTEGER NOT NULL PRIMARY KEY", "token BIGINT NOT NULL", "version BIGINT NOT NULL"]


def run_columns(vendor: str) -> list[str]:
    return [
        f"job {KEY[vendor]} PRIMARY KEY",
        f"name {TEXT[vendor]}",
        "token BIGINT NOT NULL",
        "version BIGINT NOT NULL",
        f"record {TEXT[vendor]}",
    ]


class Migration(migrations.Migration):
    dependencies = [("quorate", "0002_results")]
    operations = [
        CreateTable("quorate_locks", lock_columns, ASCII),
        CreateTable("quorate_lock_tokens", counter_columns, ASCII),
        CreateTable("quorate_runs", run_columns, ASCII),
    ]
