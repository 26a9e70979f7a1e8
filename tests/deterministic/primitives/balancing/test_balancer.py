"""Load-balancing policies in virtual time, also while instances fail, join and leave."""

import asyncio
from collections import Counter
from contextlib import suppress
from random import Random

import pytest
from hypothesis import given, settings, strategies as st

from quorate import (
    BadRequest,
    Balancer,
    BreakerOpen,
    Ejected,
    Instance,
    ManualClock,
    PanicEnded,
    Panicking,
    Readmitted,
    Unavailable,
)
from quorate.primitives.balancing.policies import POLICIES

BY_KEY = ("ring", "bounded-ring", "maglev", "rendezvous")


@pytest.fixture
def clock():
    return ManualClock()


def make(instances, clock=None, **settings):
    return Balancer(instances, **{"clock": clock or ManualClock(), "rng": Random(7), **settings})


def call(balancer, error=None, **how):
    """Makes one instantaneous call and returns the address that received it."""
    with suppress(Exception), balancer.pick(**how) as instance:
        address = instance.address
        if error is not None:
            raise error
    return address


def shares(balancer, count=3000, **how):
    return Counter(call(balancer, **how) for _ in range(count))


async def events_during(balancer, *acts):
    """Returns the events that the given actions cause."""
    events, reader = [], balancer.events()

    async def read():
        async for event in reader:
            events.append(event)

    task = asyncio.create_task(read())
    await asyncio.sleep(0)
    for act in acts:
        act()
    await asyncio.sleep(0)
    task.cancel()
    return events


@pytest.mark.parametrize("policy", POLICIES)
async def test_a_call_is_in_flight_until_its_block_ends_however_it_ends(policy):
    balancer = make(["a", "b"], policy=policy)
    entered = asyncio.Event()

    async def hang():
        async with balancer.pick("key"):
            entered.set()
            await asyncio.Event().wait()

    async with balancer.pick("key"):
        assert "1 calls in flight" in repr(balancer)
    with pytest.raises(ValueError, match="x"):
        async with balancer.pick("key"):
            raise ValueError("x")
    task = asyncio.create_task(hang())
    await entered.wait()
    assert "1 calls in flight" in repr(balancer)
    task.cancel()
    await asyncio.wait([task])

    assert "0 calls in flight" in repr(balancer)


def test_round_robin_is_smooth_by_weight():
    balancer = make([Instance("a", weight=5), Instance("b"), Instance("c")], policy="round-robin")

    assert list("aabacaa" * 3) == [call(balancer) for _ in range(21)]


@settings(max_examples=50)
@given(weights=st.lists(st.integers(1, 9), min_size=1, max_size=8))
def test_round_robin_is_exactly_proportional(weights):
    balancer = make([Instance(str(number), weight=weight) for number, weight in enumerate(weights)], policy="round-robin")

    rounds = [[call(balancer) for _ in range(sum(weights))] for _ in range(2)]

    assert rounds[0] == rounds[1]
    assert weights == [rounds[0].count(str(number)) for number in range(len(weights))]


@pytest.mark.parametrize("policy", ["p2c", "random", "least-connections", "peak-ewma"])
def test_calls_are_distributed_by_weight(policy):
    found = shares(make([Instance("a"), Instance("b"), Instance("c", weight=2)], policy=policy))

    assert pytest.approx(1500, abs=150) == found["c"]
    assert pytest.approx(750, abs=150) == found["a"]


@pytest.mark.parametrize("policy", ["p2c", "least-connections", "peak-ewma"])
def test_a_busy_instance_gets_no_further_call(policy):
    balancer = make(["a", "b"], policy=policy)
    with balancer.pick() as busy:
        assert {"a", "b"} - {busy.address} == set(shares(balancer, 20))


def test_least_loaded_picks_the_instance_with_the_fewest_calls_per_weight():
    balancer = make([Instance("a"), Instance("b", weight=3)], policy="least-connections")
    calls = [balancer.pick() for _ in range(8)]

    assert {"a": 2, "b": 6} == Counter(each.__enter__().address for each in calls)


