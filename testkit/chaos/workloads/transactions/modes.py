"""The `transactions-3pc` and `transactions-tcc` workloads, which run the bank's transfers and checks with other commit protocols."""

from collections.abc import Mapping
from contextlib import AsyncExitStack
from importlib.util import find_spec

from quorate.errors import BadRequest
from quorate.testkit.chaos.workloads.transactions.bank import ADDRESSES, SQLITE, BankWorkload

INSTALL_EXTRA = "run `pip install '.[transactions]'` in a checkout of Quorate"


class ThreePhaseWorkload(BankWorkload):
    """Transfers money with three-phase commit, in which the databases check a transfer before anything is locked."""

    mode = "3pc"

    async def _open(self, running: AsyncExitStack) -> Mapping[str, str]:
        if not self.databases():  # A group has no check phase, so the run would test only two-phase commit.
            raise BadRequest(
                f"the workload transactions-3pc needs PostgreSQL or MariaDB; {INSTALL_EXTRA}, and either run `apt-get install "
                f"postgresql` or set {' or '.join(ADDRESSES.values())} to the URL of a server"
            )
        return await super()._open(running)


class TccWorkload(BankWorkload):
    """Transfers money between databases with TCC, which reserves the amount in both accounts and then confirms or cancels it."""

    mode = "tcc"
    groups = ()
    settings = {}
    read_share = 0.0  # TCC has no isolation, so only the audits read the balances.

    @classmethod
    def databases(cls) -> dict[str, str]:
        """Returns two databases on each server, so that some transfers succeed while another server is down.

        SQLite is the last resort, because all clients would queue for its single write lock.
        """
        servers = super().databases() or {SQLITE: ""}
        return {f"{kind}{number}": address for kind, address in servers.items() for number in (1, 2)}

    async def _open(self, running: AsyncExitStack) -> Mapping[str, str]:
        if find_spec("sqlalchemy") is None:
            raise BadRequest(f"the workload transactions-tcc needs database drivers; {INSTALL_EXTRA}")
        return await super()._open(running)
