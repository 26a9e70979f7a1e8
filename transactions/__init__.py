"""Distributed transactions with a coordinator that is backed by a replicated log.

```python
coordinator = Coordinator("127.0.0.1:7001", service="orders")
bank = coordinator.database("bank", "postgresql+asyncpg://...", mode="xa")
async with coordinator, coordinator.begin(timeout=10):
    async with bank.session() as session:
        ...
```

docs/guides/transactions/overview.md describes the transaction modes and how to choose between them.

The `coordinator` and `topics/broker` packages run in the nodes. The other packages run in the application, and both sides share the
top-level modules. The public names are listed in __init__.pyi. They are imported on first use, so that a node does not load any database
driver.
"""

from quorate import _renamed
from quorate._exports import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
__getattr__, __dir__, __all__ = _renamed.with_old_exports(__name__, __all__, __getattr__)