def test_peak_ewma_avoids_a_slow_instance_at_once_and_retries_it_later(clock):
    balancer = make(["a", "b"], clock, policy="peak-ewma")

    def timed():
        with balancer.pick() as instance:
            clock.advance(2 if instance.address == slow else 0.01)
        return instance.address

    slow = ""
    for _ in range(10):
        timed()
    slow = "a"
    while timed() != "a":
        pass
    assert {"b"} == {timed() for _ in range(50)}
    slow = ""
    clock.advance(100)
    assert {"a", "b"} == {timed() for _ in range(50)}


def test_peak_ewma_does_not_prefer_an_instance_that_fails_fast(clock):
    balancer = make(["a", "b"], clock, policy="peak-ewma", eject_after=0)
    found = Counter()
    for _ in range(200):
        with suppress(ConnectionError), balancer.pick() as instance:
            found[instance.address] += 1
            clock.advance(0.001 if instance.address == "a" else 0.02)
            if instance.address == "a":
                raise ConnectionError

    assert found["a"] < 10


@pytest.mark.parametrize("policy", BY_KEY)
def test_a_key_stays_at_its_instance_and_moves_only_while_that_is_unavailable(policy):
    names = ["a", "b", "c", "d"]
    balancer = make(names, policy=policy)
    before = {f"user/{number}": call(balancer, key=f"user/{number}") for number in range(200)}
    assert set(names) == set(before.values())

    balancer.mark("a", healthy=False)
    meanwhile = {key: call(balancer, key=key) for key in before}
    balancer.mark("a", healthy=True)

    assert {key: place for key, place in before.items() if place != "a"} == {key: meanwhile[key] for key in before if before[key] != "a"}
    assert {"b", "c", "d"} == {meanwhile[key] for key in before if before[key] == "a"}
    assert before == {key: call(balancer, key=key) for key in before}


def test_a_bounded_ring_skips_instances_a_quarter_above_the_average_load():
    balancer = make(["a", "b", "c", "d"], policy="bounded-ring")

    found = Counter(balancer.pick("hot").__enter__().address for _ in range(40))

    assert max(found.values()) <= 13


@pytest.mark.parametrize("policy", BY_KEY)
def test_a_key_based_policy_requires_a_key(policy):
    with pytest.raises(BadRequest, match="requires a key"):
        call_without_key = make(["a"], policy=policy).pick()
        call_without_key.__enter__()


async def test_five_failures_in_a_row_eject_an_instance_for_longer_each_time(clock):
    balancer = make(["a", "b", "c"], clock, policy="round-robin")

    def fail(count):
        for _ in range(count):
            call(balancer, ConnectionError(), avoid=("b", "c"))

    events = await events_during(
        balancer,
        lambda: fail(4),
        lambda: call(balancer, avoid=("b", "c")),
        lambda: fail(5),
        lambda: clock.advance(30),
        lambda: call(balancer, avoid=("b", "c")),
    )
    a = Instance("a")

    assert [Ejected(a, 30, 5), Readmitted(a)] == events
    assert [Ejected(a, 30, 5), Readmitted(a), Ejected(a, 60, 6)] == await events_during(
        balancer, lambda: fail(5), lambda: clock.advance(30), lambda: fail(1)
    )
    assert {"b", "c"} == set(shares(balancer, 100))


def test_no_more_than_half_of_the_instances_are_ejected():
    balancer = make(["a", "b", "c", "d", "e"])
    for _ in range(500):
        call(balancer, ConnectionError())

    assert "3 of 5 instances available" in repr(balancer)


def test_the_only_instance_is_never_ejected():
    balancer = make(["a"])
    assert {"a"} == {call(balancer, ConnectionError()) for _ in range(50)}


