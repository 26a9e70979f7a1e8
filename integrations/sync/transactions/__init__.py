"""Distributed transactions without `await`: the names, arguments and errors of `quorate.transactions`.

```python
coordinator = Coordinator("127.0.0.1:7001", service="orders")
bank = coordinator.database("bank", "postgresql://...", mode="xa")

with coordinator.begin(timeout=10), bank.session() as session:
    ...
```

Every class here wraps its asyncio counterpart, so synchronous and asyncio processes can share a transaction and finish each other's
branches. docs/guides/transactions/sync.md is the guide. The public names are listed in `__init__.pyi`, and each is imported on first use.
"""

from quorate._exports import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
