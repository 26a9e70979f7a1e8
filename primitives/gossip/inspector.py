"""Queries a gossip member for the membership list. The inspector does not join the cluster, so the other members never learn of it."""

import asyncio
from collections.abc import Sequence
from pathlib import Path

from quorate.cluster.wire.tcp import split_address
from quorate.errors import BadRequest, Unavailable
from quorate.primitives.gossip.format import decode, encode
from quorate.primitives.gossip.keyring import Keyring
from quorate.primitives.gossip.sockets import FRAME_BYTES_MAX, LENGTH_BYTES, frame
from quorate.protocols.gossip import Claim, Packet
from quorate.protocols.gossip.messages import Look, Sync

TIMEOUT_S = 3.0
"""The timeout of a query. A healthy member responds immediately."""
OTHERS_MAX = 5
"""The number of other members to try if the member that responded last time does not respond. Trying more members would only delay the
error.
"""


class GossipInspector:
    """Reads the membership of a gossip cluster from any reachable address in `join`. The caller must close the inspector."""

    def __init__(self, join: Sequence[str], *, key_file: Path | None = None) -> None:
        self._keyring = None if key_file is None else Keyring(key_file)
        self.responder = ""
        """The address of the member that responded last."""
        self._addresses = list(join)
        self._stream: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    async def query(self) -> Sequence[Claim]:
        """Returns the known state of each member, including those that are down. Raises Unavailable if no member responds."""
        if self._keyring is not None:
            self._keyring.reload()
        for address in self._addresses:
            try:
                async with asyncio.timeout(TIMEOUT_S):
                    claims = await self._query_member(address)
            except OSError, EOFError, TimeoutError:
                self.close()
                continue
            except ValueError as error:
                self.close()
                raise BadRequest(f"{address} did not respond with the gossip protocol: {error}") from None
            others = [claim.address for claim in claims if claim.is_live and claim.address != address]
            self._addresses = [address, *others[:OTHERS_MAX]]
            return claims
        raise Unavailable(f"no member responded at {', '.join(self._addresses)}; if the members use encryption, pass the same --key-file")

    def close(self) -> None:
        if self._stream is not None:
            self._stream[1].close()
        self._stream = None

    async def _query_member(self, address: str) -> Sequence[Claim]:
        if self._stream is None or self.responder != address:
            self.close()
            host, port = split_address(address)
            self._stream = await asyncio.open_connection(host, port)
            self.responder = address
        reader, writer = self._stream
        request = encode(Packet((Look(),)))
        writer.write(frame(self._keyring.encrypt(request) if self._keyring else request))
        length = int.from_bytes(await reader.readexactly(LENGTH_BYTES), "big")
        if length > FRAME_BYTES_MAX:
            raise ValueError(f"the response is too large: the limit is {FRAME_BYTES_MAX:,} bytes, got {length:,}")
        response = await reader.readexactly(length)
        packet = decode(self._keyring.decrypt(response) if self._keyring else response)
        return next((message.claims for message in packet.messages if isinstance(message, Sync)), ())
