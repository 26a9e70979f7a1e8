"""Hides the errors of transactions from the dashboard's viewers who cannot see all keys, because an error can name any key."""

from typing import Any

from quorate.cluster.http.caller import current_caller
from quorate.cluster.node.services import HostingNode
from quorate.cluster.replicated_log import DEFAULT_GROUP, OWN_GROUP
from quorate.cluster.wire.permissions import Permission, Verb

HIDDEN = "the error is hidden, because it may name keys that you cannot see here; use `quorate transactions show` or `quorate sagas show`"
ERROR_FIELDS = ("error", "note", "reason")


class ShownErrors:
    """The errors as the caller of the current HTTP request may see them."""

    def __init__(self, node: HostingNode) -> None:
        groups = {DEFAULT_GROUP, *(replica.group for replica in node.replicas if not replica.group.startswith(OWN_GROUP))}
        self._are_hidden = not all(current_caller().may(Permission(Verb.READ, group)) for group in groups)

    def text(self, error: str) -> str:
        return HIDDEN if error and self._are_hidden else error

    def within(self, document: Any) -> Any:
        """Returns a copy of a JSON document in which the errors are hidden if necessary."""
        if isinstance(document, dict):
            return {name: self.text(value) if name in ERROR_FIELDS else self.within(value) for name, value in document.items()}
        return [*map(self.within, document)] if isinstance(document, list) else document
