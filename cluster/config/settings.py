"""The settings of a node, and what makes them valid. loading.py reads them."""

from collections import Counter
from collections.abc import Mapping
from ipaddress import ip_address
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, field_validator, model_validator
from pydantic_settings import BaseSettings, PydanticBaseSettingsSource, SettingsConfigDict

from quorate.cluster.replicated_log import DEFAULT_GROUP, OWN_GROUP
from quorate.cluster.wire.tcp import checked_host, split_address
from quorate.errors import QuorateError
from quorate.inputs.values import split_list
from quorate.protocols.core import NUMBER_MAX, Configuration, Member
from quorate.protocols.engines import ENGINES

ENVIRONMENT_PREFIX = "QUORATE_"
GROUPS_MAX = 10_000
"""Beside the default one. Each costs a core, a log in memory and a state machine, and every tick looks at all of them."""
TICK_MS = 10
"""One logical tick of every core. Fine enough for a failover in tens of ms, coarse enough to cost nothing."""

if TYPE_CHECKING:
    EngineName = str
else:
    EngineName = Literal[ENGINES]
WITHOUT_PRIORITIES = {
    "zab": "zab elects the longest history, then the highest number",
    "multipaxos": "multipaxos elects whoever prepares first",
    "fastpaxos": "fastpaxos elects whoever prepares first",
    "logship": "logship elects nobody, people promote",
}
"""Engines whose elections know no priority, and whom they elect."""
UNSAFE = {
    "logship": "logship is log shipping, no consensus: it LOSES ACKNOWLEDGED WRITES when a replica is promoted by hand, and may have two "
    "primaries at once. It is here to be compared with. Keep nothing in it that you need."
}
"""Engines that do not keep what they acknowledge, and what everybody who starts them is told."""


class ConfigError(QuorateError):
    """The configuration is wrong; nothing was started."""


def _checked_address(address: str) -> str:
    split_address(address)
    return address


def _is_any(address: str) -> bool:
    """Whether it stands for every address of a machine, as 0.0.0.0 does."""
    return split_address(address)[0] in ("0.0.0.0", "::", "0")


def is_loopback(address: str) -> bool:
    """Whether only this machine reaches it. Of names that is certain for `localhost` alone."""
    host, _ = split_address(address)
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def checked_dialable(address: str) -> str:
    """ValueError if it is no address that others could be told."""
    if _is_any(address) or not split_address(address)[1]:
        raise ValueError(f"{address} is no address that others can dial: it needs a host and a port of its own")
    return address


def checked_name(name: str) -> str:
    """ValueError if it is no name of a node, a cluster or a machine."""
    if not name or len(name) > 64 or not all(letter.isalnum() or letter in "-_." for letter in name):
        raise ValueError(f"a name is 1 to 64 letters, digits, '-', '_' or '.', not {name!r}")
    return name


def checked_group(name: str) -> str:
    """ValueError if it is no name of a group. A group's snapshots lie in a directory of its name."""
    if checked_name(name) == DEFAULT_GROUP:
        raise ValueError(f"{DEFAULT_GROUP!r} is always there: its machine and priority are those of the node")
    if name.startswith(OWN_GROUP):
        raise ValueError(f"names that begin with '_' are reserved for groups that services bring; choose another than {name!r}")
    if not name.isascii() or not name[0].isalnum():
        raise ValueError(f"a group's name is of ASCII letters, digits, '-', '_' and '.', and begins with a letter or digit, not {name!r}")
    return name


Host = Annotated[str, AfterValidator(checked_host)]
Address = Annotated[str, AfterValidator(_checked_address)]
Name = Annotated[str, AfterValidator(checked_name)]
GroupName = Annotated[str, AfterValidator(checked_group)]


class Section(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True, str_strip_whitespace=True)


class MemberConfig(Section):
    """One initial member of the cluster."""

    number: int = Field(ge=1, le=NUMBER_MAX)
    peer: Address
    client: Address


def _checked_numbers(members: dict[str, MemberConfig]) -> dict[str, MemberConfig]:
    if len({member.number for member in members.values()}) != len(members):
        raise ValueError("every member needs a number of its own")
    return members


Members = Annotated[dict[Name, MemberConfig], AfterValidator(_checked_numbers)]


