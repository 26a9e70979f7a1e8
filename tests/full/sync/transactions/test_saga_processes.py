"""Synchronous durable sagas across a fork and at interpreter exit."""

import pytest

from tests.support.sync.programs import Site, Start, cluster, name, site, start

__all__ = ["cluster", "name", "site", "start"]

SHOP = """
from quorate.sync.bridge.runtime import current_runtime
from quorate.sync.transactions import Coordinator
coordinator, has_begun = Coordinator(on, service=os.path.basename(os.getcwd())[-20:].strip("_")), threading.Event()
work = os.getpid

@coordinator.action
def step():
    has_begun.set()
    return work()

@coordinator.saga("order", version=1)
def order(saga):
    saga.commit()
    pid = step()
    saga.wait("paid")
    return pid

def until_exit():
    while not current_runtime().is_exiting:
        time.sleep(0.01)
    return 0
"""


def test_a_forked_child_uses_inherited_handles_and_runs_sagas_only_in_its_own_block(start: Start, site: Site) -> None:
    source = """
parent = os.getpid()
with coordinator.run_sagas():
    run = order.start("a")
    if os.fork() == 0:
        for each in (run, order.start("b")):
            each.signal("paid")
            assert parent == each.result()
    else:
        wait_for_child()
if os.getpid() == parent:
    if os.fork() == 0:
        with coordinator.run_sagas():
            order.start("c").signal("paid")
            assert os.getpid() == order.get("c").result()
    else:
        wait_for_child()
"""
    assert (0, "") == start(site.source, SHOP + source).end()


@pytest.mark.parametrize(("work", "is_repeated"), [("until_exit", False), ("lambda: (until_exit(), on.get('a'))", True), ("forever", True)])
def test_a_run_survives_an_exit_inside_its_step(start: Start, site: Site, work: str, is_repeated: bool) -> None:
    source = f"work = {work}\ncoordinator.run_sagas().__enter__()\norder.start('a').signal('paid')\nhas_begun.wait()"
    assert (0, "") == start(site.source, SHOP + source).end()

    successor = start(site.source, SHOP + "with coordinator.run_sagas():\n    say(os.getpid() == order.get('a').result())")
    assert str(is_repeated) == successor.hear()


def test_a_saga_runs_under_gevent(start: Start, site: Site) -> None:
    source = "with coordinator.run_sagas():\n    order.start('a').signal('paid')\n    assert os.getpid() == order.get('a').result()"
    assert (0, "") == start(site.source, SHOP + source, first="from gevent import monkey; monkey.patch_all()").end()
