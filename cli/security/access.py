"""`quorate user`, `quorate role` and `quorate access`: the commands for access control."""

import codecs
import sys
from collections.abc import Awaitable, Callable
from getpass import getpass
from io import BytesIO
from typing import Annotated

import typer

from quorate.cli import output
from quorate.cli.exits import Exit, ExitWith, UsageError
from quorate.cli.invocation import Invocation
from quorate.cli.options import common_options
from quorate.cli.output import Column, Json
from quorate.clock import unix_ms
from quorate.cluster.replicated_log import DEFAULT_GROUP
from quorate.cluster.security.access.changes import Change
from quorate.cluster.security.access.grants import Grant, PermissionSet
from quorate.cluster.wire.permissions import Permission, Verb
from quorate.errors import Forbidden
from quorate.inputs.files import SECRET_BYTES_MAX, InputTooLarge, decode_text, read_bytes
from quorate.inputs.values import split_list
from quorate.units import format_duration
lazy from quorate.cluster.client import Client
lazy from quorate.cluster.client.access import AccessAdministration, NodeResponses, UserInfo, call_all_nodes
lazy from quorate.cluster.kv_api import commands
lazy from quorate.cluster.security.access.audit import Refusals
lazy from quorate.cluster.security.access.owners import tag_of
lazy from quorate.cluster.security.access.secrets import new_token, password_digest, token_digest

USER_HELP = """Add and remove users, and manage their roles, tokens, passwords and limits.

A change is in effect on every node when the command exits. The exit code is 4 if a node has not confirmed the change.

Examples:

- `quorate user add shop --role app`
- `quorate user token shop >shop.token`
"""
ROLE_HELP = """Manage roles and their permissions.

Examples:

- `quorate role allow app read,write --prefix app/`
- `quorate role list`
"""
ACCESS_HELP = """Check permissions and list refused requests.

Examples:

- `quorate access check shop write app/x`
- `quorate access refused`
"""
user_app, role_app, access_app = (
    typer.Typer(no_args_is_help=True, help=text, rich_markup_mode="markdown") for text in (USER_HELP, ROLE_HELP, ACCESS_HELP)
)

UserArgument = Annotated[str, typer.Argument(metavar="USER", show_default=False)]
RoleArgument = Annotated[str, typer.Argument(metavar="ROLE", show_default=False)]
VerbsArgument = Annotated[
    str,
    typer.Argument(
        metavar="VERBS",
        show_default=False,
        help="A comma-separated list of permissions, chosen from `read`, `write`, `compact`, `operate` and `administer`.",
    ),
]
PrefixOption = Annotated[
    str | None, typer.Option("--prefix", metavar="PREFIX", help="Select the keys with this prefix. Use '' for all keys.")
]
KeyOption = Annotated[
    str | None, typer.Option("--key", metavar="KEY", help="Select this key. With --end, select the range that starts at this key.")
]
EndOption = Annotated[str | None, typer.Option("--end", metavar="KEY", help="With --key: the exclusive end of the range.")]
GroupOption = Annotated[
    str | None,
    typer.Option(
        "--group",
        "-g",
        metavar="NAME",
        help="The replication group that holds the keys. Default: the group given by the global --group option.",
    ),
]


def _administer[T](invocation: Invocation, work: Callable[[AccessAdministration], Awaitable[T]]) -> T:
    async def working(client: Client) -> T:
        try:
            access = await AccessAdministration.begin(client.group(DEFAULT_GROUP), timeout=invocation.timeout)
        except Forbidden as refusal:
            # The first request needs only `operate`, but the later requests need `administer`, so report `administer` as the missing
            # permission.
            raise Forbidden(refusal.message.replace(f"allowed to {Verb.OPERATE}", f"allowed to {Verb.ADMINISTER}")) from None
        return await work(access)

    return invocation.with_client(working)


def _change(invocation: Invocation, change: Change, name: str, *arguments: object, message: str, **fields: Json) -> None:
    unconfirmed = _administer(invocation, lambda access: access.change(change, name, *arguments))
    invocation.report({"name": name, **fields, "unconfirmed": unconfirmed}, message)
    if unconfirmed:
        output.error_line(
            f"uncertain: the change was applied, but was not confirmed by {', '.join(unconfirmed)}\n  next: a node that is down "
            "applies the change when it starts; a partitioned node uses the old permissions until it reconnects"
        )
        raise ExitWith(Exit.UNCERTAIN)


