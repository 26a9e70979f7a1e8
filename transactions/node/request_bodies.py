"""Parses the JSON bodies of HTTP requests. An error names the field, but never repeats its value, which may be secret."""

from aiohttp import web
from pydantic import BaseModel, ValidationError

from quorate.errors import BadRequest
from quorate.inputs.files import decode_text


async def parsed_body[B: BaseModel](request: web.BaseRequest, kind: type[B]) -> B:
    """Parses and validates the request body. An empty body is treated as {}."""
    try:
        text = decode_text(await request.read())
    except ValueError as error:
        raise BadRequest(f"invalid request body: {error}") from None
    return parsed_json(text.strip() or "{}", kind)


def parsed_json[B: BaseModel](text: str, kind: type[B], *place: str) -> B:
    try:
        return kind.model_validate_json(text)
    except ValidationError as error:
        first = error.errors()[0]
        where = ".".join(map(str, (*place, *first["loc"])))
        message = first["msg"].removeprefix("Value error, ")
        raise BadRequest(f"{where:.200}: {message}" if where else message) from None
