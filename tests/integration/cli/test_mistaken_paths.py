"""A command that is given the wrong kind of path changes nothing, and names the command that was probably meant."""

import asyncio
from pathlib import Path

import pytest

from quorate import embedded
from quorate.cluster.local import LocalCluster


@pytest.mark.parametrize(
    ("command", "advice"),
    [
        ("up --detach --data ./app", "`quorate up --from {folder}/app --data NEW_DIR`"),
        ("backup file --data cluster", "`quorate --data cluster backup FILE`"),
        ("recover app --output -", "--output must name a file"),
    ],
)
def test_a_mistaken_path_is_refused_with_advice(quorate, tmp_path: Path, monkeypatch, command: str, advice: str) -> None:
    async def create_embedded() -> None:
        async with embedded("app") as client:
            await client.put("key", "value")

    monkeypatch.chdir(tmp_path)
    asyncio.run(create_embedded())
    LocalCluster.create(tmp_path / "cluster", nodes=1)
    before = set(tmp_path.rglob("*"))

    ran = quorate(*command.split())

    assert advice.format(folder=tmp_path) in ran.err
    assert (True, before) == (ran.code != 0, set(tmp_path.rglob("*")))
