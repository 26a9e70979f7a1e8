"""An HTTP service as a participant. docs/reference/transactions-http-api.md describes what the service must implement.

Invariant: only this process calls the service, at the given URL, and it follows no redirect.
"""

import asyncio
from functools import partial
from http import HTTPStatus
from typing import NamedTuple
from urllib.parse import urlsplit

from aiohttp import ClientConnectorError, ClientError, ClientSession, ClientTimeout

from quorate.cli.output import bytes_of
from quorate.cli.transactions.run.participant import Participant
from quorate.cli.transactions.run.plan import Mode
from quorate.cluster.client import Client
from quorate.errors import Refused, Uncertain
from quorate.transactions import Coordinator, Transaction

HEADER = "Quorate-Transaction"
RESPONSE_BYTES_MAX = 200
"""How much of a response's body is shown, so that it fits into a line or two."""
IN_PROGRESS_DELAY_S = 0.2
"""The delay before a call that is still in progress is repeated. The deadline of the transaction or the handler ends the repetitions."""


class Response(NamedTuple):
    status: int
    vote: str | None
    description: str

    @property
    def is_success(self) -> bool:
        return HTTPStatus.OK <= self.status < HTTPStatus.MULTIPLE_CHOICES


class ServiceParticipant(Participant):
    """In two-phase commit, the service joins the transaction. Otherwise, it also receives a request to `/confirm` or `/cancel`."""

    def declare(self, coordinator: Coordinator, client: Client) -> None:
        self._own = self._plan.servers[self.name]
        if not self._plan.mode.prepares:
            confirm = partial(self._call, "/confirm") if self._plan.mode is Mode.TCC else None
            self._step = self._declare_step(coordinator, partial(self._call, ""), confirm=confirm, cancel=partial(self._call, "/cancel"))

    async def work(self, transaction: Transaction) -> None:
        self._transaction = transaction
        await (self._timeline.vote(self.name, self._invite()) if self._plan.mode.prepares else self._step(transaction.gid))

    async def _invite(self) -> str:
        self._refuse_if_asked()
        response = await self._post("", await self._transaction.invite())
        if not response.is_success:
            raise Refused(response.description)
        self._count_vote(self._transaction, response.vote)
        return response.description

    async def _call(self, suffix: str, gid: str) -> str:
        response = await self._post(suffix, gid)
        while response.status == HTTPStatus.TOO_EARLY:
            await asyncio.sleep(IN_PROGRESS_DELAY_S)
            try:
                response = await self._post(suffix, gid)
            except Refused as error:  # The service had begun the work before it became unreachable, so a rollback must cancel it.
                raise Uncertain(error.message) from None
        if not response.is_success:
            raise (Refused if response.status == HTTPStatus.CONFLICT else Uncertain)(response.description)
        if response.vote is not None and not suffix:
            self._count_vote(self._transaction, response.vote)
        return response.description

    async def _post(self, suffix: str, transaction_header: str) -> Response:
        url = urlsplit(self._own.url)
        url = url._replace(path=url.path.rstrip("/") + suffix if suffix else url.path or "/")
        headers = {HEADER: transaction_header, "Quorate-Branch": self.name, "Content-Type": "application/json"}
        try:
            async with (
                ClientSession(timeout=ClientTimeout(total=self._plan.deadline_s)) as session,
                session.post(url.geturl(), data=bytes_of(self._own.do[0]), headers=headers, allow_redirects=False) as response,
            ):
                body = " ".join((await response.content.read(RESPONSE_BYTES_MAX)).decode(errors="replace").split())
                return Response(response.status, response.headers.get(HEADER), f"POST {url.path} returned {response.status} {body}".strip())
        except ClientConnectorError as error:  # Nothing was sent, so a first attempt needs no compensation.
            raise Refused(f"cannot connect to {error.host}:{error.port}: {error.strerror}") from None
        except (ClientError, OSError) as error:  # The text of these errors can quote the URL.
            raise Uncertain(f"POST {url.path} got no valid response ({type(error).__name__})") from None
