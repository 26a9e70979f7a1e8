"""Who is there, as a member says that is asked. An observer is no member: nobody is told of it."""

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

ANSWER_S = 3.0
"""A member answers at once."""
OTHERS_MAX = 5
"""Members that are asked if the one that answered last does not. More would only make the wait for an error longer."""


class Observer:
    """`join`: addresses of members, of which one that answers is enough. Close it."""

    def __init__(self, join: Sequence[str], *, key_file: Path | None = None) -> None:
        self._keyring = None if key_file is None else Keyring(key_file)
        self.asked = ""
        """Who has answered last."""
        self._addresses = list(join)
        self._stream: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    async def look(self) -> Sequence[Claim]:
        """What is claimed of each member, also of those that are down. Unavailable if nobody answers."""
        if self._keyring is not None:
            self._keyring.reload()
        for address in self._addresses:
            try:
                async with asyncio.timeout(ANSWER_S):
                    claims = await self._ask(address)
            except (OSError, EOFError, TimeoutError):
                self.close()
                continue
            except ValueError as error:
                self.close()
                raise BadRequest(f"{address} does not speak gossip: {error}") from None
            others = [claim.address for claim in claims if claim.is_live and claim.address != address]
            self._addresses = [address, *others[:OTHERS_MAX]]
            return claims
        raise Unavailable(f"no member answers at {', '.join(self._addresses)}; members that have keys answer only with the same --key-file")

    def close(self) -> None:
        if self._stream is not None:
            self._stream[1].close()
        self._stream = None

    async def _ask(self, address: str) -> Sequence[Claim]:
        if self._stream is None or self.asked != address:
            self.close()
            host, port = split_address(address)
            self._stream = await asyncio.open_connection(host, port)
            self.asked = address
        reader, writer = self._stream
        question = encode(Packet((Look(),)))
        writer.write(frame(self._keyring.encrypt(question) if self._keyring else question))
        length = int.from_bytes(await reader.readexactly(LENGTH_BYTES), "big")
        if length > FRAME_BYTES_MAX:
            raise ValueError(f"a frame of {length:,} bytes")
        answer = await reader.readexactly(length)
        packet = decode(self._keyring.decrypt(answer) if self._keyring else answer)
        return next((message.claims for message in packet.messages if isinstance(message, Sync)), ())
