"""The functions of a saga step that calls a service in another language as dtm does, so that the barriers of dtm's SDKs work."""

import json
from collections.abc import Mapping
from typing import Any
from urllib.parse import urlsplit

lazy import aiohttp
lazy from pydantic_core import to_json

from quorate.errors import BadRequest, Refused, Unavailable
from quorate.inputs.arguments import require
from quorate.transactions.application.actions.actions import current_branch
from quorate.transactions.application.actions.writes import note_inner_refusal
from quorate.transactions.model.responses import ResponseKind, dtm_kind

TIMEOUT_S = 30.0
"""The default time limit of an attempt, so that a service that hangs cannot occupy a worker."""
EXCERPT_LENGTH = 300
"""How much of a response an error quotes."""


class HttpStep:
    def __init__(self, url: str, cancel_url: str | None, headers: Mapping[str, str]) -> None:
        for argument, each in {"url": url, "cancel": url if cancel_url is None else cancel_url}.items():
            is_http = isinstance(each, str) and each.startswith(("http://", "https://")) and bool(urlsplit(each).hostname)
            require(is_http, argument, "a URL that begins with http:// or https://", each)
        if not (isinstance(headers, Mapping) and all(isinstance(each, str) for pair in headers.items() for each in pair)):
            raise BadRequest("headers must be a mapping of strings to strings")  # The values may be secret.
        self._url = url
        self._cancel_url = cancel_url
        self._headers = {"Content-Type": "application/json", **headers}

    async def call(self, payload: object) -> Any:
        kind, value, description = await self._post(self._url, "action", payload)
        if kind is ResponseKind.REFUSED:
            refusal = Refused(description)
            if self._cancel_url is not None:  # dtm also compensates the step that has failed, and services rely on that.
                note_inner_refusal(refusal)
            raise refusal
        if kind is not ResponseKind.DONE:
            raise Unavailable(description)
        return value

    async def cancel(self, payload: object) -> None:
        assert self._cancel_url is not None
        kind, _, description = await self._post(self._cancel_url, "compensate", payload)
        if kind is not ResponseKind.DONE:
            raise Unavailable(description)

    async def _post(self, url: str, op: str, payload: object) -> tuple[ResponseKind, Any, str]:
        """Returns the meaning of the response, its value, and its description for an error."""
        try:
            data = to_json(payload)
        except ValueError as error:
            raise BadRequest(f"the payload of an HTTP action must be convertible to JSON: {error}") from None
        branch = current_branch()
        query = {"gid": branch.gid, "trans_type": "saga", "branch_id": branch.branch, "op": op}
        async with aiohttp.request("POST", url, params=query, data=data, headers=self._headers, allow_redirects=False) as response:
            text = await response.text(errors="replace")
        try:
            value = json.loads(text)
        except ValueError:
            value = text or None
        # dtm looks for its words anywhere in the body, but then a customer's text could refuse the step.
        word = value.get("dtm_result") if isinstance(value, dict) else value
        kind = dtm_kind(response.status, frozenset([word.strip().encode(errors="replace")] if isinstance(word, str) else ()))
        status = f"{response.status}{' instead of 200' * (response.status in range(201, 400))}"
        excerpt = text[:EXCERPT_LENGTH].strip()
        return kind, value, f"{response.url.origin()}{response.url.path} responded with {status}{excerpt and f': {excerpt}'}"