@user_app.command("add")
@common_options()
def add_user(
    invocation: Invocation,
    name: UserArgument,
    roles: Annotated[
        list[str] | None, typer.Option("--role", metavar="ROLE", help="A role to assign. May be repeated.", show_default=False)
    ] = None,
) -> None:
    """Add a user, who can authenticate with a certificate issued to that name, a token or a password.

    Examples:

    - `quorate user add shop --role app`
    """
    _change(invocation, Change.ADD_USER, name, roles or [], message=_has_roles(name, roles), roles=roles or [])


@user_app.command("roles")
@common_options()
def set_roles(
    invocation: Invocation,
    name: UserArgument,
    roles: Annotated[list[str], typer.Argument(metavar="ROLE...", show_default=False)],
) -> None:
    """Replace the roles of a user.

    Examples:

    - `quorate user roles shop app locks`
    """
    _change(invocation, Change.SET_ROLES, name, roles, message=_has_roles(name, roles), roles=roles)


def _has_roles(name: str, roles: list[str] | None) -> str:
    return f"User {name} has these roles: {', '.join(roles or ['none'])}."


@user_app.command("remove")
@common_options()
def remove_user(invocation: Invocation, name: UserArgument) -> None:
    """Remove a user, and close the user's connections and watches.

    Examples:

    - `quorate user remove shop`
    """
    _change(invocation, Change.REMOVE_USER, name, message=f"User {name} was removed.")


@user_app.command("token")
@common_options()
def token(
    invocation: Invocation,
    name: UserArgument,
    retire: Annotated[bool, typer.Option("--retire", help="Revoke the older of the user's two tokens instead of creating one.")] = False,
) -> None:
    """Create a token for a user and print it. The token is shown only once.

    The previous token remains valid until you use --retire or create another token.

    Examples:

    - `quorate user token shop >shop.token`
    - `quorate user token shop --retire`
    """
    if retire:
        _change(invocation, Change.RETIRE_TOKEN, name, message=f"Only the newest token of {name} is valid.")
    else:
        made = new_token()
        _change(invocation, Change.ADD_TOKEN, name, token_digest(made), message=made, token=made)


@user_app.command("password")
@common_options()
def password(
    invocation: Invocation,
    name: UserArgument,
    remove: Annotated[bool, typer.Option("--remove", help="Remove the user's password.")] = False,
) -> None:
    """Set a user's password, which is read from a prompt or from standard input. A password must have at least 12 characters.

    Examples:

    - `quorate user password ada`
    - `quorate user password ada <password.txt`
    """
    digest = b"" if remove else password_digest(_read_password(name))
    message = f"User {name} has {'no' if remove else 'a new'} password."
    _change(invocation, Change.SET_PASSWORD, name, digest, message=message)


def _first_line() -> str:
    line = sys.stdin.buffer.readline(SECRET_BYTES_MAX + 1)
    # In UTF-16, the newline has a second byte, which readline leaves unread.
    line += sys.stdin.buffer.read(len(line) % 2) if line.startswith(codecs.BOM_UTF16_LE) else b""
    return decode_text(read_bytes(BytesIO(line), bytes_max=SECRET_BYTES_MAX)).partition("\n")[0]


def _read_password(name: str) -> str:
    try:
        if not sys.stdin.isatty():
            return _first_line()
        typed, again = getpass(f"Password for {name}: "), getpass("Again: ")
    except InputTooLarge as error:
        raise UsageError(f"cannot read the password from standard input: {error}") from None
    except ValueError, EOFError:
        raise UsageError("the password must be one line of UTF-8 text") from None
    if typed != again:
        raise UsageError("the two passwords differ; nothing was changed")
    return typed


@user_app.command("limit")
@common_options()
def limit(
    invocation: Invocation,
    name: UserArgument,
    connections: Annotated[
        int | None,
        typer.Option(
            "--connections", min=0, max=10**9, metavar="N", help="The maximum number of concurrent connections. 0 selects the default."
        ),
    ] = None,
    rate: Annotated[
        int | None,
        typer.Option("--rate", min=0, max=10**9, metavar="N", help="The maximum number of requests per second. 0 means no limit."),
    ] = None,
) -> None:
    """Limit the connections and the request rate of a user on each node.

    Examples:

    - `quorate user limit shop --connections 100 --rate 5000`
    """
    if connections is None and rate is None:
        raise UsageError("specify --connections, --rate or both; `quorate user list` shows the current limits")
    _change(invocation, Change.LIMIT, name, connections, rate, message=f"The limits of {name} were updated.")


