"""`quorate import`: copies the keys of a running etcd into the cluster."""

from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Annotated
lazy from asyncio import CancelledError

import typer

from quorate.cli import output
from quorate.cli.exits import HintedError, Unfinished, UsageError, require_complete
from quorate.cli.invocation import Invocation
from quorate.cli.options import common_options
from quorate.cli.output import Json
from quorate.errors import Forbidden, QuorateError, Refused
from quorate.text import counted
from quorate.units import format_size
lazy from quorate.cluster.client import Client
lazy from quorate.cluster.etcd import status
lazy from quorate.cluster.etcd.client import EtcdClient, tls_context
lazy from quorate.cluster.etcd.importing.planning import Existing, Fate, Plan, ReportProgress, has_changed, make_plan
lazy from quorate.cluster.etcd.importing.source import Source, SourceRefused, SourceUnavailable
lazy from quorate.cluster.etcd.importing.writing import Writer
lazy from quorate.cluster.etcd.service import MISSING_EXTRA, has_extra
lazy from quorate.cluster.security.tls.credentials import Credentials, files_of, secret_in
lazy from quorate.inputs import addresses

TIMEOUT_S = 30.0
"""The default timeout of each request. A page from a large etcd can take seconds."""
POLICIES = ("fail", "keep", "overwrite", "mirror")
RESUME = "run the command again to resume the import; add --existing mirror if the keys have changed in etcd meanwhile"
MIRROR = "stop the programs that write to etcd, and run the command again with --existing mirror"
PANEL = "Access to etcd"


def _etcd_file(flag: str, text: str) -> object:
    return typer.Option(flag, metavar="FILE", help=text, rich_help_panel=PANEL)


@common_options(timeout=TIMEOUT_S)
def import_keys(
    invocation: Invocation,
    from_etcd: Annotated[
        str,
        typer.Option(
            "--from-etcd",
            metavar="ENDPOINT",
            show_default=False,
            help="The client address of the etcd, as HOST:PORT or a URL. Separate the addresses of several members with commas.",
        ),
    ],
    prefix: Annotated[str | None, typer.Option("--prefix", metavar="PREFIX", help="Import only the keys with this prefix.")] = None,
    existing: Annotated[
        str,
        typer.Option(
            "--existing",
            metavar="|".join(POLICIES),
            help="What to do if a key has a different value or lease in the cluster. `mirror` overwrites it, and also deletes the keys "
            "with the prefix that only the cluster has.",
        ),
    ] = "fail",
    skip_oversized: Annotated[
        bool, typer.Option("--skip-oversized", help="Omit the keys that exceed Quorate's limits instead of refusing the import.")
    ] = False,
    accept_changes: Annotated[
        bool, typer.Option("--accept-changes", help="Succeed although the keys change in etcd during the import.")
    ] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Read and check everything, but write nothing.")] = False,
    authority: Annotated[Path | None, _etcd_file("--etcd-authority", "Use TLS and trust this CA, like etcdctl's --cacert.")] = None,
    certificate: Annotated[Path | None, _etcd_file("--etcd-certificate", "The client certificate, like etcdctl's --cert.")] = None,
    key: Annotated[Path | None, _etcd_file("--etcd-key", "The certificate's private key, like etcdctl's --key.")] = None,
    user: Annotated[str | None, typer.Option("--etcd-user", metavar="NAME", help="Log in as this user.", rich_help_panel=PANEL)] = None,
    password_file: Annotated[Path | None, _etcd_file("--etcd-password-file", "The file that contains the user's password.")] = None,
) -> None:
    """Copy the keys of a running etcd, as they are at one revision, into the cluster.

    The command first reads and checks all keys, and then writes them. It never changes etcd. Keys that are already the same in the cluster
    are skipped, so running the command again resumes an interrupted import. A lease keeps its remaining TTL and, if possible, its ID.
    Revisions, versions and the history are not copied, so restart the clients when you move them to the cluster.

    The exit code is 0 if the import is complete, 3 if etcd or the cluster is unavailable, and 5 if the import was refused. With code 3 or
    5, nothing was written. The code is 4 if only some of the keys may have been written, or if they have changed in etcd meanwhile.
    This command needs the `etcd` extra.

    Examples:

    - `quorate import --from-etcd etcd1:2379 --dry-run`
    - `quorate import --from-etcd etcd1:2379 --prefix /service/ --existing mirror`
    - `quorate --group kubernetes import --from-etcd etcd1:2379 --etcd-authority ca.crt --etcd-certificate me.crt --etcd-key me.key`
    """
    if existing not in POLICIES:
        raise UsageError(f"--existing must be one of {', '.join(POLICIES)}, got {existing!r}")
    if prefix == "":
        raise UsageError("--prefix is empty; check for an unset shell variable, or omit --prefix to import all keys")
    if not has_extra():
        raise UsageError(f"--from-etcd: {MISSING_EXTRA}")
    clients = _etcd_clients(from_etcd, authority, certificate, key, user, password_file)
    source = Source(clients, output.bytes_of(prefix or ""), timeout_s=invocation.timeout)

    async def work(target: Client) -> None:
        with closing(source), closing(await _plan(invocation, source, target, existing)) as plan:
            await _check(plan, target, fails_if_different=existing == "fail", skips_oversized=skip_oversized)
            if not dry_run:
                await _write(invocation, plan, target)
            latest_revision, missed = await _missed_changes(source, plan)
            _report(invocation, plan, target.group_name, latest_revision, is_dry_run=dry_run)
            require_complete([] if dry_run or accept_changes else missed, MIRROR, has_acted=True)
            for each in missed:
                output.error_line(f"warning: {each}")

    invocation.with_client(work)


