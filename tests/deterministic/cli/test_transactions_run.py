"""`quorate transactions run` refuses impossible options before it looks for a cluster, and the demo's phases take effect once."""

import re
import shlex
from importlib.resources import files

import pytest

from quorate.cli.exits import Exit
from quorate.cli.transactions.run.demo import Account
from tests.support.cli.command import Command, quorate

__all__ = ["quorate"]

BANK = "--database bank=postgresql:///bank --do bank=SELECT"
STOCK = "--service stock=http://stock/reserve --do stock={}"
SECRET = "hunter2"
URL = f"postgresql://app:{SECRET}@db/bank"
ENVIRONMENT = {"AT": f"postgresql://app:a@{SECRET}@db/bank", "SLASH": f"http://app:1/{SECRET}@stock/", "BANK": URL}


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ("2pc", "pass --demo"),
        ("2pc --demo --put a=1", "omit either --demo or --put"),
        ("tcc --put a=1", "--put needs --mode 2pc or 3pc"),
        ("saga --delete a", "--delete needs --mode 2pc or 3pc"),
        ("2pc --put a", "KEY=VALUE"),
        ("2pc --put a=1 --delete a", "repeats the key"),
        (f"3pc {STOCK}", "--service needs --mode"),
        (f"2pc {BANK} --check bank=x", "--check needs --mode 3pc"),
        (f"2pc {BANK} --cancel bank=x", "--cancel needs --mode tcc or saga"),
        (f"saga {BANK} --confirm bank=x", "--confirm needs --mode tcc"),
        (f"tcc {BANK}", "add --cancel"),
        (f"tcc {STOCK} --cancel stock=x", "must name a --database"),
        (f"tcc {STOCK} --do stock=1", "one request"),
        (f"2pc {BANK} {STOCK} --do bank=x", "consecutive"),
        (f"2pc {BANK} --put bank:a=1", "two participants"),
        ("2pc --do bank=x", "not declared"),
        ("2pc --database bank=env:BANK", "has no work"),
        ("2pc --database bank=sqlite:///a.db --do bank=x", "cannot prepare"),
        ("tcc --service stock=http://stock --do stock=x", "must be JSON"),
        ("2pc --demo --vote-no carol", "alice, bob"),
        ("2pc --demo --vote-no bob --crash-at before-decision", "needs every vote"),
        ("2pc --demo --recover 7", "hexadecimal"),
        (f"2pc --demo --recover {'0' * 32} --vote-no bob", "begins no transaction"),
        (f"2pc --database {URL}", "NAME=URL"),
        (f"2pc --database bank={URL}", "must not contain a password"),
        (f"2pc --database bank=env:{URL}", "not env:$BANK"),
        ("2pc --database bank=env:AT --do bank=x", "%40"),
        ("tcc --service stock=env:SLASH --do stock={}", "percent-encoded"),
        ("tcc --service stock=env:BANK --do stock={}", "http://"),
    ],
)
def test_impossible_options_are_refused_without_quoting_a_password(quorate: Command, options: str, advice: str) -> None:
    ran = quorate("transactions", "run", "--mode", *shlex.split(options), environment=ENVIRONMENT)

    assert (Exit.USAGE, "") == (ran.code, ran.out)
    assert advice in ran.err
    assert SECRET not in ran.err


def test_a_group_that_no_key_uses_is_refused(quorate: Command) -> None:
    assert "--group has no effect" in quorate("--group", "orders", "transactions", "run", "--mode", "tcc", *STOCK.split()).err


@pytest.mark.parametrize(
    ("phases", "balance"),
    [("try try confirm confirm", 130), ("try cancel cancel try", 100), ("apply apply cancel cancel", 100), ("cancel apply", 100)],
)
def test_repeated_and_late_phases_do_not_change_a_demo_account(phases: str, balance: int) -> None:
    account = Account()
    for phase in phases.split():
        account = account.after(phase, 30)

    assert (balance, 0) == (account.balance, account.pending)


@pytest.mark.extras
@pytest.mark.parametrize("url", ["sqlite:///{}", "sqlite+aiosqlite:///{}?timeout=5", "sqlite:///file:{}?uri=true"])
def test_an_sqlite_file_must_exist(quorate: Command, tmp_path, url: str) -> None:
    path = tmp_path / "shop.db"
    words = "transactions", "run", "--mode", "saga", "--database", f"a={url.format(path)}", "--do", "a=x", "--cancel", "a=x"
    ran = quorate(*words)

    assert (Exit.USAGE, True, False) == (ran.code, f"must be an existing file, got '{path}'" in ran.err, path.exists())
    path.touch()
    assert "no cluster to connect to" in quorate(*words).err


def test_the_command_runs_transactions_through_the_public_package() -> None:
    source = "".join(each.read_text("utf-8") for each in files("quorate.cli.transactions.run").iterdir() if each.name.endswith(".py"))

    assert ["GID_LENGTH, is_gid"] == re.findall(r"from quorate\.transactions\.\S+ import (.*)", source)  # They only check --recover.
