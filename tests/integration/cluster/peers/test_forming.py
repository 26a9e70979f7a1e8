"""How a node with an empty disk bootstraps: with all others, after them, or not at all. The connections are real, on loopback."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

from quorate.cluster.config.settings import Listener, MemberConfig, NodeConfig
from quorate.cluster.peers.bootstrap import Bootstrapper
from quorate.cluster.peers.handshake import PeerIdentity
from quorate.cluster.peers.peers import PeerNetwork
from quorate.cluster.wire.tcp import Address, resolve
from quorate.protocols.core import Configuration
from tests.support.ports import reserved_address


class Member:
    """The parts of a node that bootstrapping needs: a listener, a storage id, and perhaps a cluster that it knows."""

    def __init__(self, name: str, storage: str) -> None:
        self.known = Configuration()
        self.identity = PeerIdentity("demo", name, storage, 1, reserved_address(), lambda: self.known, engine="raft")
        self.network = PeerNetwork(self.identity, lambda group, sender, message: None, lambda peer: None)
        self.address = ""

    async def listen(self) -> None:
        await self.network.listen(reserved_address())
        assert self.network.port is not None
        self.address = f"127.0.0.1:{self.network.port}"

    def knows(self, initial: Configuration, now: Configuration | None = None) -> None:
        """This node is part of the cluster that began with `initial` and now is `now`."""
        self.identity.bootstrap = initial.encode()
        self.identity.member = True
        self.known = now or initial


@asynccontextmanager
async def members(*names: str) -> AsyncIterator[dict[str, Member]]:
    made = {name: Member(name, f"disk-{name}") for name in names}
    for member in made.values():
        await member.listen()
    try:
        yield made
    finally:
        for member in made.values():
            await member.network.close()


def config(node: str, made: dict[str, Member]) -> NodeConfig:
    rows = {name: MemberConfig(number=i, peer=member.address, client="127.0.0.1:1") for i, (name, member) in enumerate(made.items(), 1)}
    listener = Listener(listen="127.0.0.1:0")
    return NodeConfig(cluster="demo", node=node, data=Path("unused"), peer=listener, client=listener, members=rows)


def forming(node: str, made: dict[str, Member]) -> Bootstrapper:
    return Bootstrapper(config(node, made), made[node].identity)


async def test_fresh_members_that_all_answer_form_one_cluster_from_the_same_answers() -> None:
    async with members("n1", "n2", "n3") as made:
        found = [await forming(name, made).run() for name in made]

    assert found[0] == found[1] == found[2]
    assert ["disk-n1", "disk-n2", "disk-n3"] == [member.storage for member in found[0].members]


async def test_no_cluster_forms_while_a_member_that_might_know_one_is_silent() -> None:
    async with members("n1", "n2", "n3") as made:
        await made["n3"].network.close()
        one = forming("n1", made)
        found, missing = await one._query_all()

    assert found is None
    assert [f"n3 ({made['n3'].address})"] == missing


async def test_a_late_member_starts_with_the_same_initial_configuration() -> None:
    async with members("n1", "n2", "n3") as made:
        initial = config("n1", made).configuration({name: f"disk-{name}" for name in made})
        made["n1"].knows(initial)
        found = await forming("n2", made).run()

    assert initial == found


async def test_a_wiped_member_does_not_form_a_second_cluster_with_another_fresh_one() -> None:
    async with members("n1", "n2", "n3") as made:
        old = config("n1", made).configuration({"n1": "disk-n1", "n2": "the-disk-that-was", "n3": "disk-n3"})
        made["n1"].knows(old)
        one = forming("n2", made)
        found = await one.run()

    assert Configuration() == found
    assert "quorate member replace n2" in one.detail


async def test_a_peer_that_disconnects_is_retried() -> None:
    async with members("n1", "n2") as made:
        address = made["n2"].address
        await made["n2"].network.close()
        waiting = asyncio.create_task(forming("n1", made).run())
        await asyncio.sleep(0)
        again = made["n2"] = Member("n2", "disk-n2")
        await again.network.listen(address)
        found = await waiting

    assert ("n1", "n2") == found.names


async def test_the_reply_of_a_later_member_does_not_hide_the_initial_configuration() -> None:
    """n1 has replaced an initial member, so it knows the cluster but not the initial configuration. n2 knows both."""
    async with members("n1", "n2", "n3") as made:
        initial = config("n2", made).configuration({name: f"disk-{name}" for name in made})
        made["n1"].knows(Configuration(), initial)
        made["n1"].identity.bootstrap = b""
        made["n2"].knows(initial)
        found = await forming("n3", made).run()

    assert initial == found


async def test_a_fresh_node_waits_to_be_added_if_no_peer_knows_the_initial_configuration() -> None:
    async with members("n1", "n2") as made:
        made["n1"].knows(Configuration())
        made["n1"].identity.bootstrap = b""
        one = forming("n2", made)
        found = await one.run()

    assert Configuration() == found
    assert "quorate member add n2" in one.detail


async def test_a_member_of_another_cluster_is_waited_for_and_named() -> None:
    async with members("n1", "n2") as made:
        made["n2"].identity.cluster = "another"
        one = forming("n1", made)
        found, missing = await one._query_all()

    assert found is None
    assert "'another'" in missing[0] and "'demo'" in missing[0], missing


async def test_an_unresolvable_member_does_not_block_a_late_member_from_starting() -> None:
    async def look_up(host: str, port: int) -> Sequence[Address]:
        return await (asyncio.get_running_loop().create_future() if host == "silent.test" else resolve(host, port))

    async with members("n1", "n2", "n3") as made:
        initial = config("n2", made).configuration({name: f"disk-{name}" for name in made})
        made["n1"].address = "silent.test:7001"
        made["n2"].knows(initial)
        found = await Bootstrapper(config("n3", made), made["n3"].identity, look_up).run()

    assert initial == found


async def test_members_that_do_not_hold_the_same_backup_form_no_cluster() -> None:
    async with members("n1", "n2", "n3") as made:
        for name, backup in (("n1", "@aa"), ("n2", "@aa"), ("n3", "")):
            made[name].identity.storage += backup
        found, missing = await forming("n1", made)._query_all()
        of_empty, missing_of_empty = await forming("n3", made)._query_all()
        made["n3"].identity.storage += "@aa"
        whole, _ = await forming("n1", made)._query_all()

    assert (None, None) == (found, of_empty)
    assert ["n3 (was not restored from the same backup"] == [line.partition(" as this")[0] for line in missing]
    assert ["n1", "n2"] == [line.split()[0] for line in missing_of_empty]
    assert whole is not None


async def test_a_restored_node_that_meets_the_old_cluster_waits_for_its_own() -> None:
    async with members("n1", "n2") as made:
        made["n2"].knows(config("n2", made).configuration({name: f"disk-{name}" for name in made}))
        made["n1"].identity.storage = "another@aa"
        found, missing = await forming("n1", made)._query_all()

    assert found is None
    assert "restore the backup on n2 too" in missing[0]