def _etcd_clients(
    endpoints: str, authority: Path | None, certificate: Path | None, key: Path | None, user: str | None, password_file: Path | None
) -> list[EtcdClient]:
    try:
        members = addresses.endpoints(endpoints)
    except ValueError as error:
        raise UsageError(f"--from-etcd: {error}") from None
    if not members:
        raise UsageError("--from-etcd is empty; specify the client address of the etcd as HOST:PORT")
    if user and ":" in user and password_file is None:
        raise UsageError("--etcd-user takes only a name; save the password in a file, and specify it with --etcd-password-file")
    if bool(user) != (password_file is not None):
        raise UsageError("--etcd-user and --etcd-password-file must be specified together")
    if key is not None and certificate is None:
        raise UsageError("--etcd-key requires --etcd-certificate")
    if certificate is not None and authority is None:
        raise UsageError("--etcd-certificate requires --etcd-authority, the CA that signed the certificate of the etcd")
    files = files_of(Credentials(authority=authority, certificate=certificate, key=key))
    tls = tls_context(files) if files or any(member.needs_tls for member in members) else None
    password = secret_in(password_file)
    return [EtcdClient(member.host, member.port, tls=tls, user=user or "", password=password) for member in members]


@contextmanager
def _progress(invocation: Invocation, verb: str) -> Iterator[ReportProgress]:
    with output.progress(1, silent=invocation.json) as show:
        yield lambda done, total: show(done / max(total, 1), f"{verb} {done:,} of {counted(total, 'key')}")


async def _plan(invocation: Invocation, source: Source, target: Client, existing: str) -> Plan:
    hints: dict[object, str] = {
        status.COMPACTED[1]: "etcd compacts faster than it can be read; stop its writers, or import one --prefix at a time",
        status.USER_EMPTY[1]: "log in with --etcd-user and --etcd-password-file",
        status.AUTH_FAILED[1]: "check --etcd-user and --etcd-password-file",
        status.PERMISSION_DENIED[1]: "log in as a user who may read all keys, or select the permitted keys with --prefix",
    }
    try:
        with _progress(invocation, "read") as report_progress:
            return await make_plan(source, target, Existing(existing), report_progress)
    except (SourceRefused, SourceUnavailable) as error:
        otherwise = "check --from-etcd and, for TLS, --etcd-authority, --etcd-certificate and --etcd-key"
        raise HintedError(error, hints.get(error.details["status"], otherwise)) from None


