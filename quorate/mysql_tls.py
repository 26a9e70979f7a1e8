"""Applies the TLS modes of the `mysql` client to the drivers of MariaDB and MySQL, which implement them only in part.

Invariant: a connection that requires TLS sends nothing, not even the user's name, to a server that does not offer it. Source: "Command
Options for Encrypted Connections" in the MySQL manual.

Relies on internals of aiomysql, asyncmy, PyMySQL and SQLAlchemy: the drivers assign `server_capabilities` before they log in, and the
argument `async_creator_fn` replaces an asyncio driver's `connect`. After a change: a login without TLS, or `TypeError`. Tested by
tests/integration/sync/test_tls_before_login.py.
"""

import os
import re
import ssl
from collections.abc import Callable, Mapping
from configparser import Error as ParserError, RawConfigParser
from functools import cache, partial
from importlib import import_module
from typing import Any
from weakref import WeakSet

from sqlalchemy import Dialect, Engine, event

from quorate.errors import BadRequest

MODES = ("DISABLED", "PREFERRED", "REQUIRED", "VERIFY_CA", "VERIFY_IDENTITY")
FILES = ("sslca", "sslcapath", "sslcert", "sslkey", "sslcipher")
PARAMETERS = (*FILES, "sslmode", "sslcheckhostname", "ssl", "usessl", "sslaccept", "sslverifycert", "sslverifyidentity")
"""The `normalized` names of the TLS parameters of a URL."""
FALSE = ("0", "false", "no", "off", "none")
CLIENT_SSL = 0x800
"""The capability flag with which a server offers TLS."""
NEEDS_TLS = (2061, 3159)
"""The error numbers that mean that TLS is required, either by caching_sha2_password or by require_secure_transport."""
TLS_FAILED = 2026
"""mysqlclient's error number for a server without TLS."""

_guarded: WeakSet[Dialect] = WeakSet()


def normalized(name: str) -> str:
    """Returns a parameter's name in lower case without hyphens or underscores, because each client spells it differently."""
    return re.sub("[-_]", "", name).lower()


def option_file_parameters(arguments: Mapping[str, Any]) -> dict[str, str]:
    """Returns the TLS parameters of the option file that a driver's arguments name. The drivers would ignore some or all of them."""
    group = arguments.get("read_default_group")
    path = arguments.get("read_default_file") or (group and "/etc/my.cnf")
    if not path:
        return {}
    parser = RawConfigParser(allow_no_value=True, strict=False, inline_comment_prefixes="#")
    try:
        parser.read(os.path.expanduser(path))
    except ParserError, UnicodeError:  # Their messages quote the file, which may contain a password.
        raise BadRequest(f"the option file {path} cannot be parsed; it must consist of [groups] and their options") from None
    groups = [parser[each] for each in ("client", group or "client") if each in parser]
    found = {normalized(name): (value or "true").strip("'\"") for each in groups for name, value in each.items()}
    is_verified = found.get("sslverifyservercert", "false").lower() not in FALSE
    found = {name: value for name, value in found.items() if name in PARAMETERS}
    if is_verified or ("ssl" in found and not found.keys() & {"sslca", "sslcapath"}):  # Here, `ssl` alone does not verify.
        found["sslverifycert"] = str(is_verified)
    return found


def required_by(driver: str, arguments: Mapping[str, Any]) -> ssl.SSLContext | None:
    """Returns a context that protects a connection at least as a driver's arguments do, or None if they do not require TLS."""
    given = arguments.get("ssl")
    if arguments.get("ssl_disabled"):
        return None
    if isinstance(given, ssl.SSLContext):
        return given
    named = {name: value for name, value in arguments.items() if name.startswith("ssl_") and name != "ssl_disabled"}
    named |= {f"ssl_{name}": value for name, value in given.items()} if isinstance(given, Mapping) else {}
    tls = option_file_parameters(arguments) | {normalized(name): str(value) for name, value in named.items() if value is not None}
    if not given and not requires_tls(tls):
        return None
    verifies = driver == "asyncmy" or "sslca" in tls or "sslcapath" in tls or _is_on(tls, "sslverifyidentity", default=False)
    defaults = {
        "sslverifycert": tls.get("sslverifymode", str(verifies)),
        "sslverifyidentity": str(driver != "mysqldb" and "ssl_ca" not in arguments),
    }
    return _context(_mode(defaults | tls), tls)


def requires_tls(tls: Mapping[str, str]) -> bool:
    return _mode(tls) not in ("DISABLED", "PREFERRED")


def configure(engine: Engine, tls: Mapping[str, str]) -> None:
    """Makes an engine of Quorate's follow the TLS parameters. If an earlier listener sets the argument `ssl`, TLS is required with that."""
    prevent_fallback(engine)
    mode = _mode(tls)
    context = _context(mode, tls)
    is_offered = True
    """False while the server is known to lack TLS. It counts abandoned handshakes, and blocks a host after 100 in a row."""

    @event.listens_for(engine, "do_connect")
    def connect(dialect: Dialect, record: object, positional: list[Any], arguments: dict[str, Any]) -> Any:
        nonlocal is_offered
        if "ssl" in arguments or requires_tls(tls):
            return _connect_with_tls(dialect, {"ssl": context, **arguments})
        if mode == "DISABLED" or "unix_socket" in arguments:
            return _connect_without_tls(dialect, arguments)
        if not is_offered:
            try:
                connection = _connect_without_tls(dialect, arguments)
            except Exception as error:
                if not error.args or error.args[0] not in NEEDS_TLS:
                    raise
            else:
                is_offered = bool(getattr(dialect.get_driver_connection(connection), "server_capabilities", 0) & CLIENT_SSL)
                return connection
        try:
            is_offered = True
            return _connect_with_tls(dialect, {"ssl": context, **arguments})
        except Exception as error:
            cause = error.__cause__ or error.__context__
            if not isinstance(cause, ssl.SSLError | ConnectionResetError) and error.args[:1] != (TLS_FAILED,):
                raise
        is_offered = False
        return _connect_without_tls(dialect, arguments)


