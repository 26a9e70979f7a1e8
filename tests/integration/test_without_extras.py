"""Without the optional libraries, every public name can still be imported and inspected."""

import subprocess
import sys

PROGRAM = """
import inspect, sys
from contextlib import suppress
from importlib import import_module

sys.modules |= dict.fromkeys("aio_pika confluent_kafka django httpx kazoo nats opentelemetry redis requests sqlalchemy".split())
for package in map(import_module, ["quorate", "quorate.sync", "quorate.transactions", "quorate.sync.transactions"]):
    for name in package.__all__:
        try:
            value = getattr(package, name)
        except ImportError as error:
            assert "sqlalchemy" in str(error).lower(), error
            print(name)
            continue
        methods = [each for key, each in inspect.getmembers(value, inspect.isfunction) if key[0] != "_"] if inspect.isclass(value) else []
        for function in filter(callable, [value, *methods]):
            with suppress(ValueError):  # A built-in base has no signature.
                inspect.signature(function)
"""


def test_only_the_classes_that_hold_a_database_need_an_extra() -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True)

    assert (0, {"Database", "Outbox", "Publisher"}) == (done.returncode, {*done.stdout.split()}), done.stderr
