"""Checks what all calls of the etcd port have in common, and passes each call to the handler of its method."""

import asyncio
import json
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from ipaddress import ip_address
from typing import Final

from quorate.cluster.etcd import status
from quorate.cluster.etcd.access import Guard
from quorate.cluster.etcd.calls import WAITING_METHODS, EtcdCall, Page
from quorate.cluster.etcd.group import Group
from quorate.cluster.etcd.keys import Keys
from quorate.cluster.etcd.leases import Leases
from quorate.cluster.etcd.locks import Locks
from quorate.cluster.etcd.maintenance import Maintenance
from quorate.cluster.etcd.members import CLUSTER_VERSION, SERVER_VERSION, Members
from quorate.cluster.etcd.messages import HEALTH_METHODS, METHODS, USER_METHODS, Message, pb
from quorate.cluster.etcd.metrics import call_samples, node_samples
from quorate.cluster.etcd.probes import Probes
from quorate.cluster.etcd.status import Code, RpcError
from quorate.cluster.etcd.tasks import Work, abort, ending, fail
from quorate.cluster.etcd.transport.port import STOPPING, EtcdPort
from quorate.cluster.etcd.users import Users, refuse_without_access_control
from quorate.cluster.etcd.watches import Watches
from quorate.cluster.housekeeping import next_period
from quorate.cluster.http.exposition import METRICS_TYPE, exposition
from quorate.cluster.http.samples import Sample
from quorate.cluster.kv.watch_rpc import machine_of
from quorate.cluster.kv_api import codes
from quorate.cluster.node.services import HostingNode, ServicePort
from quorate.cluster.node.wiring import WiredNode
from quorate.cluster.replica.group_machine import UNFINISHED_UPGRADE
from quorate.cluster.wire.draining import wait_while
from quorate.cluster.wire.tcp import split_address
from quorate.errors import QuorateError, Unavailable
from quorate.logs import logger
from quorate.tasks import BackgroundTasks

Handler = Callable[[EtcdCall, Message], Work | None]
"""A function that serves a call. It ends the call, raises an exception, or returns a coroutine that does one of the two."""

CHECK_S: Final = 0.25
"""The interval at which the port checks whether the group has a leader."""
LEADERLESS_TIMEOUTS: Final = 3
"""The number of election timeouts without a leader after which the streams that require a leader are ended, as in etcd."""
START_S: Final = 10.0
"""How long a starting node may be unable to serve the port before it logs the reason."""
ALPN: Final = "http/1.1", "h2"
"""gRPC clients offer only h2. Clients that offer both, such as curl, want the JSON gateway, which needs HTTP/1.1."""
PLAINTEXT_RESPONSE: Final = b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\nthis port requires TLS; use an https:// URL\n"
GAUGES = {
    "quorate_etcd_connections": "number of connections to the etcd port",
    "quorate_etcd_watches": "number of open watches on the etcd port",
}
CALLS, CALLS_HELP = "quorate_etcd_calls", "number of calls that the etcd port has received, by method"

_COMMANDS_VERSION: Final = codes.VERSIONS[codes.EXTENDED_TXN]
_WITHOUT_USER: Final = frozenset({"Authenticate", "AuthStatus"})
_WITHOUT_REVISION: Final = _WITHOUT_USER | {"MemberList", "Status", "Alarm", "Defragment", "MoveLeader", "HashKV"}
"""The methods that must work without a quorum, and therefore do not wait for the store's first revision."""


