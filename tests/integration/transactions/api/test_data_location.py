"""An embedded node never starts without its program's data, and unrelated programs do not block each other."""

import asyncio
import os
import re
import sys
from pathlib import Path

import pytest

from quorate import BadRequest, embedded
from quorate.sync import transactions as sync
from quorate.transactions import Coordinator, DuplicateTransaction

LAUNCHER = f"{sys.prefix}/bin/uvicorn"


@pytest.fixture
def start_in(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Imitates the start of a script in a working directory. Only the folder `tmp` counts as temporary."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "tmp"))

    def start(script: str, folder: str) -> None:
        monkeypatch.setattr(sys.modules["__main__"], "__file__", str(tmp_path / script), raising=False)
        (tmp_path / folder).mkdir(parents=True, exist_ok=True)
        monkeypatch.chdir(tmp_path / folder)

    return start


async def charges(service: str = "shop", **options: str) -> bool:
    try:
        async with Coordinator(service=service, **options) as coordinator, coordinator.begin(idempotency_key="invoice 7"):
            return True
    except DuplicateTransaction:
        return False


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("script", ["shop/bill.py", LAUNCHER], ids=["script", "launcher"])
@pytest.mark.parametrize(("first", "second"), [("shop", "."), (".", "shop"), ("a", "b")])
async def test_a_program_that_starts_elsewhere_is_refused_with_advice_that_works(start_in, script: str, first: str, second: str) -> None:
    start_in(script, first)
    assert await charges()
    start_in(script, second)
    with pytest.raises(BadRequest, match="this program has its data in") as refusal:
        await charges()

    assert ".quorate" not in os.listdir()
    assert [False, True] == [await charges(data=path) for path in re.findall(r"data='(.+?)'", refusal.value.message)]


@pytest.mark.full
async def test_data_beside_the_script_is_found_without_a_record(start_in, tmp_path: Path) -> None:
    await charges(data=str(tmp_path / "shop/.quorate"))
    start_in("shop/bill.py", ".")
    with pytest.raises(BadRequest, match="has its data in"):
        await embedded(".quorate")
    with pytest.raises(BadRequest, match="has its data in"):
        await asyncio.to_thread(sync.Coordinator().start)


@pytest.mark.full
async def test_the_data_of_another_program_is_not_taken_for_this_programs(start_in) -> None:
    for script, folder in ("shop/bill.py", "shop"), ("other.py", "."):
        start_in(script, folder)
        assert await charges()
    start_in("shop/bill.py", ".")
    with pytest.raises(BadRequest, match="has its data in"):
        await charges()


@pytest.mark.full
async def test_a_program_follows_data_that_has_been_moved(start_in, tmp_path: Path) -> None:
    start_in("shop/bill.py", "a")
    await charges()
    (tmp_path / "a").rename(tmp_path / "b")
    start_in("shop/bill.py", "b")
    assert not await charges()


UNRELATED = {
    "projects in the home directory, which has data": [("a.py", ".", "shop"), ("b/b.py", "b", "shop"), ("b/c/c.py", "b/c", "shop")],
    "services under one launcher": [(LAUNCHER, "a", "shop"), (LAUNCHER, "b", "billing")],
    "test runs": [(LAUNCHER, "a", "shop"), (LAUNCHER, "tmp/1", "shop"), (LAUNCHER, "tmp/2", "shop")],
}


@pytest.mark.full
@pytest.mark.parametrize("programs", UNRELATED)
async def test_unrelated_programs_have_their_own_data(start_in, programs: str) -> None:
    for is_new in True, False:
        for script, folder, service in UNRELATED[programs]:
            start_in(script, folder)
            assert is_new == await charges(service)


@pytest.mark.full
async def test_a_program_that_cannot_be_recognized_is_warned_of_a_new_directory(start_in, caplog) -> None:
    for count, folder in enumerate("ab", 1):
        start_in(LAUNCHER, folder)
        async with embedded("data"):
            assert count == caplog.text.count("creating the new, empty data directory")