def test_only_failures_of_the_instance_count():
    balancer = make(["a", "b"], failures=(ConnectionError,))
    for error in (ValueError(), BreakerOpen(), KeyboardInterrupt()):
        for _ in range(20):
            with suppress(BaseException), balancer.pick():
                raise error
    assert "2 of 2" in repr(balancer)
    for _ in range(20):
        with balancer.pick(avoid=["b"]) as instance:
            pass
        with (pick := balancer.pick(avoid=["b"])):
            pick.fail()

    assert "a" == instance.address
    assert "2 of 2" in repr(balancer)
    for _ in range(5):
        with (pick := balancer.pick(avoid=["b"])):
            pick.fail()
    assert "1 of 2" in repr(balancer)


async def test_panic_mode_uses_all_instances_and_emits_an_event():
    balancer = make(["a", "b", "c", "d", "e"])

    events = await events_during(
        balancer,
        *(lambda name=name: balancer.mark(name, healthy=False) for name in "abc"),
    )

    assert [Panicking(2, 5)] == events
    assert "2 of 5 instances available, PANIC MODE" in repr(balancer)
    assert set("abcde") == set(shares(balancer, 200))
    assert [PanicEnded(3, 5)] == await events_during(balancer, lambda: balancer.mark("a", healthy=True))
    assert set("ade") == set(shares(balancer, 200))


def test_without_panic_no_instance_is_called_when_none_is_available():
    balancer = make(["a"], panic_below=0)
    balancer.mark("a", healthy=False)
    with pytest.raises(Unavailable, match="0 of 1 instances are available"):
        balancer.pick().__enter__()


def test_avoided_instances_are_picked_only_as_a_last_resort():
    balancer = make(["a", "b", "c"])

    assert {"c"} == set(shares(balancer, 50, avoid=["a", "b"]))
    assert {"a", "b", "c"} == set(shares(balancer, 50, avoid=["a", "b", "c"]))


def test_instances_change_while_calls_are_in_flight():
    balancer = make(["a", "b"], policy="least-connections")
    with balancer.pick(avoid=["b"]):
        balancer.remove("a")
        balancer.remove("a")
        assert {"b"} == set(shares(balancer, 20))
        balancer.add("a")
        assert "1 calls in flight" in repr(balancer)
        assert {"b"} == set(shares(balancer, 20))
    assert {"a", "b"} == set(shares(balancer, 50))

    balancer.replace(["c"])
    assert ["c"] == [str(instance) for instance in balancer.instances]
    assert {"c"} == set(shares(balancer, 20))
    balancer.replace([])
    with pytest.raises(Unavailable):
        balancer.pick().__enter__()


@pytest.mark.parametrize("policy", ["ring", "bounded-ring"])
def test_a_refused_change_changes_nothing(policy):
    balancer = make(["a", "b"], policy=policy)
    with pytest.raises(BadRequest, match="a node of weight 1 has 160"):
        balancer.replace([Instance("c", weight=1e6)])

    assert ["a", "b"] == [str(instance) for instance in balancer.instances]
    assert "2 of 2 instances available" in repr(balancer)
    balancer.add("d")
    assert {"a", "b", "d"} == {call(balancer, key=str(number)) for number in range(50)}


def test_a_late_health_check_of_a_removed_instance_does_not_affect_its_replacement():
    balancer = make(["a", "b"])
    balancer.remove("a")
    balancer.mark("a", healthy=False)
    balancer.add("a")

    assert {"a", "b"} == set(shares(balancer, 50))


def test_the_local_zone_is_preferred_up_to_its_capacity():
    equal = [Instance(f"{zone}{number}", zone=zone) for zone in "xyz" for number in range(3)]
    assert {"x"} == {address[0] for address in shares(make(equal, zone="x"))}
    assert {"x", "y", "z"} == {address[0] for address in shares(make(equal, zone="elsewhere"))}

    few = [Instance("x1", zone="x"), *(Instance(f"y{number}", zone="y") for number in range(3))]
    found = Counter(address[0] for address in shares(make(few, zone="x")).elements())

    assert pytest.approx(1500, abs=150) == found["x"]  # x has a quarter of the instances and half of the callers


