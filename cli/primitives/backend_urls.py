"""Opens the lock backend that a URL names: a SQL database, Redis or ZooKeeper.

Invariant: no error quotes the URL, and a backend receives it only after the password has been percent-encoded. Otherwise, a parser could
mistake part of the password for a host or a port, and report it.
"""

import logging
import re
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from importlib.util import find_spec
from typing import NamedTuple
from urllib.parse import quote, unquote

lazy from redis.asyncio import Redis, RedisCluster
lazy from redis.exceptions import RedisError, ResponseError

from quorate.errors import BadRequest
from quorate.primitives.backends.interface import Backend
lazy from quorate.primitives.backends.redis.backend import RedisBackend
lazy from quorate.primitives.backends.redis.pipeline import translate_error
lazy from quorate.primitives.backends.sql.backend import SqlBackend
lazy from quorate.primitives.backends.zookeeper.backend import ZooKeeperBackend

SQL_SCHEMES = ("postgresql", "postgres", "mysql", "mariadb", "sqlite")
REDIS_SCHEMES = ("redis", "rediss")
ZOOKEEPER_SCHEME = "zookeeper"
SCHEMES = (*SQL_SCHEMES, *REDIS_SCHEMES, ZOOKEEPER_SCHEME)
HOST = re.compile(r"(\[[0-9a-fA-F:.]+(%\w+)?\]|[\w.%-]*)(:(?P<port>[0-9]{1,5}))?")
PORT_MAX = 65_535
PROBED_LOCK = "quorate-probe"
"""The name of the lock that is read to find out whether the server responds."""

Connect = Callable[[], Awaitable[Backend]]
"""A function that returns a backend once its server has responded."""


class BackendUrl(NamedTuple):
    scheme: str
    """The scheme in lower case, which may end with a driver, as in `postgresql+psycopg`."""
    login: str
    """The percent-encoded `user:password`, or an empty string."""
    hosts: str
    path: str
    query: str

    @property
    def text(self) -> str:
        return f"{self.scheme}://{self.login}{'@' * bool(self.login)}{self.hosts}{self.path}{'?' * bool(self.query)}{self.query}"

    def __repr__(self) -> str:
        return f"{self.scheme}://{self.hosts}{self.path}"


def parse_url(text: str, source: str) -> BackendUrl:
    """Splits a URL, whose password may contain @, / and #. `source` is the option or variable to name in a BadRequest."""
    scheme, separator, rest = text.strip().partition("://")
    scheme = scheme.lower()
    family, _, driver = scheme.partition("+")
    if not separator or family not in (SQL_SCHEMES if "+" in scheme else SCHEMES) or not re.fullmatch(r"\w*", driver):
        raise BadRequest(f"{source} must be a URL that starts with one of {', '.join(f'{each}://' for each in SCHEMES)}")
    if family == "sqlite":
        path, _, query = rest.partition("?")
        if not path.startswith("/"):
            raise BadRequest(f"{source} must name a file, as in sqlite:///relative/locks.db or sqlite:////absolute/locks.db")
        return BackendUrl(scheme, "", "", path, query)
    login, _, rest = rest.rpartition("@")
    user, colon, password = login.partition(":")
    address, _, query = rest.partition("?")
    hosts, slash, path = address.partition("/")
    is_valid = (
        not re.search(r"\?|password=", login)  # The @ could belong to a parameter instead.
        and "/" not in user
        and all((host := HOST.fullmatch(each)) and int(host["port"] or 0) <= PORT_MAX for each in hosts.split(","))
        and not re.search(r"[&;]|password=", path)  # The ? of a query is missing.
        and all(re.match(r"[\w.-]+=(?!.*password=)", parameter) for parameter in query.split("&") if parameter)
        and text.strip().isprintable()
    )
    if not is_valid:
        raise BadRequest(
            f"{source} is malformed. The format is {family}://user:password@host:port/path. In a password or a parameter, write @ as %40, "
            "? as %3F and & as %26"
        )
    login = f"{quote(user, safe='%')}{colon}{quote(password, safe='%')}"
    return BackendUrl(scheme, login, hosts, slash + path, query.replace("#", "%23"))


def prepare_backend(url: BackendUrl, opened: AsyncExitStack, *, create_tables: bool) -> Connect:
    """Imports what the URL's backend needs, so that the imports do not count toward a timeout. `opened` closes the backend."""
    if url.scheme in REDIS_SCHEMES:
        return _prepare_redis(url, opened)
    if url.scheme == ZOOKEEPER_SCHEME:
        return _prepare_zookeeper(url, opened)
    _require("sqlalchemy", "transactions")
    _require("greenlet", "transactions")
    backend = SqlBackend(url.text, create_tables=create_tables)
    opened.push_async_callback(backend.close)
    return lambda: _probed(backend)


async def _probed(backend: Backend) -> Backend:
    await backend.contenders("lock", PROBED_LOCK)
    return backend


def _require(package: str, extra: str) -> None:
    if find_spec(package) is None:
        raise BadRequest(f"this backend needs the package {package}; run `pip install '.[{extra}]'` in a checkout of Quorate")


def _prepare_redis(url: BackendUrl, opened: AsyncExitStack) -> Connect:
    _require("redis", "redis")
    # redis-py would ignore an invalid database number, and use database 0.
    if not url.hosts or "," in url.hosts or not re.fullmatch(r"(/[0-9]*)?", url.path):
        raise BadRequest("a Redis URL must name one server and may end with a database number, as in redis://host:6379/0")
    try:
        redis = Redis.from_url(url.text)
        redis.connection_pool.make_connection()  # type: ignore[no-untyped-call]  # It checks the parameters.
    except (ValueError, TypeError, RedisError) as error:
        raise BadRequest(f"the Redis URL has an invalid parameter: {error}") from None

    async def connect() -> Backend:
        backend = RedisBackend(redis)
        try:
            async with redis:
                await redis.execute_command("CLUSTER", "SLOTS")  # type: ignore[no-untyped-call]
        except ResponseError:
            pass  # The server is not part of a Redis Cluster.
        except RedisError as error:
            raise translate_error(repr(backend), error) from None
        else:
            backend = RedisBackend(RedisCluster.from_url(url.text))
        return await _probed(await opened.enter_async_context(backend))

    return connect


def _prepare_zookeeper(url: BackendUrl, opened: AsyncExitStack) -> Connect:
    _require("kazoo", "zookeeper")
    if url.query or not all(host.partition(":")[0] for host in url.hosts.split(",")):
        raise BadRequest("a ZooKeeper URL must name its servers and has no parameters, as in zookeeper://zk1:2181,zk2:2181/chroot")
    options = {"auth_data": [("digest", unquote(url.login))]} if url.login else {}
    chroot = unquote(url.path).rstrip("/")
    backend = ZooKeeperBackend(url.hosts + chroot, **options)
    opened.push_async_callback(backend.close)
    logging.getLogger("kazoo").addHandler(logging.NullHandler())  # Otherwise each attempt to connect would print a warning.

    async def connect() -> Backend:
        async with backend._session() as session:
            if chroot and await session.request(lambda client: client.exists_async("/")) is None:
                raise BadRequest(f"the chroot of {backend!r} does not exist; correct the URL, or create that znode")
        return backend

    return connect
