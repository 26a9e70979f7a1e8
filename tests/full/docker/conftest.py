"""All tests of a run share one image, because building it takes longer than most of them."""

import fcntl
from collections.abc import Iterator

import pytest

from tests.full.docker.compose import Compose, remove_image
from tests.support.paths import ROOT


@pytest.fixture(scope="session")
def image() -> Iterator[str]:
    """Builds an image from the current checkout, yields its tag, and removes it after the run."""
    compose = Compose()
    try:
        with (ROOT / "Dockerfile").open() as lock:  # one worker builds the layers, and the others find them cached
            fcntl.flock(lock, fcntl.LOCK_EX)
            compose.build()
        yield compose.image
    finally:
        remove_image(compose.image)