def test_clients_use_different_subsets_which_hardly_change():
    names = [f"10.0.0.{number}" for number in range(50)]
    balancers = [make(names, subset=5, rng=Random(seed)) for seed in range(60)]
    used = [set(shares(balancer, 100)) for balancer in balancers]

    assert {5} == {len(each) for each in used}
    assert set(names) == set().union(*used)
    for balancer, before in zip(balancers, used):
        balancer.remove(names[0])
        assert len(before - set(shares(balancer, 100))) <= 1


def test_an_added_instance_starts_slowly(clock):
    balancer = make(["a"], clock, slow_start=100, policy="random")
    balancer.add("b")

    found = []
    for _ in range(3):
        found.append(shares(balancer)["b"])
        clock.advance(50)

    assert pytest.approx(150, abs=60) == found[0]  # a tenth of its half
    assert pytest.approx(750, abs=100) == found[1]
    assert pytest.approx(1500, abs=150) == found[2]


@pytest.mark.parametrize(
    "mistake",
    [
        lambda: Balancer("10.0.0.1:80"),
        lambda: Balancer([Instance("a", weight=0)]),
        lambda: Balancer([], policy="best"),
        lambda: Balancer(["a"], subset=0),
        lambda: Balancer(["web-1", "web-10"]).pick(avoid="web-10").__enter__(),
    ],
)
def test_invalid_arguments_are_refused(mistake):
    with pytest.raises(BadRequest):
        mistake()


def test_round_robin_has_the_order_of_nginx():
    weights = {"a": 7, "b": 3, "c": 3, "d": 2, "e": 1, "f": 1}
    balancer = make([Instance(address, weight=weight) for address, weight in weights.items()], policy="round-robin")
    credits = Counter()
    for _ in range(100):
        credits.update(weights)
        richest = max(credits, key=credits.get)
        credits[richest] -= sum(weights.values())
        assert richest == call(balancer)


@pytest.mark.parametrize("policy", ["random", "least-connections", "round-robin"])
def test_weights_hold_while_instances_come_and_go(policy):
    balancer = make([Instance("a", weight=0.7), Instance("b", weight=9), Instance("c", weight=6.3)], policy=policy)
    with balancer.pick(avoid=["a", "c"]):
        balancer.add(Instance("b", weight=3))
    found = Counter()
    for _ in range(300):
        found += shares(balancer, 10)
        balancer.add(Instance("d", weight=2))
        balancer.remove("d")

    assert pytest.approx({"a": 210, "b": 900, "c": 1890}, abs=90) == dict(found)


@pytest.mark.parametrize("policy", ["least-connections", "p2c"])
def test_a_call_may_end_in_the_middle_of_a_choice_as_when_the_garbage_collector_closes_a_stream(policy):
    class Interrupting(Random):
        def random(self):
            while open_calls:
                open_calls.pop().__exit__(None, None, None)
            return super().random()

    open_calls = []
    balancer = make(["a", "b", "c"], policy=policy, rng=Interrupting(1))
    first = balancer.pick(avoid=["b", "c"])
    first.__enter__()
    open_calls.append(first)

    assert "b" == call(balancer, avoid=["a", "c"])
    assert "0 calls in flight" in repr(balancer)
    assert set("abc") == set(shares(balancer, 50))


@pytest.mark.parametrize("policy", [name for name in POLICIES if name not in BY_KEY])
@pytest.mark.parametrize("in_flight", [1, 4, 40])
@pytest.mark.parametrize("old_count", [1, 3])
def test_a_canary_gets_about_its_share_at_any_concurrency(clock, policy, in_flight, old_count):
    old = [Instance(f"old-{number}", weight=98 / old_count) for number in range(old_count)]
    balancer, picks, chosen = make([*old, Instance("canary", weight=2)], clock, policy=policy), [], Counter()
    for _ in range(1500):
        picks.append(balancer.pick())
        chosen[picks[-1].__enter__().address] += 1
        clock.advance(0.001)
        if len(picks) == in_flight:
            picks.pop(0).__exit__(None, None, None)
    assert 0.005 < chosen["canary"] / 1500 < 0.06
