"""What docs/operations/certificates.md promises of the certificates of the node n1. It shares no code with the product."""

from typing import NamedTuple

HOSTS = {"n1": "n1.example", "n2": "n2.example"}


class Holder(NamedTuple):
    """The names in a certificate."""

    node: str = ""
    user: str = ""
    host: str = ""

    def is_node(self, node: str) -> bool:
        return not self.user and (self.node == node if self.node else self.host == HOSTS[node])

    def is_any_node(self) -> bool:
        return not self.user and bool(self.node or self.host in HOSTS.values())


class Issued(NamedTuple):
    """A certificate and its key. Days count from the start of the campaign."""

    serial: int
    holder: Holder
    authority: str
    last_day: int


class Files(NamedTuple):
    authorities: frozenset[str]
    certificate: Issued
    key: Issued
    is_key_readable: bool = False

    def are_usable(self) -> bool:
        own = self.certificate
        return own == self.key and not self.is_key_readable and own.holder.is_node("n1") and own.authority in self.authorities


class Connection(NamedTuple):
    """The files in use when it began, and the certificate of the other side."""

    began_with: Files
    other: Issued | None
    is_encrypted: bool = True


class Model:
    def __init__(self, files: Files, *, is_required: bool) -> None:
        self.on_disk = self.in_use = files
        self.is_required = is_required
        self.day = 0

    def begin(self, other: Issued | None, *, is_encrypted: bool = True) -> Connection:
        if is_encrypted:
            self.read_files()
        return Connection(self.in_use, other, is_encrypted)

    def read_files(self) -> None:
        if self.on_disk.are_usable():
            self.in_use = self.on_disk

    def refusal_of_caller(self, connection: Connection, port: str) -> str:
        """Returns the reason for refusing a caller, which is empty if it is served."""
        if not connection.is_encrypted:
            return "no TLS" if self.is_required else ""
        if connection.other is None:
            return "no certificate" if port == "peer" else ""
        if connection.other.authority not in connection.began_with.authorities:
            return "foreign certificate"
        if connection.other.last_day < self.day:
            return "expired certificate"
        return "authority dropped during the handshake" if self.why_ended(connection) else ""

    def refusal_of_dialled(self, connection: Connection) -> str:
        """Returns the reason for refusing a dialled peer, which is empty if it is accepted as n2."""
        if why := self.refusal_of_caller(connection, "peer"):
            return why
        return "" if connection.other is None or connection.other.holder.is_node("n2") else "another name"

    def takes_for_node(self, connection: Connection, port: str) -> bool:
        """Whether the other side counts as n2 at the peer port, or as any node at the client port."""
        if connection.other is None:
            return port == "peer"
        return connection.other.holder.is_node("n2") if port == "peer" else connection.other.holder.is_any_node()

    def why_ended(self, connection: Connection) -> str:
        """Returns the reason for closing a connection, which is empty if it stays open."""
        if connection.other and connection.other.authority not in self.in_use.authorities:
            return "authority dropped"
        if connection.other and connection.other.last_day < self.day:
            return "certificate of the other side ended"
        return "own certificate ended" if connection.is_encrypted and connection.began_with.certificate.last_day < self.day else ""
