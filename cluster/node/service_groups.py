"""Hosts the groups that services provide.

Each service group is created by an entry in the default group's log, and that entry lists the new group's initial members. A node durably
records those members before it participates in the group. After a restart, the node can therefore host the group immediately, without
waiting for the default group. A failure in a service group never stops the node or any other group.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextvars import copy_context

from quorate.cluster.config.settings import NodeConfig
from quorate.cluster.replica.group_machine import GroupMachine
from quorate.cluster.replica.replica import Replica
from quorate.cluster.replicated_log import ACCESS_GROUP, BUILT_IN_GROUPS, FIRST_OWN_GROUPS, OWN_GROUP
from quorate.cluster.storage.directory import DataDirectory
from quorate.logs import logger
from quorate.protocols.core import Configuration, StateMachine


class ServiceGroups:
    """Hosts each group of the installed services as soon as the group is created."""

    def __init__(
        self,
        config: NodeConfig,
        directory: DataDirectory,
        start: Callable[[Coroutine[object, object, None]], object],
        make: Callable[[str, Configuration], Awaitable[Replica]],
        begin: Callable[[list[Replica]], None],
    ) -> None:
        """Initializes the host of service groups.

        `make` creates or recovers the replica of a group with the given initial members. `begin` starts a list of replicas.
        """
        self.names = tuple(group for group in config.groups if group.startswith(OWN_GROUP))
        self._wanted = tuple(group for group in self.names if group != ACCESS_GROUP or config.access.mode != "open")
        """The groups that this node creates when it is the leader of the default group."""
        self._node = config.node
        self._directory = directory
        self._start = start
        self._make = make
        self._begin = begin
        self._tried: set[str] = set()
        self._unhosted: set[str] = set()
        """Third-party groups that could not be hosted. The node serves without them."""
        self._lock = asyncio.Lock()
        self._machine: GroupMachine | None = None
        self._is_serving = False
        self._log = logger()
        self._context = copy_context()
        """The node's `contextvars` context, which determines where the replicas' log messages go."""

    def default_machine(self, inner: StateMachine, members: Callable[[], Configuration]) -> GroupMachine:
        """Returns the state machine of the default group, which is responsible for creating the service groups.

        `members` returns the current members of the default group.
        """
        self._machine = GroupMachine(inner, self._wanted, members, self._on_group_created)
        return self._machine

    async def recorded(self) -> list[Replica]:
        """Returns the replicas of the groups that were hosted before the restart."""
        return [replica for group in self.names if group in self._directory.created_groups for replica in await self._try_make(group)]

    @property
    def expected(self) -> list[str]:
        """The service groups that this node is expected to host. These are the groups that already exist, and the groups that will be
        created no matter which node is the leader.

        Other groups are excluded, because their creation depends on the leader's settings and services. Waiting for those groups could
        block a rolling restart.
        """
        created_groups = self._machine.created_groups if self._machine is not None else {}
        return [group for group in self.names if (group in created_groups or group in FIRST_OWN_GROUPS) and group not in self._unhosted]

    def serve(self) -> None:
        """Starts hosting new groups as they appear in the default group's log and snapshots. The default group must be hosted already."""
        self._is_serving = True
        self._on_group_created()

    def stop(self) -> None:
        """Stops hosting new groups."""
        self._is_serving = False

    def _on_group_created(self) -> None:
        if self._is_serving and self._machine is not None and self._machine.created_groups.keys() - self._tried:
            # Entries may be applied in a callback from the log thread, which does not have the node's context.
            self._context.run(self._start, self._host(self._machine.created_groups))

    async def _host(self, created_groups: Mapping[str, Configuration]) -> None:
        async with self._lock:
            for group, members in created_groups.items():
                if group in self._tried:
                    continue
                self._tried.add(group)
                if group not in self._directory.created_groups:
                    try:
                        await asyncio.to_thread(self._directory.record_created_group, group, members)
                    except OSError as error:
                        self._failed(group, error)
                        continue
                replicas = await self._try_make(group) if group in self.names else []
                if replicas and self._is_serving:
                    self._begin(replicas)

    async def _try_make(self, group: str) -> list[Replica]:
        """Returns a list with the group's replica, or an empty list if the replica cannot be created."""
        self._tried.add(group)
        members = self._directory.created_groups[group]
        mine = members.get(self._node)
        # A node that joined later, or whose disk was replaced, starts without members and waits to be added.
        is_first = mine is not None and mine.storage == self._directory.storage
        try:
            return [await self._make(group, members if is_first else Configuration())]
        except Exception as error:
            self._failed(group, error)
            return []

    def _failed(self, group: str, error: Exception) -> None:
        if group not in BUILT_IN_GROUPS:
            self._unhosted.add(group)
        self._log.error(
            "cannot host a service group",
            group=group,
            reason=f"{type(error).__name__}: {error}",
            remedy="fix the cause and restart the node",
            exc_info=error,
        )
