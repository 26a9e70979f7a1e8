"""Each write of a batch is authorized, rate-limited and audited as if it had been sent on its own."""

import asyncio
import json

import pytest

from quorate import Forbidden, Overloaded
from quorate.cluster.client.connection import Connection
from quorate.cluster.kv_api import commands
from quorate.cluster.security.access.changes import Change
from quorate.cluster.wire.batches import encode_batch
from quorate.protocols.shared import sessions
from tests.support.secured import may, secured
from tests.support.waiting import until

PUT = commands.encode(commands.put("app/x", ""))


async def together(*requests):
    return await asyncio.gather(*requests, return_exceptions=True)


@pytest.mark.full
async def test_allowed_puts_share_an_entry_and_a_forbidden_write_fails_alone(tmp_path):
    async with secured(tmp_path) as n1:
        shop, applier = await n1.user("shop", may("write", "app/")), n1.node.replica("default").applier
        await shop.put("app/first", "")
        before = applier.index

        await asyncio.gather(*(shop.put(f"app/{number}", "") for number in range(5)))
        assert 1 == applier.index - before

        for forbidden in (shop.put("secret", ""), shop.put("app/0", "", previous=True), shop.delete("secret")):
            first, refused, last = await together(shop.put("app/a", ""), forbidden, shop.put("app/b", ""))
            assert (Forbidden, first.revision + 1) == (type(refused), last.revision)
        assert None is await n1.admin.get("secret")


@pytest.mark.interpreted("patches Connection._on_frame")
async def test_a_batch_cannot_use_the_session_of_another_user_or_be_sent_without_logging_in(tmp_path, monkeypatch):
    async with secured(tmp_path) as n1:
        ada, shop = await n1.line(n1.credentials("ada")), await n1.line(await n1.add("shop", may("write", "app/")))
        session = sessions.opened(await ada("propose", "default", sessions.open_session(bytes(16), 60_000)))[0]
        errors, on_frame = [], Connection._on_frame
        monkeypatch.setattr(
            Connection, "_on_frame", lambda self, frame: (frame[2] and errors.append(str(frame[2]))) or on_frame(self, frame)
        )

        for call, group, reason in (
            (shop, "default", "another user's lease or session"),
            (await n1.line(n1.nobody), "default", "requires authentication"),
            (await n1.line(n1.nobody), "unknown", "requires authentication"),
        ):
            errors.clear()
            assert None is await call("propose_batch", group, encode_batch(session, 1, 0, [PUT, PUT]))
            await until(lambda: 2 == len(errors))
            assert all(reason in error for error in errors)
        assert None is await n1.admin.get("app/x")


@pytest.mark.full
async def test_each_write_of_a_batch_counts_against_the_rate_limit(tmp_path):
    async with secured(tmp_path) as n1:
        credentials = await n1.add("shop", may("write", "app/"))
        await n1.change(Change.LIMIT, "shop", 0, 3)
        shop = await n1.client(credentials)
        await shop.put("app/first", "")

        await together(*(shop.put("app/x", "", timeout=0.2) for _ in range(30)))

        assert isinstance(shop._requests.last_overload, Overloaded)


async def test_each_write_of_a_batch_is_audited(tmp_path, capsys):
    async with secured(tmp_path, audit="writes") as n1:
        shop = await n1.user("shop", may("write", "app/"))
        await shop.put("app/0", "")
        await asyncio.gather(shop.put("app/1", ""), shop.put("app/2", ""))

    lines = [json.loads(line) for line in capsys.readouterr().err.splitlines() if '"audit"' in line]
    assert [f"write 'app/{number}' in group default" for number in range(3)] == [line["what"] for line in lines if line["user"] == "shop"]
