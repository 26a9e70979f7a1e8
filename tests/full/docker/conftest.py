"""One image for all tests of a session: to build it takes longer than most of what they do with it."""

import fcntl
from collections.abc import Iterator

import pytest

from tests.full.docker.compose import Compose, remove_image
from tests.support.paths import ROOT


@pytest.fixture(scope="session")
def image() -> Iterator[str]:
    """Its tag; built from the checkout as it is, and gone with the session."""
    compose = Compose()
    try:
        with (ROOT / "Dockerfile").open() as lock:  # one worker builds the layers, and the others find them cached
            fcntl.flock(lock, fcntl.LOCK_EX)
            compose.build()
        yield compose.image
    finally:
        remove_image(compose.image)
