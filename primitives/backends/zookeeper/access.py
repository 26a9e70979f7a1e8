"""The default ACLs of the znodes that an authenticated client creates. Only that client's user can change or delete its locks."""

from collections.abc import Mapping
from typing import Any

lazy from kazoo.client import KazooClient
lazy from kazoo.interfaces import IAsyncResult
lazy from kazoo.security import CREATOR_ALL_ACL, make_acl


def default_acl(options: Mapping[str, Any]) -> list[Any] | None:
    """Returns the ACL for a client with these options, or None for kazoo's default, which is open to everybody.

    Everybody may read, because a waiter must see the contenders of other users in a queue that is older than the restriction.
    """
    has_login = options.get("sasl_options") or any(scheme != "ip" for scheme, _ in options.get("auth_data") or ())
    return _restricted(may_create=False) if has_login else None


def create_shared(client: KazooClient, path: str) -> IAsyncResult[Any]:
    """Creates a znode above the locks, and its ancestors. Other users can add their own locks to it, but cannot delete any."""
    return client.ensure_path_async(path, _restricted(may_create=True) if client.default_acl == _restricted(may_create=False) else None)


def _restricted(*, may_create: bool) -> list[Any]:
    return [*CREATOR_ALL_ACL, make_acl("world", "anyone", read=True, create=may_create)]