@user_app.command("list")
@common_options()
def list_users(invocation: Invocation) -> None:
    """Show the users, including the administrators listed in the nodes' configuration.

    Examples:

    - `quorate user list`
    """
    administrators, added, _ = _administer(invocation, _read_access_state)
    users = dict.fromkeys(administrators, UserInfo()) | added
    if invocation.json:
        output.document([{"name": name, "administrator": name in administrators, **user._asdict()} for name, user in users.items()])
        return
    rows = [
        [
            name,
            "(administrator)" if name in administrators else ", ".join(user.roles),
            "yes" if user.has_password else "no",
            *(str(number or "-") for number in (user.token_count, user.connections_max, user.rate_max)),
        ]
        for name, user in users.items()
    ]
    numbers = [Column(title, number=True) for title in ("TOKENS", "CONNECTIONS", "RATE")]
    output.table([Column("USER"), Column("ROLES"), Column("PASSWORD"), *numbers], rows)


async def _read_access_state(access: AccessAdministration) -> tuple[list[str], dict[str, UserInfo], dict[str, list[Grant]]]:
    return access.administrators, *await access.read()


@role_app.command("allow")
@common_options()
def allow(
    invocation: Invocation,
    name: RoleArgument,
    verbs: VerbsArgument,
    prefix: PrefixOption = None,
    key: KeyOption = None,
    end: EndOption = None,
    group: GroupOption = None,
) -> None:
    """Grant permissions to a role, and create the role if it does not exist.

    `read` allows get, range and watch. `write` allows put, delete and leases. `compact` allows compacting the history of a group. `operate`
    allows status, membership changes, leadership transfers, snapshots, compaction and backups. `administer` allows managing users and
    roles, and therefore everything.

    Examples:

    - `quorate role allow app read,write --prefix app/`
    - `quorate role allow app read --prefix '' --group orders`
    - `quorate role allow on-call operate`
    """
    grants = _grants(invocation, verbs, prefix, key, end, group)
    if group and group not in (known := _administer(invocation, lambda access: access.groups())):
        output.error_line(f"warning: there is no group {group!r} yet; the groups are {', '.join(known)}")
    _change(invocation, Change.ALLOW, name, grants, message="\n".join(f"Role {name} may {grant}." for grant in grants))


@role_app.command("revoke")
@common_options()
def revoke(
    invocation: Invocation,
    name: RoleArgument,
    verbs: VerbsArgument,
    prefix: PrefixOption = None,
    key: KeyOption = None,
    end: EndOption = None,
    group: GroupOption = None,
) -> None:
    """Revoke permissions from a role. Specify them exactly as they were granted.

    Examples:

    - `quorate role revoke app write --prefix app/`
    """
    grants = _grants(invocation, verbs, prefix, key, end, group)
    _change(invocation, Change.REVOKE, name, grants, message="\n".join(f"Revoked from role {name}: {grant}." for grant in grants))


def _grants(invocation: Invocation, words: str, prefix: str | None, key: str | None, end: str | None, group: str | None) -> list[Grant]:
    try:
        verbs = [Verb(word) for word in split_list(words.lower()) or [words]]
    except ValueError:
        raise UsageError(f"VERBS must be one or more of {', '.join(Verb)}, got {words!r}") from None
    if Verb.OPERATE in verbs or Verb.ADMINISTER in verbs:
        if set(verbs) - {Verb.OPERATE, Verb.ADMINISTER} or (prefix, key, end, group) != (None, None, None, None):
            raise UsageError(
                "`operate` and `administer` apply to the whole cluster, so they cannot be limited to keys or a group; grant "
                "`compact`, `read` and `write` in a separate command"
            )
        return list(map(Grant, verbs))
    bounds = (b"", b"") if (verbs, prefix, key, end) == ([Verb.COMPACT], None, None, None) else _bounds(prefix, key, end)
    if Verb.COMPACT in verbs and any(bounds):
        raise UsageError("`compact` applies to a whole group, so it cannot be limited to keys; grant it in a separate command")
    return [Grant(verb, group or invocation.group or DEFAULT_GROUP, *bounds) for verb in verbs]


def _bounds(prefix: str | None, key: str | None, end: str | None) -> tuple[bytes, bytes]:
    match prefix, key, end:
        case str(beginning), None, None:
            return commands.prefix(output.bytes_of(beginning))
        case None, str(only), None:
            return commands.single(output.bytes_of(only))
        case None, str(first), str(after) if output.bytes_of(first) < output.bytes_of(after):
            return output.bytes_of(first), output.bytes_of(after)
    raise UsageError(
        "specify the keys in one of these ways: --prefix PREFIX ('' for all keys), a single KEY, or KEY --end END, where END "
        "sorts after KEY"
    )


