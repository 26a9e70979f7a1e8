"""The errors of Redis versions that the other tests do not start."""

import pytest
from redis.exceptions import ResponseError

from quorate import Forbidden
from quorate.primitives.backends.redis.pipeline import translate_error


@pytest.mark.parametrize("digest", ["0a" * 20 + ", ", ""], ids=["Redis 8", "Valkey 9"])
def test_a_permission_error_names_the_command(digest):
    reason = "ACL failure in script: User default has no permissions to run the 'hset' command"
    error = translate_error("Redis", ResponseError(f"{reason} script: {digest}on @user_script:9."))
    assert isinstance(error, Forbidden)
    assert f"{reason}; see" in str(error)
