"""Fault transactions on links without listeners, in virtual time."""

import pytest
from pydantic import ValidationError

from quorate.errors import BadRequest, Unavailable
from quorate.testkit.proxy.api.payloads import TransactionPayload, explain
from quorate.testkit.proxy.network import ProxyNetwork, Upstream
from quorate.testkit.proxy.transactions import FaultTransactions, UnknownTransaction
from tests.support.clocks import VirtualClock
from tests.support.testkit.proxy.lines import MS

NAMES = ("n1", "n2", "n3", "n4", "n5")


class World:
    def __init__(self, *names: str, leader: str | None = "n2") -> None:
        self.timing = VirtualClock(1_000)
        self.network = ProxyNetwork({name: Upstream("127.0.0.1:1", "127.0.0.1:2") for name in names or NAMES}, self.timing)
        self.asked = 0

        async def find() -> str | None:
            self.asked += 1
            return leader

        self.transactions = FaultTransactions(self.network, find)

    async def put(self, id: str, *faults: dict[str, object], ttl_s: float = 10, seed: int = 0) -> dict[str, list[str]]:
        payload = TransactionPayload.model_validate({"id": id, "ttl_s": ttl_s, "seed": seed, "faults": faults})
        return (await self.transactions.put(payload))[1]

    def cut(self) -> list[str]:
        return [link.name for link in self.network.links.values() if link.fault.rule.cut]

    def by(self, name: str) -> str:
        return next(link.by for link in self.network.links.values() if link.name == name)


async def test_a_fault_transaction_applies_to_all_its_links_and_expires() -> None:
    world = World()
    await world.put("slow", {"links": ["n1>n2", "n3>*"], "delay_ms": 5}, ttl_s=2)
    slow = [link.name for link in world.network.links.values() if link.fault.rule.delay_ns == 5 * MS]
    assert ["n1>n2", "n3>n1", "n3>n2", "n3>n4", "n3>n5"] == slow
    world.timing.pass_ms(1_999)
    assert "slow" == world.by("n1>n2")
    world.timing.pass_ms(1)

    assert all(link.is_open and not link.by for link in world.network.links.values())
    assert {"slow": "expired"} == await world.transactions.heal("slow")


async def test_a_partly_invalid_transaction_changes_nothing() -> None:
    world = World()
    with pytest.raises(BadRequest, match="unknown node 'n9'; the nodes are n1, n2, n3, n4, n5, and the selectors are leader"):
        await world.put("x", {"links": ["n1>n2"], "cut": True}, {"links": ["n1>n9"], "cut": True})

    assert [] == world.cut()
    assert {} == world.transactions.active


@pytest.mark.parametrize(
    ("fault", "message"),
    [
        ({"links": ["n1>n1"], "cut": True}, "unknown link n1>n1; the links are n1>n2"),
        ({"links": ["n1"], "cut": True}, "a link must have the form source>destination"),
        ({"links": ["client>n9"], "cut": True}, "unknown node 'n9'"),
        ({"links": ["client>n1"], "corrupt": 1}, "client frames have no checksum"),
        ({"links": ["client>n1"], "duplicate": 1}, "client>n1 is in stream mode, which cannot duplicate or reorder frames"),
        ({"links": ["n1>n2"], "mode": "stream", "duplicate": 1}, "n1>n2 is in stream mode"),
        ({"shape": {"kind": "isolate", "node": "follower"}}, "'follower' must select exactly one node, but it selects n1, n3, n4, n5"),
        ({"shape": {"kind": "halves", "left": ["n1", "n2"], "right": ["n2"]}}, "n2 must not be on both sides"),
        ({"shape": {"kind": "ring", "nodes": ["n1", "n2", "n3"]}}, "does not cut any links"),
    ],
)
async def test_an_impossible_fault_is_refused_with_the_reason(fault: dict[str, object], message: str) -> None:
    with pytest.raises(BadRequest, match=message):
        await World().put("x", fault)


@pytest.mark.parametrize(
    ("changed", "message"),
    [
        ({"ttl_s": 0}, "ttl_s: Input should be greater than 0"),
        ({"ttl_s": 1e9}, "ttl_s: Input should be less than or equal to 3600"),
        ({"id": "a b"}, "id: a name must consist of"),
        ({"faults": []}, "faults: List should have at least 1"),
        ({"faults": [{"links": ["n1>n2"]}]}, "faults.0: this fault has no effect"),
        ({"faults": [{"cut": True}]}, 'faults.0: a fault must have exactly one of the fields "links" and "shape"'),
        ({"faults": [{"links": ["n1>n2"], "delya_ms": 5}]}, "faults.0.delya_ms: no such field"),
        ({"faults": [{"links": ["n1>n2"], "drop": 10}]}, "faults.0.drop: Input should be less than or equal to 1"),
        ({"faults": [{"links": ["n1>n2"], "reorder": 0.5}]}, '"reorder" requires "reorder_ms"'),
        (
            {"faults": [{"links": ["n1>n2"], "cut": True, "only": ["Appendix"]}]},
            "message type 'Appendix' in the \"only\" field; the types are ",
        ),
        ({"faults": [{"shape": {"kind": "star"}}]}, "faults.0.shape: Input tag 'star'"),
    ],
)
def test_an_invalid_field_is_named(changed: dict[str, object], message: str) -> None:
    good: dict[str, object] = {"id": "x", "ttl_s": 1, "faults": [{"links": ["n1>n2"], "cut": True}]}
    with pytest.raises(ValidationError) as raised:
        TransactionPayload.model_validate(good | changed)

    assert message in explain(raised.value)


