"""The cluster's own keys as a participant in synchronous transactions."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Concatenate, cast

from quorate.cluster.kv_api.commands import Text
from quorate.sync.bridge.wrappers import Attribute, documented_like, like
from quorate.sync.client import Lease
from quorate.sync.transactions.lifetime import Declared
from quorate.sync.transactions.transaction import in_transaction
from quorate.transactions.application.core import keys as aio


def _transactional[**P, T](method: Callable[Concatenate[aio.Keys, P], Awaitable[T]]) -> Callable[Concatenate[Keys, P], T]:
    def wrapper(self: Keys, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return in_transaction(partial(method, self._started(), *args, **kwargs))

    return cast("Callable[Concatenate[Keys, P], T]", like(method, wrapper))


class Keys(Declared[aio.Keys]):
    """Reads and writes the keys of one group inside a transaction. Create it with `Coordinator.keys`. See `quorate.transactions.Keys`.

    Example:
        ```python
        keys = coordinator.keys()

        with coordinator.begin():
            last = keys.get("invoice")
            keys.put("invoice", str(int(last.text) + 1 if last else 1))
        ```
    """

    name = Attribute[str]("The name of the group's branch in `TransactionEvent` and `BranchStatus`.")
    get = _transactional(aio.Keys.get)
    range = _transactional(aio.Keys.range)
    delete = _transactional(aio.Keys.delete)
    delete_range = _transactional(aio.Keys.delete_range)
    compare_and_swap = _transactional(aio.Keys.compare_and_swap)

    @documented_like(aio.Keys.put)
    def put(self, key: Text, value: Text, *, lease: Lease | int = 0, keep_lease: bool = False) -> None:
        lease_id = lease.id if isinstance(lease, Lease) else lease
        in_transaction(partial(self._started().put, key, value, lease=lease_id, keep_lease=keep_lease))
