"""Creates the table for the results of the actions that durable sagas call. As in the first migration, the SQL never changes."""

from django.db import migrations
from quorate.django.schema import CreateTable

BYTES = {"postgresql": "BYTEA", "mysql": "MEDIUMBLOB", "sqlite": "BLOB"}


def columns(vendor: str) -> list[str]:
    return ["gid VARCHAR(32) NOT NULL", "branch VARCHAR(64) NOT NULL", f"value {BYTES[vendor]} NOT NULL", "PRIMARY KEY (gid, branch)"]


class Migration(migrations.Migration):
    dependencies = [("quorate", "0001_initial")]
    operations = [CreateTable("quorate_results", columns, "ENGINE = InnoDB CHARACTER SET ascii COLLATE ascii_bin")]
