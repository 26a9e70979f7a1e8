"""The stored record of a service instance. Each instance has one key, which consists of `_quorate/service/NAME`, a NUL byte and an ID."""

import json
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from quorate.cluster.wire.tcp import split_address
from quorate.errors import BadRequest
from quorate.inputs.arguments import check_instance
from quorate.primitives.backends.interface import PREFIX
from quorate.primitives.balancing.instances import Instance
from quorate.primitives.hashing.nodes import check_weight

SERVICES = f"{PREFIX}service/".encode()
NAME = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
RESERVED = ("node", "ns")
"""The names that services cannot have, because the DNS server uses them. See dns/names.py."""


@dataclass(frozen=True, slots=True)
class Record:
    """The registration of one instance."""

    service: str
    instance: Instance
    is_healthy: bool = True
    who: str = ""
    """A human-readable name of the process that registered the instance."""

    def encode(self) -> str:
        """Returns the record as JSON. Fields with default values are omitted."""
        instance = self.instance
        fields = {
            "address": instance.address,
            "weight": instance.weight if instance.weight != 1 else None,
            "zone": instance.zone,
            "tags": instance.tags,
            "unhealthy": not self.is_healthy,
            "who": self.who,
        }
        return json.dumps({name: value for name, value in fields.items() if value}, separators=(",", ":"))


def decode(service: str, text: str | bytes) -> Record | None:
    """Decodes a record. Returns None if the record is malformed or has a format that this version does not support."""
    try:
        fields = json.loads(text)
        tags = tuple(str(tag) for tag in fields.get("tags", ()))
        instance = Instance(check_address(str(fields["address"])), float(fields.get("weight", 1)), str(fields.get("zone", "")), tags)
        check_weight(instance.address, instance.weight)
        return Record(service, instance, is_healthy=not fields.get("unhealthy"), who=str(fields.get("who", "")))
    except ValueError, TypeError, LookupError, AttributeError, BadRequest:
        return None


def check_service(name: str) -> str:
    if not isinstance(name, str) or not NAME.fullmatch(name) or name in RESERVED:
        raise BadRequest(
            "the service name must be a DNS label (up to 63 lower-case letters, digits and hyphens) and must not be "
            f"{' or '.join(RESERVED)}, got {name!r:.80}"
        )
    return name


def check_address(address: str) -> str:
    check_instance("address", address, str, 'a string such as "10.0.0.7:8080"')
    try:
        host, port = split_address(address)
    except ValueError as error:
        raise BadRequest(str(error)) from None
    if not port or host in ("0.0.0.0", "::"):
        raise BadRequest(f"address must be a host and port that clients can connect to, got {address}")
    return address


def representative(records: Iterable[Record]) -> Record:
    """Returns the newest healthy record of an address, or else its newest record. The records must be in the order of writing.

    The workers of a server share an address, so one that is starting must not hide the others.
    """
    return max(reversed(list(records)), key=lambda record: record.is_healthy)


def by_service(records: Iterable[Record]) -> Mapping[str, tuple[Record, ...]]:
    """Groups records by service, and keeps one for each address."""
    found: dict[str, dict[str, list[Record]]] = {}
    for record in records:
        found.setdefault(record.service, {}).setdefault(record.instance.address, []).append(record)
    return {service: tuple(map(representative, addresses.values())) for service, addresses in sorted(found.items())}
