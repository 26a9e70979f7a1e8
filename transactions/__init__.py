"""Distributed transactions whose coordinator is a replicated log.

    tx = Coordinator("127.0.0.1:7001")
    bank = tx.database("bank", "postgresql+asyncpg://...", mode="xa")

    async with tx, tx.begin(timeout=10):
        async with bank.session() as session:
            ...

How to choose among the kinds of transactions, and all about each: docs/guides/transactions/overview.md.

`coordinator` and `topics/broker` run in the nodes. The other packages run in the application, and the modules beside them are shared.
The public names are listed in __init__.pyi and are imported on first use, so that a node loads no database driver.
"""

import lazy_loader

from quorate import _renamed

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
__getattr__, __all__ = _renamed.with_old_exports(__name__, __all__, __getattr__)