class DiscoverConfig(Section):
    """Where the initial members are found, in place of `members`."""

    dns: str | None = Field(default=None, min_length=1, description="a name with an SRV record for the peer port of each")
    server: Address | None = Field(default=None, description="the name server to ask, if not that of the system")
    file: Path | None = Field(default=None, description="a TOML file with the table `members`; it may appear later")
    expect: int | None = Field(default=None, ge=1, le=NUMBER_MAX, description="how many there are")

    @property
    def is_on(self) -> bool:
        return bool(self.dns or self.file)

    @model_validator(mode="after")
    def _check_source(self) -> "DiscoverConfig":
        if (self.dns and self.file) or (self.expect and not self.is_on):
            raise ValueError("give either dns or file")
        if self.dns and self.expect is None:
            raise ValueError("dns needs expect, the number of initial members: an answer may name only some of them")
        if self.server is not None:
            if not self.dns:
                raise ValueError("server is for dns")
            ip_address(split_address(self.server)[0])
        return self


class GroupConfig(Section):
    """One group beside the default one. What it leaves out is as the node's own settings say."""

    machine: Name = "keyvalue"
    priority: int | None = Field(default=None, ge=-1, le=1000)
    target_priority: int | None = Field(default=None, ge=-1, le=1000)


class Listener(Section):
    """Where to listen, and the address that others are told (see NodeConfig.peer_address and client_address)."""

    listen: Address
    advertise: Address | None = None


class HttpConfig(Section):
    """/health, /ready and /metrics."""

    listen: Address = "127.0.0.1:0"
    enabled: bool = True
    hosts: tuple[Host, ...] = Field(default=(), description="further names under which it is asked: those of a load balancer, say")
    show_keys: Literal["auto", "always", "never"] = Field(default="auto", description="to whom the dashboard shows keys and locks")


class TlsConfig(Section):
    """For peers, clients and HTTP. The files are read again when they change."""

    mode: Literal["off", "both", "required"] = "off"
    certificate: Path | None = None
    key: Path | None = None
    authority: Path | None = None

    @model_validator(mode="after")
    def _check_files(self) -> "TlsConfig":
        if self.mode != "off" and not (self.certificate and self.key and self.authority):
            raise ValueError(f'mode = "{self.mode}" needs certificate, key and authority; `quorate certificates create` makes them')
        if "mode" not in self.model_fields_set and self.model_fields_set:
            raise ValueError('the files have no effect without a mode: set mode = "required", "both" or "off"')
        return self


class AccessConfig(Section):
    """Who may do what."""

    mode: Literal["open", "observe", "required"] = "open"
    administrators: tuple[str, ...] = Field(default=(), description="users with all rights, whom no command can remove")
    audit: Literal["changes", "writes"] = "changes"

    @model_validator(mode="after")
    def _check_administrators(self) -> "AccessConfig":
        if self.mode != "open" and not any(self.administrators):
            raise ValueError(f'mode = "{self.mode}" needs administrators = ["NAME"], the user of a certificate: else nobody can add users')
        return self


class TimingConfig(Section):
    """Milliseconds, rounded to ticks of 10 ms."""

    election_timeout_ms: int = Field(default=1000, ge=100, le=60_000)
    heartbeat_ms: int = Field(default=100, ge=10, le=10_000)
    lease_ms: int = Field(default=150, ge=20, le=30_000)
    coalesced: bool = Field(default=True, description="heartbeats of all groups to a peer are one frame; off to measure what that saves")

    @model_validator(mode="after")
    def _check_order(self) -> "TimingConfig":
        if self.heartbeat_ms * 3 > self.election_timeout_ms:
            raise ValueError("election_timeout_ms must be at least three times heartbeat_ms, or one lost heartbeat starts an election")
        if not self.heartbeat_ms < self.lease_ms <= self.election_timeout_ms // 2:
            raise ValueError("lease_ms must be above heartbeat_ms, and at most half of election_timeout_ms")
        return self


class LogConfig(Section):
    """The write-ahead log and the snapshots."""

    segment_mib: int = Field(default=64, ge=1, le=1024)
    snapshot_mib: int = Field(default=32, ge=1, le=4096, description="log bytes after which a snapshot is taken")
    keep_mib: int = Field(default=8, ge=0, le=1024, description="log kept below a snapshot for followers that lag")


