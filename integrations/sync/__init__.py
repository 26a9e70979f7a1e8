"""The synchronous API: the names, arguments and errors of the asyncio API, without `await`.

Example:
    ```python
    from quorate.sync import Lock, connect

    client = connect("127.0.0.1:7001,127.0.0.1:7002")
    with Lock("invoice/42", on=client, ttl=10) as grant:
        client.put("invoice/42/paid", str(grant.token))
    ```

The asyncio implementation runs on one background thread in each process, and the classes here are thin wrappers around it. The `bridge`
package connects the two. The public names are listed in `__init__.pyi`, and each is imported on first use.
"""

from quorate._exports import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