@role_app.command("remove")
@common_options()
def remove_role(invocation: Invocation, name: RoleArgument) -> None:
    """Remove a role that is not assigned to any user.

    Examples:

    - `quorate role remove app`
    """
    _change(invocation, Change.REMOVE_ROLE, name, message=f"Role {name} was removed.")


@role_app.command("list")
@common_options()
def list_roles(invocation: Invocation) -> None:
    """Show the roles and their permissions.

    Examples:

    - `quorate role list`
    """
    _, _, roles = _administer(invocation, _read_access_state)
    if invocation.json:
        output.document([{"name": name, "rights": list(map(_grant_json, grants))} for name, grants in roles.items()])
    else:
        rows = [[name, right] for name, grants in roles.items() for right in list(map(str, grants)) or ["nothing"]]
        output.table([Column("ROLE"), Column("MAY")], rows)


def _grant_json(grant: Grant) -> dict[str, Json]:
    return {"verb": grant.verb, "group": grant.group, **output.json_bytes("start", grant.start), **output.json_bytes("end", grant.end)}


@access_app.command("check")
@common_options()
def check(
    invocation: Invocation,
    name: UserArgument,
    verbs: VerbsArgument,
    key: Annotated[str | None, typer.Argument(metavar="[KEY]", show_default=False)] = None,
    prefix: PrefixOption = None,
    group: GroupOption = None,
) -> None:
    """Check whether a user has a permission. Exits with code 0 if so, and with code 1 otherwise.

    Examples:

    - `quorate access check shop write app/x`
    - `quorate access check shop read --prefix app/`
    - `quorate access check shop operate`
    """
    asked = _grants(invocation, verbs, prefix, key, None, group)
    administrators, users, roles = _administer(invocation, _read_access_state)
    rights = PermissionSet([grant for role in users[name].roles for grant in roles[role]] if name in users else [], tag_of(name))
    allowed = {each: name in administrators or rights.allow(Permission(*each)) for each in asked}
    if invocation.json:
        output.document({"name": name, "allowed": all(allowed.values())})
    elif name not in (*users, *administrators):
        output.line(f"There is no user {name}.")
    else:
        output.line("\n".join(f"User {name} {'may' if may else 'may not'} {each}." for each, may in allowed.items()))
    if not all(allowed.values()):
        raise ExitWith(Exit.NO)


@access_app.command("refused")
@common_options()
def refused(invocation: Invocation) -> None:
    """Show the requests that each node has refused since it started.

    With access.mode = "observe", it shows the requests that would have been refused. Exits with code 4 if a node does not respond.

    Examples:

    - `quorate access refused`
    """
    answers = query_all_nodes(invocation, "access_refused")
    found = [
        (node, Refusals(*row[: len(Refusals._fields)])) for node, rows in answers.results.items() if isinstance(rows, list) for row in rows
    ]
    if invocation.json:
        output.document([{"node": node, **each._asdict()} for node, each in found])
    elif found:
        now_ms = unix_ms()
        rows = [
            [
                node,
                each.user or "-",
                each.address,
                each.method,
                str(each.times),
                format_duration(max(0, now_ms - each.last_unix_ms)),
                each.reason,
            ]
            for node, each in found
        ]
        titles = ("NODE", "USER", "FROM", "REQUEST", "TIMES", "AGO", "WHY")
        output.table(
            [Column(title, number=title in ("TIMES", "AGO")) for title in titles],
            rows,
        )
    else:
        output.line("Nothing was refused.")
    exit_if_incomplete(answers)


def query_all_nodes(invocation: Invocation, method: str) -> NodeResponses:
    """Calls a method on every node and returns the responses. Raises an error if no node responds."""
    answers = invocation.with_client(lambda client: call_all_nodes(client, method))
    if not answers.results:
        raise next(iter(answers.errors.values()))
    return answers


def exit_if_incomplete(answers: NodeResponses) -> None:
    for node, error in answers.errors.items():
        output.error_line(f"uncertain: {node} is missing from the result: {error.message}")
    if answers.errors:
        raise ExitWith(Exit.UNCERTAIN)


def add_to(app: typer.Typer) -> None:
    for name, group in (("user", user_app), ("role", role_app), ("access", access_app)):
        app.add_typer(group, name=name, rich_help_panel="Security")