class EtcdApi:
    """Serves one key-value group through etcd's API. `address` is the address to advertise, and its host may be a wildcard."""

    def __init__(
        self,
        node: HostingNode,
        group: str,
        address: str,
        progress_interval_s: float,
        *,
        uses_common_names: bool = False,
        uses_leader_lease: bool = False,
    ) -> None:
        self._node = node
        self._group_name = group
        self._address = address
        self._progress_interval_s = progress_interval_s
        self._uses_leader_lease = uses_leader_lease
        guard = self._guard = Guard(node, lambda: self._usable_group().client, uses_common_names) if node.access is not None else None
        self._requires_users = node.access is not None and node.access.is_required
        self._tasks = BackgroundTasks()
        self._probes = Probes(node, self._tasks, self._problem)
        self._port = EtcdPort(self, node.budgets, is_known_host=self._is_known_host, observer=guard)
        self._group: Group | None = None
        self._is_member = True
        self._watches: Watches | None = None
        self._handlers: Mapping[str, Handler] = {}
        self._call_counts = dict.fromkeys(METHODS | HEALTH_METHODS, 0)
        self.handled_counts: defaultdict[tuple[str, Code], int] = defaultdict(int)
        self._streams: dict[EtcdCall, None] = {}
        """The calls that can last indefinitely. Ended calls are removed at the next check."""
        self._has_streams = asyncio.Event()
        self._tasks.start(self._keep_checking())

    def service_port(self) -> ServicePort:
        return ServicePort(self._port.make_protocol, lambda: self._port.connection_count, self._close, ALPN, PLAINTEXT_RESPONSE)

    def announce_stop(self) -> None:
        self._port.announce_stop()
        self._probes.announce_stop()

    async def drain(self) -> None:
        """Ends the calls that would wait indefinitely, which clients resume on another node, and waits for all others."""

        def is_busy() -> bool:
            waiting = [call for call in self._streams if call.is_open and call.on_cancel is not None and not _ends_by_itself(call)]
            for call in waiting:
                abort(call, RpcError(Code.UNAVAILABLE, STOPPING))
            # A contender for a lock withdraws its key after its call has ended.
            return bool(waiting) or self._port.is_busy or (self._group is not None and self._group.is_forwarding)

        await wait_while(is_busy)

    async def _close(self) -> None:
        await self._port.close()
        await asyncio.sleep(0)  # A task that is cancelled before its first step would leave its work unawaited.
        while self._tasks.running:  # A cancelled call can start a task that cleans up after it.
            await self._tasks.close()
        if self._group is not None:
            await self._group.close()

    def url(self) -> str:
        """Returns the URL at which clients reach this port. A wildcard host is replaced by the host of the node's client address."""
        host, port = split_address(self._address)
        if _is_wildcard(host):
            member = self._node.replica(self._group_name).core.configuration.get(self._node.name)
            host = split_address(member.client_address)[0] if member is not None and member.client_address else host
        return f"{'https' if self._node.uses_tls else 'http'}://{f'[{host}]' if ':' in host else host}:{port}"

    def _is_known_host(self, header: str, transport: asyncio.BaseTransport) -> bool:
        host = split_address(self._address)[0].lower()
        return header.lower().rsplit(":", 1)[0] == host or self._node.is_known_host(header, transport)

    def page(self, path: str, query: Mapping[str, list[str]]) -> Page | None:
        if path == "/version":
            return Page(200, json.dumps({"etcdserver": SERVER_VERSION, "etcdcluster": CLUSTER_VERSION}, separators=(",", ":")).encode())
        if path == "/metrics":
            assert isinstance(self._node, WiredNode), self._node
            samples = [*node_samples(self._node, self._group_name), *call_samples(self._call_counts, self.handled_counts)]
            watch_count = len(self._watches.hub) if self._watches is not None else 0
            samples.append(Sample("etcd_debugging_mvcc_watcher_total", "gauge", "open watches", {}, watch_count))
            # Scripts that were written for etcd compare a value with "1", not with "1.0".
            return Page(200, exposition(samples).replace(b".0\n", b"\n"), f"Content-Type: {METRICS_TYPE}")
        return self._probes.page(path, query)

    def samples(self) -> Iterator[Sample]:
        counts = self._port.connection_count, len(self._watches.hub) if self._watches is not None else 0
        for (name, text), count in zip(GAUGES.items(), counts, strict=True):
            yield Sample(name, "gauge", text, {}, count)
        for name, count in self._call_counts.items():
            yield Sample(CALLS, "counter", CALLS_HELP, {"method": name}, count)

    def serve(self, call: EtcdCall, request: Message) -> None:
        if (name := call.method.name) in HEALTH_METHODS:
            self._call_counts[name] += 1
            self._probes.serve(call, request)
            return
        if self._node.is_restarting:
            self._tasks.start(ending(call, self._serve_after_restart(call, request)))
            return
        self._call_counts[name] += 1
        try:
            if self._guard is not None and name not in _WITHOUT_USER:  # This comes first, so that a stranger learns nothing.
                self._guard.identify(call)
            group = self._group
            if group is None or group.replica.refusal or not self._is_member:
                group = self._usable_group()
            if call.headers.get(b"hasleader") == b"true" and group.replica.core.leader is None:
                raise RpcError(*status.NO_LEADER)
            if call.method.streams_responses or name in WAITING_METHODS:
                self._streams[call] = None
                self._has_streams.set()
            store = group.machine.store
            if store.revision == store.history.compacted and name not in _WITHOUT_REVISION:
                self._tasks.start(ending(call, self._serve_after_first_revision(group, call, request)))
            elif (work := self._handlers[name](call, request)) is not None:
                self._tasks.start(ending(call, work))
        except Exception as error:
            # A method without a user fails here only if the group cannot be served, and the reason can name groups and files.
            is_private = self._requires_users and name in _WITHOUT_USER and str(error) != status.NO_LEADER[1]
            fail(call, RpcError(Code.UNAVAILABLE, "this node cannot serve etcd's API; its log has the reason") if is_private else error)

    async def _serve_after_restart(self, call: EtcdCall, request: Message) -> None:
        await wait_while(lambda: self._node.is_restarting)
        if call.is_open:
            self.serve(call, request)
        else:
            call.finish()

    async def _serve_after_first_revision(self, group: Group, call: EtcdCall, request: Message) -> None:
        await group.ensure_revision()
        if (work := self._handlers[call.method.name](call, request)) is not None:
            await work

    def _usable_group(self) -> Group:
        """Returns the group, and sets up the handlers on first use. Raises an RpcError that explains why the group cannot be served."""
        try:
            replica = self._node.replica(self._group_name)
            version = machine_of(replica).version or 0
        except Unavailable:  # The node has not joined its cluster yet. Only this text tells a client that its write had no effect.
            raise RpcError(*status.NO_LEADER) from None
        except QuorateError as error:
            raise RpcError(Code.UNAVAILABLE, f"services.etcd.group: {error.message}") from None
        if replica.refusal:
            raise RpcError(Code.UNAVAILABLE, replica.refusal)
        if not version:  # The node has not applied the start of its log yet.
            raise RpcError(*status.NO_LEADER)
        if version < _COMMANDS_VERSION:
            raise RpcError(Code.UNAVAILABLE, f"etcd's API cannot be used yet, because {UNFINISHED_UPGRADE}")
        if self._group is None:
            self._group = Group(self._node, replica, self._tasks, uses_leader_lease=self._uses_leader_lease)
            self._set_up_handlers(self._group)
            replica.on_configuration.append(self._on_configuration)
            self._on_configuration()
        if not self._is_member:  # Its keys and its users are no longer updated.
            raise RpcError(Code.UNAVAILABLE, f"{self._node.name} is not a member of the cluster; use another endpoint")
        return self._group

    def _on_configuration(self) -> None:
        is_member = self._node.replica(self._group_name).core.configuration.get(self._node.name) is not None
        if is_member != self._is_member:
            self._is_member = is_member
            self._port.refuse_grpc(not is_member)

    def _problem(self) -> str:
        try:
            self._usable_group()
        except RpcError as error:
            return error.message
        return ""

    def _set_up_handlers(self, group: Group) -> None:
        keys, watches, members = Keys(group), Watches(group), Members(group, self.url)
        leases = Leases(group)
        locks = Locks(group, watches, leases)
        maintenance = Maintenance(group)
        serve_users: Handler = refuse_without_access_control if self._guard is None else Users(group, self._guard).serve
        self._handlers = {
            "Range": keys.range,
            "Put": keys.put,
            "DeleteRange": keys.delete_range,
            "Txn": keys.txn,
            "Compact": keys.compact,
            "Watch": watches.watch,
            "LeaseGrant": leases.grant,
            "LeaseRevoke": leases.revoke,
            "LeaseKeepAlive": leases.keep_alive,
            "LeaseTimeToLive": leases.time_to_live,
            "LeaseLeases": leases.leases,
            "MemberList": members.member_list,
            "Status": members.status,
            "Alarm": members.alarm,
            "Defragment": members.defragment,
            "MoveLeader": members.move_leader,
            "MemberRemove": members.change,
            "MemberPromote": members.change,
            "Snapshot": maintenance.snapshot,
            "HashKV": maintenance.hash_kv,
            **dict.fromkeys(USER_METHODS, serve_users),
            "Authenticate": self._authenticate,
            "AuthStatus": self._auth_status,
            "Lock": locks.lock,
            "Unlock": locks.unlock,
            "Campaign": locks.campaign,
            "Proclaim": locks.proclaim,
            "Leader": locks.leader,
            "Observe": locks.observe,
            "Resign": locks.resign,
        }
        self._watches = watches
        self._tasks.start(self._keep_notifying(watches))

    async def _authenticate(self, call: EtcdCall, request: Message) -> None:
        if self._guard is None:
            raise RpcError(*status.AUTH_NOT_ENABLED)
        token = await self._guard.authenticate(call, request.name, request.password)
        call.finish(pb.AuthenticateResponse(header=self._usable_group().header(), token=token))

    def _auth_status(self, call: EtcdCall, request: Message) -> None:
        header = pb.ResponseHeader() if self._requires_users else self._usable_group().header()
        call.finish(pb.AuthStatusResponse(header=header, enabled=self._guard is not None))

    async def _keep_notifying(self, watches: Watches) -> None:
        while await self._has_streams.wait():
            await asyncio.sleep(self._progress_interval_s)
            await watches.notify_progress()

    async def _keep_checking(self) -> None:
        """Logs why the port cannot serve, and ends the streams that would otherwise stay silent on a stopped or cut-off node."""
        clock, logged = self._node.clock, ""
        started_ms = led_ms = clock.now_ms()
        while True:
            await next_period(CHECK_S)
            problem = self._problem()
            if problem and problem != logged and (UNFINISHED_UPGRADE in problem or clock.now_ms() - started_ms > START_S * 1000):
                logger().warning("the etcd port refuses calls", reason=problem)
                logged = problem
            self._streams = {call: None for call in self._streams if call.is_open}
            if self._group is not None and self._group.replica.core.leader is not None:
                led_ms = clock.now_ms()
            is_leaderless = clock.now_ms() - led_ms >= LEADERLESS_TIMEOUTS * self._node.election_timeout_ms
            for call in list(self._streams) if problem or is_leaderless else ():
                if problem or (call.method.streams_responses and call.headers.get(b"hasleader") == b"true"):
                    abort(call, RpcError(Code.UNAVAILABLE, problem) if problem else RpcError(*status.NO_LEADER))
            if not (problem or self._streams):  # An idle port does not wake the loop.
                self._has_streams.clear()
                await self._has_streams.wait()
                led_ms = clock.now_ms()


def _ends_by_itself(call: EtcdCall) -> bool:
    return call.method.name == "LeaseKeepAlive" and call.has_client_ended


def _is_wildcard(host: str) -> bool:
    try:
        return ip_address(host).is_unspecified
    except ValueError:
        return False
