"""etcd's health probes and gRPC's health service, which report the node's own liveness and readiness. They need no user."""

import json
from collections.abc import Callable, Mapping
from functools import partial
from http import HTTPStatus

from quorate.cluster.etcd.calls import TEXT, EtcdCall, Page
from quorate.cluster.etcd.messages import Message, pb
from quorate.cluster.etcd.status import Code, RpcError
from quorate.cluster.etcd.transport.port import STOPPING
from quorate.cluster.housekeeping import next_period
from quorate.cluster.node.services import HostingNode
from quorate.cluster.replica.life_cycle import ReplicaState
from quorate.steps import Steps
from quorate.tasks import BackgroundTasks

WATCH_S = 0.25
"""The interval at which the readiness is checked while a client watches it."""
SERVING, NOT_SERVING, SERVICE_UNKNOWN = 1, 2, 3


class Probes:
    """Answers the probes. `problem` returns why the port cannot serve its group. It and each check return an empty string on success."""

    def __init__(self, node: HostingNode, tasks: BackgroundTasks, problem: Callable[[], str]) -> None:
        self._node = node
        self._tasks = tasks
        self._problem = problem
        self._hides_reasons = node.access is not None and node.access.is_required
        self._watchers: dict[EtcdCall, int] = {}
        """The last status that each watcher has been sent."""
        self._is_watching = self._is_stopping = False

    def _liveness(self) -> str:
        is_alive, reason = self._node.health()
        return "" if is_alive else reason

    def _readiness(self) -> str:
        is_ready, reason = self._node.ready()
        return self._problem() if is_ready else reason or "the node is not ready"

    def _corruption(self) -> str:
        return "alarm activated: CORRUPT" if any(replica.state is ReplicaState.SUSPENDED for replica in self._node.replicas) else ""

    def page(self, path: str, query: Mapping[str, list[str]]) -> Page | None:
        """Answers /health, /livez, /readyz and the paths of single checks, in the formats of etcd 3.5."""
        if path == "/health":
            reason = self._liveness() if query.get("serializable") == ["true"] else self._readiness()
            body = {"health": "false", "reason": "reason withheld" if self._hides_reasons else reason} if reason else {"health": "true"}
            return Page(HTTPStatus.SERVICE_UNAVAILABLE if reason else HTTPStatus.OK, json.dumps(body, separators=(",", ":")).encode())
        probe, _, single = path[1:].partition("/")
        checks = {
            "livez": {"serializable_read": self._liveness},
            "readyz": {"data_corruption": self._corruption, "serializable_read": self._liveness, "linearizable_read": self._readiness},
        }.get(probe)
        if checks is None or (single and single not in checks):
            return None
        reasons = {name: check() for name, check in checks.items() if (name == single if single else name not in query.get("exclude", ()))}
        lines = "".join(
            f"[-]{name} failed: {'reason withheld' if self._hides_reasons else reason}\n" if reason else f"[+]{name} ok\n"
            for name, reason in reasons.items()
        )
        if any(reasons.values()):
            return Page(HTTPStatus.SERVICE_UNAVAILABLE, lines.encode(errors="replace"), TEXT)
        return Page(HTTPStatus.OK, f"{lines if 'verbose' in query else ''}ok\n".encode(), TEXT)

    def serve(self, call: EtcdCall, request: Message) -> None:
        """Serves grpc.health.v1. As in etcd, the only service is the one with the empty name."""
        status = SERVICE_UNKNOWN if request.service else self._status()
        if call.method.streams_responses:
            self._watchers[call], call.on_cancel = status, partial(self._end, call)
            call.send(pb.HealthCheckResponse(status=status))
            if not self._is_watching:
                self._is_watching = True
                self._tasks.start(self._keep_reporting())
        elif request.service:
            call.fail(RpcError(Code.NOT_FOUND, "unknown service"))
        else:
            call.finish(pb.HealthCheckResponse(status=status))

    def announce_stop(self) -> None:
        self._is_stopping = True

    def _status(self) -> int:
        return NOT_SERVING if self._is_stopping or self._readiness() else SERVING

    def _end(self, call: EtcdCall) -> None:
        self._watchers.pop(call, None)
        call.fail(RpcError(Code.UNAVAILABLE, STOPPING))

    async def _keep_reporting(self) -> None:
        while self._watchers:
            await next_period(WATCH_S)
            await self._node.budgets.scheduler.run(self._report())
        self._is_watching = False

    def _report(self) -> Steps[None]:
        status, is_stopping = self._status(), self._is_stopping
        for call in [call for call, sent in self._watchers.items() if is_stopping or sent not in (status, SERVICE_UNKNOWN)]:
            if self._watchers.get(call, status) != status:
                self._watchers[call] = status
                call.send(pb.HealthCheckResponse(status=status))
            if is_stopping:
                self._end(call)
            yield