def prevent_fallback(engine: Engine) -> None:
    """Makes an asyncio engine insist on the TLS that its `ssl` argument requires, and name why it fails. The call is idempotent."""
    dialect = engine.dialect
    if dialect.driver in ("aiomysql", "asyncmy") and dialect not in _guarded:
        _guarded.add(dialect)
        # A listener could come too late.
        dialect.connect = partial(_connect_insisting, dialect.driver, dialect.connect)  # type: ignore[method-assign]


def _connect_insisting(driver: str, connect: Callable[..., Any], /, *positional: Any, **arguments: Any) -> Any:
    async def create(*positional: Any, **arguments: Any) -> Any:
        connection = _insisting(driver)(*positional, **arguments)
        try:
            await (connection.connect() if driver == "asyncmy" else connection.ping(reconnect=True))  # aiomysql has no public `connect`.
        except Exception as error:
            if driver == "aiomysql" and isinstance(error.__cause__, ssl.SSLError):  # Its message omits the cause.
                error.args = (error.args[0], f"{error.args[-1]} ({error.__cause__})")
            raise
        return connection

    if arguments.get("ssl") and not arguments.get("sock"):  # With `sock`, asyncmy uses TLS to a proxy, before the greeting.
        arguments.setdefault("async_creator_fn", create)
    return connect(*positional, **arguments)


def _connect_with_tls(dialect: Dialect, arguments: dict[str, Any]) -> Any:
    match dialect.driver:
        case "pymysql":
            return _insisting("pymysql")(**arguments)
        case "mysqldb":  # MariaDB's client library takes this for a preference, so mysqlclient is never used where TLS is required.
            return dialect.connect(**{name: value for name, value in arguments.items() if name != "ssl"}, ssl_mode="REQUIRED")
        case _:
            return dialect.connect(**arguments)


def _connect_without_tls(dialect: Dialect, arguments: dict[str, Any]) -> Any:
    off: dict[str, dict[str, Any]] = {"pymysql": {"ssl_disabled": True}, "mysqldb": {"ssl_mode": "DISABLED"}}
    return dialect.connect(**arguments | off.get(dialect.driver, {}))


@cache
def _insisting(driver: str) -> Any:
    """Returns a connection class that gives up if the server's greeting offers no TLS.

    aiomysql and PyMySQL 1.1 would log in anyway, and asyncmy would report the server's response as a wrong TLS version.
    """
    module: Any = import_module("pymysql.connections" if driver == "pymysql" else driver)
    refusal = import_module("asyncmy.errors" if driver == "asyncmy" else "pymysql").OperationalError

    class Connection(module.Connection):  # type: ignore[misc]
        @property
        def server_capabilities(self) -> int:
            return self._quorate_capabilities

        @server_capabilities.setter
        def server_capabilities(self, flags: int) -> None:
            if not flags & CLIENT_SSL:
                raise refusal(TLS_FAILED, "TLS is required, but the server does not offer it")
            self._quorate_capabilities = flags

    return Connection


def _is_on(tls: Mapping[str, str], name: str, *, default: bool = True) -> bool:
    return tls[name].lower() not in FALSE if name in tls else default


def _mode(tls: Mapping[str, str]) -> str:
    """Returns the ssl-mode that is equivalent to the TLS parameters."""
    if "sslmode" in tls:
        mode = tls["sslmode"].upper().replace("-", "_")
        if mode not in MODES:
            raise BadRequest(f"ssl-mode must be one of {', '.join(MODES)}, got {tls['sslmode']!r}")
        return mode
    if not tls:
        return "PREFERRED"
    if not _is_on(tls, "ssl" if "ssl" in tls else "usessl"):
        return "DISABLED"
    if (
        tls.get("sslaccept") == "accept_invalid_certs"
        or not _is_on(tls, "sslverifycert")
        or tls.keys() <= {"sslcert", "sslkey", "sslcipher"}
    ):
        return "REQUIRED"
    return "VERIFY_IDENTITY" if _is_on(tls, "sslcheckhostname" if "sslcheckhostname" in tls else "sslverifyidentity") else "VERIFY_CA"


def _context(mode: str, tls: Mapping[str, str]) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = mode == "VERIFY_IDENTITY"
    try:
        if not mode.startswith("VERIFY"):
            context.verify_mode = ssl.CERT_NONE
        elif "sslca" in tls or "sslcapath" in tls:
            context.load_verify_locations(tls.get("sslca"), tls.get("sslcapath"))
        else:
            context.load_default_certs()
        if "sslcert" in tls and mode != "DISABLED":
            context.load_cert_chain(tls["sslcert"], tls.get("sslkey"), tls.get("sslkeypassword", tls.get("sslpassword")))
        if "sslcipher" in tls:
            context.set_ciphers(tls["sslcipher"])
    except OSError as error:
        files = ", ".join(tls[name] for name in FILES if name in tls)
        raise BadRequest(f"the TLS parameters cannot be loaded ({files}): {error.strerror or error}") from None
    return context
