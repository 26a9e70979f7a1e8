"""The errors of Redis versions that the other tests do not start."""

from redis.exceptions import ResponseError

from quorate import Forbidden
from quorate.primitives.backends.redis.pipeline import translate_error


def test_a_permission_error_of_redis_8_names_the_command():
    reason = "ACL failure in script: User default has no permissions to run the 'hset' command"
    error = translate_error("Redis", ResponseError(f"{reason} script: {'0a' * 20}, on @user_script:9."))
    assert isinstance(error, Forbidden)
    assert f"{reason}; see" in str(error)