async def _check(plan: Plan, target: Client, *, fails_if_different: bool, skips_oversized: bool) -> None:
    """Raises an error if the plan must not be applied."""
    if plan.counts[Fate.OVERSIZED] and not skips_oversized:
        raise HintedError(
            Refused(f"nothing was imported, because Quorate's limits exclude {_listed(plan, Fate.OVERSIZED)}"),
            "change those keys in etcd, or omit them with --skip-oversized",
        )
    if plan.counts[Fate.DIFFERENT] and fails_if_different:
        raise HintedError(
            Refused(f"nothing was imported, because the cluster has a different value or lease for {_listed(plan, Fate.DIFFERENT)}"),
            "choose --existing keep, overwrite or mirror",
        )
    with suppress(Forbidden):  # The cluster enforces its quota in any case.
        node = await target.status()
        if node.quota_bytes and plan.added_bytes > (free_bytes := max(0, node.quota_bytes - node.store_bytes)):
            raise HintedError(
                Refused(
                    f"nothing was imported, because the keys need at least {format_size(plan.added_bytes)}, and only "
                    f"{format_size(free_bytes)} of the cluster's quota is free"
                ),
                "raise store.quota_mib, or import fewer keys with --prefix",
            )


def _listed(plan: Plan, fate: Fate) -> str:
    """Returns the number of keys with a fate, followed by the first of them on separate lines."""
    count, examples = plan.counts[fate], plan.examples[fate]
    more = [f"and {count - len(examples):,} more"] if count > len(examples) else []
    return "\n  ".join([f"{counted(count, 'key')}:", *examples, *more])


async def _write(invocation: Invocation, plan: Plan, target: Client) -> None:
    writer, total = Writer(plan, target, timeout_s=invocation.timeout), plan.change_count
    try:
        with _progress(invocation, "wrote") as report_progress:
            await writer.run(report_progress)
    except QuorateError as error:
        if error.definite and not writer.written_count:
            raise
        stopped = Unfinished(f"the import stopped after {writer.written_count:,} of {counted(total, 'key')}: {error.message}")
        raise HintedError(stopped, RESUME) from None
    except CancelledError:
        output.error_line(f"The import was interrupted after {writer.written_count:,} of {counted(total, 'key')}.\n  next: {RESUME}")
        raise


async def _missed_changes(source: Source, plan: Plan) -> tuple[int | None, list[str]]:
    """Returns etcd's current revision, and a clause if the import has or may have missed writes."""
    try:
        revision = await source.revision()
        is_missed = await has_changed(source, plan, revision)
    except QuorateError as error:
        return None, [f"etcd may have changed after revision {plan.revision}, which was imported: {error.message}"]
    return revision, [f"etcd is now at revision {revision}, and its changes after revision {plan.revision} were not imported"] * is_missed


def _report(invocation: Invocation, plan: Plan, group: str, latest_revision: int | None, *, is_dry_run: bool) -> None:
    leases = {id: lease for id, lease in plan.leases.items() if lease.key_count}
    renumbered = {id: lease.target_id for id, lease in leases.items() if lease.target_id not in (0, id)}
    document: dict[str, Json] = {
        "group": group,
        "dry_run": is_dry_run,
        "source_revision": plan.revision,
        "latest_source_revision": latest_revision,
        "source_keys": plan.source_key_count,
        **{fate.value: plan.counts[fate] for fate in Fate},
        "leases": len(leases),
        "renumbered_leases": [{"source_id": old, "id": new} for old, new in renumbered.items()],
    }
    outcome = ", ".join(f"{plan.counts[fate]:,} {fate.value.replace('_', ' ')}" for fate in Fate if plan.counts[fate]) or "nothing to do"
    text = (
        f"Read {counted(plan.source_key_count, 'key')} and {counted(len(leases), 'lease')} from etcd at revision {plan.revision}.\n"
        f"{'Dry run for group' if is_dry_run else 'Group'} {group}: {outcome}."
    )
    invocation.report(document, text)
    warnings = {
        Fate.OVERSIZED: "Quorate's limits exclude",
        Fate.DIFFERENT: "the cluster keeps a different value or lease for",
        Fate.ONLY_IN_TARGET: "besides the imported keys, the cluster has",
    }
    for fate, words in warnings.items():
        if plan.counts[fate]:
            output.error_line(f"warning: {words} {_listed(plan, fate)}")
    if renumbered:
        output.error_line(
            f"warning: {counted(len(renumbered), 'lease')} got a new ID, which the holders cannot renew; --json lists the IDs"
        )


def add_to(app: typer.Typer) -> None:
    app.command("import", rich_help_panel="Keys")(import_keys)
