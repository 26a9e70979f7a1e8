"""The `dtm` service: its settings, and the hooks through which a node opens the port."""

from pydantic import BaseModel, ConfigDict, Field, field_validator

from quorate.cluster.node.services import HostingNode, Service, ServicePort
from quorate.cluster.wire.draining import wait_while
from quorate.cluster.wire.tcp import split_address
from quorate.transactions.model.records import GROUP
from quorate.transactions.node.service import TransactionsService
lazy from quorate.transactions.node.dtm.port import DtmPort


class DtmSettings(BaseModel):
    """The `[services.dtm]` section of a node's configuration."""

    model_config = ConfigDict(extra="forbid", frozen=True, str_strip_whitespace=True)

    listen: str = Field(default="", description="the host:port on which to serve dtm's HTTP protocol; the port is off if this is empty")
    user: str = Field(default="", description="the user as whom the port serves requests without credentials")

    @field_validator("listen")
    @classmethod
    def _check_listen(cls, address: str) -> str:
        if address:
            split_address(address)
        return address


class DtmService(Service):
    """Serves dtm's HTTP protocol on a port of its own, if `services.dtm.listen` is set. Stored transactions continue without the port."""

    name = "dtm"
    Settings = DtmSettings

    @classmethod
    def listen_address(cls, settings: BaseModel) -> str:
        assert isinstance(settings, DtmSettings), settings
        return settings.listen

    def __init__(self, node: HostingNode, settings: BaseModel) -> None:
        super().__init__(node, settings)
        assert isinstance(settings, DtmSettings), settings
        self._user = settings.user
        self._port: DtmPort | None = None

    def open_port(self) -> ServicePort:
        coordinator = self.node.service_of(GROUP)
        assert isinstance(coordinator, TransactionsService), coordinator
        self._port = DtmPort(self.node, coordinator, self._user)
        return self._port.service_port()

    def announce_stop(self) -> None:
        if self._port is not None:
            self._port.is_stopping = True

    async def drain_port(self) -> None:
        await wait_while(lambda: self._port is not None and self._port.request_count)
