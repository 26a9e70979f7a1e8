"""What is told of each instance of a service, and where: one key for each, `_quorate/service/NAME`, a NUL, and an ID."""

import json
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from quorate.cluster.wire.tcp import split_address
from quorate.errors import BadRequest
from quorate.primitives.backends.interface import PREFIX
from quorate.primitives.balancing.instances import Instance
from quorate.primitives.hashing.nodes import check_weight

SERVICES = f"{PREFIX}service/".encode()
NAME = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
RESERVED = ("node", "ns")
"""Other names of a domain that quorate serves begin with these: see dns/names.py."""


@dataclass(frozen=True, slots=True)
class Record:
    """One instance, as it is registered."""

    service: str
    instance: Instance
    is_healthy: bool = True
    who: str = ""
    """The process that has registered it, for people."""

    def encode(self) -> str:
        """What is as usual is left out."""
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
    """None if it is no record that this release understands."""
    try:
        fields = json.loads(text)
        tags = tuple(str(tag) for tag in fields.get("tags", ()))
        instance = Instance(check_address(str(fields["address"])), float(fields.get("weight", 1)), str(fields.get("zone", "")), tags)
        check_weight(instance.address, instance.weight)
        return Record(service, instance, is_healthy=not fields.get("unhealthy"), who=str(fields.get("who", "")))
    except (ValueError, TypeError, LookupError, AttributeError, BadRequest):
        return None


def check_service(name: str) -> str:
    if not NAME.fullmatch(name) or name in RESERVED:
        raise BadRequest(
            f"a service is called as a host may be, with up to 63 lower-case letters, digits and hyphens, and not {' or '.join(RESERVED)}: "
            f"{name!r:.80} cannot be in a URL or in DNS"
        )
    return name


def check_address(address: str) -> str:
    try:
        host, port = split_address(address)
    except ValueError as error:
        raise BadRequest(str(error)) from None
    if not port or host in ("0.0.0.0", "::"):
        raise BadRequest(f"nobody can reach {address}: register the host and port that the callers take")
    return address


def by_service(records: Iterable[Record]) -> Mapping[str, tuple[Record, ...]]:
    """Of several records of one address the last counts: its process was started again."""
    found: dict[str, dict[str, Record]] = {}
    for record in records:
        found.setdefault(record.service, {})[record.instance.address] = record
    return {service: tuple(records.values()) for service, records in sorted(found.items())}