class StoreConfig(Section):
    """See quota.py."""

    quota_mib: int | None = Field(
        default=None,
        ge=0,
        le=16_777_216,
        description="memory for all groups; unset: derived from the node's memory; 0: no quota",
    )


class DiskConfig(Section):
    """See disk_reserve.py."""

    reserve_mib: int = Field(default=256, ge=0, le=1_048_576, description="with less free space the node is low on disk; 0: it never is")


class LogshipConfig(Section):
    """For engine = "logship" only: when a write is acknowledged. The same on all nodes."""

    mode: Literal["async", "semisync"] = Field(default="async", description="on the primary's disk; or also on those of `acks` replicas")
    acks: int = Field(default=1, ge=1, le=14, description="how many replicas, in mode semisync")
    ack_timeout_ms: int = Field(
        default=1000, ge=10, le=600_000, description="after so long without them the primary goes on alone, in mode semisync"
    )

    @model_validator(mode="after")
    def _check_acks(self) -> "LogshipConfig":
        if self.mode == "async" and (self.acks, self.ack_timeout_ms) != (1, 1000):
            raise ValueError('acks and ack_timeout_ms are for mode = "semisync": mode async waits for nobody')
        return self


class LoggingConfig(Section):
    """The node's log, which goes to the standard error unless `file` is set."""

    file: Path | None = None
    format: Literal["auto", "human", "json"] = "auto"
    level: Literal["debug", "info", "warning", "error"] = "info"


class FaultConfig(Section):
    """Switches for chaos runs: off in production."""

    files: bool = Field(default=False, description="keep unsynced writes in memory, so that kill -9 loses them as a power cut would")
    admin: bool = Field(default=False, description="serve the methods that inject disk and clock faults")


class ServicesConfig(Section):
    """A section for each service, by its name. `load` knows them; here there are none, and each service has its defaults."""

    @model_validator(mode="before")
    @classmethod
    def _add_missing_sections(cls, given: object) -> object:
        """So that a setting without a default is missed by its name."""
        return {**{name: {} for name in cls.model_fields}, **given} if isinstance(given, dict) else given


