"""The `etcd` service: its settings, and the hooks through which a node opens the port."""

from collections.abc import Iterable, Mapping
from importlib.util import find_spec

from pydantic import BaseModel, ConfigDict, Field, field_validator

from quorate.cluster.http.samples import Sample
from quorate.cluster.node.services import HostingNode, Service, ServicePort
from quorate.cluster.replicated_log import DEFAULT_GROUP, OWN_GROUP
from quorate.cluster.wire.methods import Method
from quorate.cluster.wire.permissions import ANY_USER
from quorate.cluster.wire.rpc import ServerConnection
from quorate.cluster.wire.tcp import split_address
lazy from quorate.cluster.config.settings import checked_dialable
lazy from quorate.cluster.etcd.api import EtcdApi

MISSING_EXTRA = "etcd's API needs the packages h11, h2, protobuf and wsproto; run `pip install '.[etcd]'` in a checkout of Quorate"


def has_extra() -> bool:
    """Returns True if the packages of the `etcd` extra are installed, without importing them."""
    return all(find_spec(name) is not None for name in ("h11", "h2", "wsproto", "google", "google.protobuf"))


class EtcdSettings(BaseModel):
    """The `[services.etcd]` section of a node's configuration."""

    model_config = ConfigDict(extra="forbid", frozen=True, str_strip_whitespace=True)

    listen: str = Field(default="", description="the host:port on which to serve etcd's v3 API; the port is off if this is empty")
    advertise: str = Field(default="", description="the host:port at which etcd clients reach this node")
    group: str = Field(default=DEFAULT_GROUP, min_length=1, description="the key-value group that etcd clients use")
    progress_interval_s: float = Field(default=5.0, ge=0.1, le=3_600, description="the interval of watch progress notifications")
    leader_lease_reads: bool = Field(default=False, description="whether the leader answers reads from its lease, which relies on clocks")
    user_from_common_name: bool = Field(default=False, description="whether the common name of a client certificate names a user")
    allow_tls_1_2: bool = Field(default=False, description="whether the port accepts TLS 1.2 as well as 1.3")

    @field_validator("listen")
    @classmethod
    def _check_listen(cls, address: str) -> str:
        if address:
            split_address(address)
            if not has_extra():
                raise ValueError(MISSING_EXTRA)
        return address

    @field_validator("advertise")
    @classmethod
    def _check_advertise(cls, address: str) -> str:
        return address and checked_dialable(address)

    @field_validator("group")
    @classmethod
    def _check_group(cls, group: str) -> str:
        if group.startswith(OWN_GROUP):
            raise ValueError(f"groups whose names begin with {OWN_GROUP!r} belong to services, got {group!r}")
        return group


class EtcdService(Service):
    """Serves etcd's v3 API on a port of its own, if `services.etcd.listen` is set."""

    name = "etcd"
    Settings = EtcdSettings

    @classmethod
    def listen_address(cls, settings: BaseModel) -> str:
        assert isinstance(settings, EtcdSettings), settings
        return settings.listen

    def __init__(self, node: HostingNode, settings: BaseModel) -> None:
        super().__init__(node, settings)
        assert isinstance(settings, EtcdSettings), settings
        self._settings = settings
        self.allows_tls_1_2 = settings.allow_tls_1_2
        self._api: EtcdApi | None = None

    def open_port(self) -> ServicePort:
        settings = self._settings
        address = settings.advertise or settings.listen
        self._api = EtcdApi(
            self.node,
            settings.group,
            address,
            settings.progress_interval_s,
            uses_common_names=settings.user_from_common_name,
            uses_leader_lease=settings.leader_lease_reads,
        )
        return self._api.service_port()

    def announce_stop(self) -> None:
        if self._api is not None:
            self._api.announce_stop()

    async def drain_port(self) -> None:
        if self._api is not None:
            await self._api.drain()

    def methods(self) -> Mapping[str, Method]:
        return {"etcd_url": Method(self._url, (), ANY_USER)}

    def samples(self) -> Iterable[Sample]:
        return self._api.samples() if self._api is not None else ()

    def _url(self, connection: ServerConnection, id: int) -> None:
        """Responds with the URL at which etcd clients reach this node, or an empty string if the port is off."""
        connection.reply(id, self._api.url() if self._api is not None else "")
