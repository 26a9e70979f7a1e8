"""An application that outlives its tests."""

import threading
from queue import SimpleQueue

import pytest

from quorate import Balancer
from quorate.sync import Queue, connect

mail, balancer = Queue("mail", on=connect("127.0.0.1:1")), Balancer(["a", "b"], eject_after=1)
next_test = threading.Event()
pytestmark = pytest.mark.parametrize("text", [b"first", b"second", b"last"])


@pytest.fixture(scope="module")
def sent():
    def work():
        for job in mail:
            with job:
                sent.put(job.value)
                if job.value == b"first":
                    next_test.wait()
            if job.value == b"last":
                return

    sent = SimpleQueue()
    threading.Thread(target=work, daemon=True).start()
    return sent


def test_a_worker_of_a_wider_scope_serves_each_test(sent, text):
    if text == b"second":
        next_test.set()
    mail.put(text)
    assert text == sent.get()


def test_an_ejection_ends_with_its_test(text):
    assert "2 of 2" in repr(balancer)
    with (pick := balancer.pick()):
        pick.fail()
    assert "1 of 2" in repr(balancer)