class NodeConfig(BaseSettings):
    """One node."""

    model_config = SettingsConfigDict(
        extra="forbid",
        frozen=True,
        str_strip_whitespace=True,
        env_prefix=ENVIRONMENT_PREFIX,
        env_nested_delimiter="__",
        env_ignore_empty=True,
    )

    cluster: Name
    node: Name
    data: Path
    engine: EngineName = "raft"
    peer: Listener
    client: Listener
    http: HttpConfig = HttpConfig()
    tls: TlsConfig = TlsConfig()
    access: AccessConfig = AccessConfig()
    insecure: bool = Field(default=False, description="listen beyond the loopback although TLS and access are not required")
    members: Members = Field(default_factory=dict, description="the initial members; the same on every node")
    discover: DiscoverConfig = DiscoverConfig()
    join: bool = Field(default=False, description="wait to be added to a running cluster instead of taking part in its bootstrap")
    routes: dict[Name, Address] = Field(default_factory=dict, description="where this node dials a peer: a proxy in between, say")
    machine: Name = Field(default="keyvalue", description="the default group's state machine: the name of a service")
    groups: dict[GroupName, GroupConfig] = Field(
        default_factory=dict, max_length=GROUPS_MAX, description="further groups; a list of names where nothing else is to be said"
    )
    priority: int = Field(default=-1, ge=-1, le=1000, description="election priority: -1 off, 0 never elected, else a rank")
    target_priority: int = Field(default=-1, ge=-1, le=1000, description="the highest priority of the cluster, the same on all nodes")
    timing: TimingConfig = TimingConfig()
    logship: LogshipConfig = LogshipConfig()
    log: LogConfig = LogConfig()
    store: StoreConfig = StoreConfig()
    disk: DiskConfig = DiskConfig()
    logging: LoggingConfig = LoggingConfig()
    faults: FaultConfig = FaultConfig()
    services: ServicesConfig = ServicesConfig()

    @model_validator(mode="after")
    def _check_members(self) -> "NodeConfig":
        if self.members and self.discover.is_on:
            raise ValueError("discover: it takes the place of members; leave out one of them")
        if not self.join and not self.discover.is_on and self.node not in self.members:
            raise ValueError(
                f"members: {self.node} is not among them ({', '.join(self.members) or 'none given'}); add it, or set join = true"
            )
        return self

    @model_validator(mode="after")
    def _check_addresses(self) -> "NodeConfig":
        for section, address in (("peer", self.peer_address), ("client", self.client_address)):
            if _is_any(address):
                raise ValueError(
                    f"{section}.advertise: needed, because {address} is no address that others can dial: every machine means itself by "
                    f"it; give the host:port at which the others reach {self.node}"
                )
        return self

    @model_validator(mode="after")
    def _check_security(self) -> "NodeConfig":
        if self.access.mode == "required" and self.tls.mode != "required":
            raise ValueError('access.mode = "required" needs tls.mode = "required": else anybody could come as a peer')
        if self.access.mode == "observe" and self.tls.mode == "off":
            raise ValueError('access.mode = "observe" needs tls.mode = "both" or "required": users log in over TLS only')
        return self

    @field_validator("groups", mode="before")
    @classmethod
    def _accept_list_of_names(cls, value: object) -> object:
        if isinstance(value, str):
            value = split_list(value)
        if not isinstance(value, list):
            return value
        if not all(isinstance(name, str) for name in value):
            raise ValueError("a list of groups holds their names as strings")
        twice = sorted(name for name, count in Counter(value).items() if count > 1)
        if twice:
            raise ValueError(f"named twice: {', '.join(twice)}")
        return {name: {} for name in value}

    @model_validator(mode="after")
    def _check_priorities(self) -> "NodeConfig":
        elects = WITHOUT_PRIORITIES.get(self.engine)
        for group in (DEFAULT_GROUP, *self.groups):
            where = "" if group == DEFAULT_GROUP else f"groups.{group}."
            its = self.of_group(group)
            if elects is not None and (its.priority, its.target_priority) != (-1, -1):
                raise ValueError(f"{where}priority: {elects}; leave out priority and target_priority")
            if its.priority > max(0, its.target_priority):
                raise ValueError(
                    f"{where}target_priority: {its.target_priority} is below this node's priority {its.priority}; "
                    "it is the highest of all nodes, the same on each"
                )
        return self

    @model_validator(mode="after")
    def _check_logship(self) -> "NodeConfig":
        if self.engine != "logship" and self.logship != LogshipConfig():
            raise ValueError(f'logship: these settings are for engine = "logship", not {self.engine}; leave out the section')
        return self

    @property
    def peer_address(self) -> str:
        """Where the other nodes are told to dial this one."""
        return self._advertised(self.peer, self.members[self.node].peer if self.node in self.members else "")

    @property
    def client_address(self) -> str:
        """Where clients are told to dial this node."""
        return self._advertised(self.client, self.members[self.node].client if self.node in self.members else "")

    @staticmethod
    def _advertised(listener: Listener, as_member: str) -> str:
        """`as_member` is what every node reads of this one under `members`."""
        if listener.advertise is not None:
            return listener.advertise
        return as_member if as_member and _is_any(listener.listen) else listener.listen

    def of_group(self, group: str) -> "NodeConfig":
        """The settings as this group sees them: the node's, but for what it says itself."""
        own = self.groups.get(group)
        if own is None:
            return self
        return self.model_copy(update=own.model_dump(exclude_none=True))

    def configuration(self, storages: Mapping[str, str]) -> Configuration:
        """The bootstrap configuration, with the storage ids that the members gave."""
        return Configuration(
            tuple(
                Member(name, member.number, storages[name], peer_address=member.peer, client_address=member.client)
                for name, member in self.members.items()
            )
        )


class ExplicitConfig(NodeConfig):
    """Takes its settings from its arguments alone, and ignores the QUORATE_* variables."""

    @classmethod
    def settings_customise_sources(
        cls,
        settings_cls: type[BaseSettings],
        init_settings: PydanticBaseSettingsSource,
        env_settings: PydanticBaseSettingsSource,
        dotenv_settings: PydanticBaseSettingsSource,
        file_secret_settings: PydanticBaseSettingsSource,
    ) -> tuple[PydanticBaseSettingsSource, ...]:
        return (init_settings,)