async def test_the_newer_of_two_transactions_controls_a_link_until_it_ends() -> None:
    """1. "slow" covers all links, and then "cut" covers one. 2. "cut" ends, so "slow" applies there again. The other links never changed
    and keep their frame counts. 3. "cut" outlives "slow", and no rule applies after both have ended.
    """
    world = World("n1", "n2", "n3")
    await world.put("slow", {"links": ["*"], "delay_ms": 5}, ttl_s=5)
    policy = world.network.links["n3", "n1"].policy
    assert {"slow": ["n1>n2"]} == await world.put("cut", {"links": ["n1>n2"], "cut": True}, ttl_s=2)
    assert ("cut", "slow") == (world.by("n1>n2"), world.by("n2>n1"))
    world.timing.pass_ms(2_000)
    assert "slow" == world.by("n1>n2")
    await world.put("cut", {"links": ["n1>n2"], "cut": True}, ttl_s=20)
    assert policy is world.network.links["n3", "n1"].policy
    world.timing.pass_ms(3_000)
    assert ("cut", "") == (world.by("n1>n2"), world.by("n3>n1"))
    await world.transactions.heal()

    assert "" == world.by("n1>n2")


async def test_an_active_id_is_replaced_atomically() -> None:
    world = World()
    await world.put("x", {"links": ["n1>n2"], "cut": True}, ttl_s=1)
    await world.put("x", {"links": ["n2>n3"], "cut": True}, ttl_s=10)
    world.timing.pass_ms(5_000)

    assert ["n2>n3"] == world.cut()


async def test_healing_twice_reports_the_outcome_and_healing_an_unknown_id_is_an_error() -> None:
    world = World()
    await world.put("x", {"links": ["n1>n2"], "cut": True})
    assert {"x": "healed"} == await world.transactions.heal("x")
    assert {"x": "healed"} == await world.transactions.heal("x")
    assert {} == await world.transactions.heal()
    with pytest.raises(UnknownTransaction, match="unknown fault transaction 'y'; active transactions: none"):
        await world.transactions.heal("y")


async def test_partition_shapes_select_the_expected_links() -> None:
    for shape, expected in (
        ({"kind": "isolate", "node": "leader"}, {"n2"}),
        ({"kind": "partition", "left": ["n1", "n2"], "right": ["n3", "n4", "n5"]}, {"n1", "n2"}),
        ({"kind": "halves", "left": ["n1", "n2"], "right": ["n3", "n4", "n5"]}, {"n1", "n2"}),
    ):
        world = World()
        await world.put("x", {"shape": shape})
        assert sorted(f"{a}>{b}" for a in NAMES for b in NAMES if (a in expected) != (b in expected)) == sorted(world.cut())
    world = World()
    await world.put("x", {"shape": {"kind": "one-way", "sources": ["leader"], "destinations": ["*"]}})
    assert ["n2>n1", "n2>n3", "n2>n4", "n2>n5"] == world.cut()
    world = World()
    await world.put("x", {"shape": {"kind": "bridge"}})
    assert not any("n3" in link for link in world.cut()) and 8 == len(world.cut())
    world = World()
    await world.put("x", {"shape": {"kind": "ring"}})
    assert 10 == len(world.cut())


async def test_a_minority_is_chosen_by_the_seed_and_holds_the_node_that_was_named() -> None:
    few = []
    for seed in (1, 1, 2, 3, 4):
        world = World()
        await world.put("x", {"shape": {"kind": "minority", "node": "leader"}}, seed=seed)
        few.append({link.split(">")[0] for link in world.cut() if link.endswith((">n1", ">n3", ">n4", ">n5", ">n2"))})
        assert 12 == len(world.cut())
        assert "n2>" in "".join(world.cut())
    world = World()
    await world.put("x", {"links": ["minority>majority"], "cut": True}, seed=1)

    assert 6 == len(world.cut())


async def test_a_shape_with_a_fault_of_its_own_does_that_instead_of_cutting() -> None:
    world = World()
    await world.put("x", {"shape": {"kind": "isolate", "node": "n1"}, "delay_ms": 9})

    assert [] == world.cut()
    assert 8 == sum(link.fault.rule.delay_ns == 9 * MS for link in world.network.links.values())


@pytest.mark.parametrize(("count", "last"), [({}, True), ({"count": 3}, False)])
async def test_flapping_links_go_down_and_up_the_given_number_of_times_or_until_the_end(count: dict[str, int], last: bool) -> None:
    world = World("n1", "n2", "n3")
    await world.put("x", {"shape": {"kind": "flapping", "links": ["n1>n2"], "half_period_ms": 100, **count}}, ttl_s=60)
    seen = []
    for _ in range(7):
        seen.append(bool(world.cut()))
        world.timing.pass_ms(100)
    assert [True, False, True, False, True, False, last] == seen
    world.timing.pass_ms(59_050 - 700)
    assert last == ("x" == world.by("n1>n2"))
    world.timing.pass_ms(1_000)

    assert {} == world.transactions.active
    assert [] == world.cut()


async def test_swizzled_links_stop_one_by_one_and_heal_one_by_one_repeatedly() -> None:
    world = World("n1", "n2", "n3")
    await world.put("x", {"shape": {"kind": "swizzle", "step_ms": 100}}, seed=3)
    counts = []
    for _ in range(15):
        counts.append(len(world.cut()))
        world.timing.pass_ms(100)

    assert [1, 2, 3, 4, 5, 6, 5, 4, 3, 2, 1, 0, 1, 2, 3] == counts


async def test_the_leader_is_looked_up_only_if_named_and_a_missing_leader_is_an_error() -> None:
    world = World(leader=None)
    await world.put("x", {"links": ["n1>n2"], "cut": True})
    assert 0 == world.asked
    with pytest.raises(Unavailable, match="no node reports being the leader"):
        await world.put("y", {"links": ["leader>*"], "cut": True})
