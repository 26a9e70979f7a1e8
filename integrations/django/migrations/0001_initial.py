"""Creates Quorate's tables as release 0.3 defines them.

Invariant: the SQL in this file never changes. A test compares it with the tables that Quorate creates itself, so a change of those tables
needs a new migration.
"""

from django.db import migrations
from quorate.django.schema import CreateTable

NUMBER = {"postgresql": "BIGINT NOT NULL", "mysql": "BIGINT NOT NULL", "sqlite": "INTEGER NOT NULL"}
BYTES = {"postgresql": "BYTEA", "mysql": "BLOB(1048576)", "sqlite": "BLOB"}
ASCII = "ENGINE = InnoDB CHARACTER SET ascii COLLATE ascii_bin"
UNICODE = "ENGINE = InnoDB CHARACTER SET utf8mb4 COLLATE utf8mb4_bin"
CLAIM_ROW = "INSERT INTO quorate_outbox_claims SELECT 1 FROM (SELECT 1) AS one WHERE NOT EXISTS (SELECT 1 FROM quorate_outbox_claims)"
"""The statement that inserts the row that a relay locks while it claims messages."""


def message_columns(vendor: str) -> list[str]:
    return [
        "id VARCHAR(64) NOT NULL",
        "topic VARCHAR(255) NOT NULL",
        "ordering_key VARCHAR(255)",
        "headers TEXT NOT NULL",
        "content_type VARCHAR(64) NOT NULL",
        f"body {BYTES[vendor]} NOT NULL",
        "created_at BIGINT NOT NULL",
        "attempts INTEGER NOT NULL",
        "last_error TEXT",
    ]


def outbox_columns(vendor: str) -> list[str]:
    seq = {
        "postgresql": "BIGSERIAL NOT NULL PRIMARY KEY",
        "mysql": "BIGINT NOT NULL AUTO_INCREMENT PRIMARY KEY",
        "sqlite": "INTEGER NOT NULL PRIMARY KEY AUTOINCREMENT",
    }
    return [f"seq {seq[vendor]}", *message_columns(vendor), "due_at BIGINT NOT NULL", "lease_token VARCHAR(128)", "UNIQUE (due_at, seq)"]


class Migration(migrations.Migration):
    initial = True
    operations = [
        CreateTable("quorate_coordinator", lambda _: ["singleton SMALLINT PRIMARY KEY", "id VARCHAR(16) NOT NULL"], ASCII),
        CreateTable(
            "quorate_branches",
            lambda _: [
                "gid VARCHAR(32) NOT NULL",
                "branch VARCHAR(64) NOT NULL",
                "phase SMALLINT NOT NULL",
                "operation VARCHAR(16) NOT NULL",
                "PRIMARY KEY (gid, branch, phase)",
            ],
            ASCII,
        ),
        CreateTable("quorate_outbox", outbox_columns, UNICODE),
        CreateTable(
            "quorate_dead_letters",
            lambda vendor: [f"seq {NUMBER[vendor]}", *message_columns(vendor), "died_at BIGINT NOT NULL", "PRIMARY KEY (seq)"],
            UNICODE,
        ),
        CreateTable("quorate_outbox_claims", lambda _: ["singleton SMALLINT NOT NULL", "PRIMARY KEY (singleton)"], UNICODE, CLAIM_ROW),
        CreateTable(
            "quorate_inbox",
            lambda _: [
                "consumer VARCHAR(64) NOT NULL",
                "message_id VARCHAR(255) NOT NULL",
                "seen_at BIGINT NOT NULL",
                "PRIMARY KEY (consumer, message_id)",
                "UNIQUE (seen_at, consumer, message_id)",
            ],
            UNICODE,
        ),
    ]
