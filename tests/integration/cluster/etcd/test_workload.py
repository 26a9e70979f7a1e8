"""The chaos workload records what etcd's clients see, so that a real etcd passes the checkers and a false promise fails them."""

from pathlib import Path

import pytest

from quorate.clock import BootClock
from quorate.cluster.etcd import status
from quorate.cluster.etcd.client import EtcdClient, NoResponse, NotSent
from quorate.cluster.etcd.messages import Message
from quorate.cluster.etcd.status import Code, RpcError
from quorate.testkit.chaos import scenario_files
from quorate.testkit.chaos.cluster_under_test import ClusterUnderTest, UnsuitableCluster
from quorate.testkit.chaos.scenario import Load
from quorate.testkit.chaos.workloads import named
from quorate.testkit.checkers.checks import check
from quorate.testkit.checkers.histories.recorder import Recorder
from quorate.testkit.checkers.verdict import Validity
from tests.support.etcd.sources import Filler, etcd, shared_etcd
from tests.support.runs import until_acknowledged
from tests.support.waiting import PATIENCE_S

__all__ = ["etcd", "shared_etcd"]

LOAD = Load(clients=6, rate=6_000, keys=2, timeout_s=PATIENCE_S)
FAILURE_COUNT = 5
"""The number of writes that fail. It leaves one client working, because a client waits after a write whose outcome is unknown."""


class RunClock:
    def __init__(self) -> None:
        self._began_ns = BootClock().now_ns()

    def now_ns(self) -> int:
        return BootClock().now_ns() - self._began_ns


async def rejecting_models(etcd: Filler, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Runs the workload, and returns the models that do not find its history valid."""
    # etcd 3.4.23 can send a requested progress notification ahead of events, so the watchers request none.
    monkeypatch.setattr("quorate.testkit.chaos.workloads.etcd.PROGRESS_S", PATIENCE_S)
    monkeypatch.setattr("quorate.testkit.chaos.workloads.etcd.SUBSCRIPTION_S", (0.02, 0.05))
    kind, clock = named("etcd"), RunClock()
    monkeypatch.setattr(kind, "stop_grace_s", 0.1 - PATIENCE_S)  # The clients that wait are cancelled.
    recorder = Recorder(now_ns=clock.now_ns)
    async with kind(LOAD, {"n1": etcd.address}, recorder, clock, 1) as workload:
        workload.start()
        await until_acknowledged(workload, 150)
    return [model for model in kind.models if check(recorder.history(), model).answer is not Validity.VALID]


@pytest.mark.parametrize(
    ("error", "is_a_lie"),
    [
        (RpcError(*status.TIMED_OUT), False),
        pytest.param(NoResponse(Code.DEADLINE_EXCEEDED, "the request timed out"), False, marks=pytest.mark.full),
        (RpcError(*status.NO_LEADER), True),
        pytest.param(NotSent(Code.UNAVAILABLE, "the server refused the call"), True, marks=pytest.mark.full),
    ],
)
async def test_a_write_may_take_effect_after_a_timeout_but_not_after_a_refusal(
    etcd: Filler, monkeypatch: pytest.MonkeyPatch, error: RpcError, is_a_lie: bool
) -> None:
    call, failed = EtcdClient.call, []

    async def fail_afterwards(client: EtcdClient, name: str, request: Message, *, timeout_s: float) -> Message:
        response = await call(client, name, request, timeout_s=timeout_s)
        if name == "Put" and len(failed) < FAILURE_COUNT:
            failed.append(client)
            raise error
        return response

    monkeypatch.setattr(EtcdClient, "call", fail_afterwards)

    assert is_a_lie == bool(await rejecting_models(etcd, monkeypatch))
    assert is_a_lie or len(failed) == len(set(failed)), "a client did not wait after an unknown outcome"


def test_a_scenario_that_breaks_client_links_is_refused(tmp_path: Path) -> None:
    (tmp_path / "mine.yaml").write_text("name: mine\ndoc: Slow clients.\nschedule:\n  - {at: 0s, fault: delay 50ms client>n1}\n")
    cluster = ClusterUnderTest.of(scenario_files.find(str(tmp_path / "mine.yaml")), "raft", tmp_path / "cluster")

    with pytest.raises(UnsuitableCluster, match="not behind the fault proxy"):
        cluster.use_etcd_port()
