"""The keys of a lock in Redis, and the Lua scripts that change them.

Each contender has an ID in a sorted set. The ID's score is the contender's fencing token, which comes from a counter that only grows. A
token is at least the server's time in microseconds, so it also grows if a restart loses the counter. The oldest `permits` IDs hold the
lock. Each ID has a deadline on the server's clock, and every script first removes the expired IDs. A script looks up an entry only by its
ID, so a late renewal or release never affects a later acquisition. Apart from LIST, a script runs a fixed number of commands for each entry
that it changes.

Clients of other Quorate versions share these keys and channels, so the names and contents must not change.
"""

from quorate.primitives.backends.waiter import check_name

PREFIX = "quorate"
"""The prefix of all keys and channels."""
CONTENDERS_MAX = 100_000
"""The maximum length of a wait queue. Joining a full queue raises Overloaded. Each entry takes a few hundred bytes in Redis."""
WAKE_LIST_MS = 10_000
"""The time after which an unread list of notifications expires."""

COMMON = f"""
local queue, deadlines, descriptions, counter = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
local id, permits, ttl = ARGV[1], tonumber(ARGV[2]), tonumber(ARGV[3])
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local has_removed, cannot_publish = false, 0

local function at(rank) return redis.call('ZRANGE', queue, rank, rank)[1] end
local function deadline_of(who) return tonumber(redis.call('ZSCORE', deadlines, who)) or now + ttl end
local function earliest_deadline() return tonumber(redis.call('ZRANGE', deadlines, 0, 0, 'WITHSCORES')[2]) or now + ttl end

local function notify(who)
  local process = string.match(who, '^%x+')
  local receivers = redis.pcall('PUBLISH', '{PREFIX}:' .. process, who)
  if type(receivers) ~= 'number' then cannot_publish, receivers = 1, 0 end
  -- The process may have no right to subscribe. On Redis Cluster, its list would be in another slot.
  if receivers == 0 and not string.find(queue, '{PREFIX}:queue:{{', 1, true) then
    redis.pcall('RPUSH', '{PREFIX}:wake:' .. process, who)
    redis.pcall('PEXPIRE', '{PREFIX}:wake:' .. process, {WAKE_LIST_MS})
  end
end

local function remove(gone)
  local rank = redis.call('ZRANK', queue, gone)
  redis.call('ZREM', queue, gone)
  redis.call('HDEL', descriptions, gone)
  redis.call('ZREM', deadlines, gone)
  if rank and rank < permits then
    local entered = at(permits - 1)
    if entered then notify(entered) end
  end
  has_removed = has_removed or (rank and rank <= permits)
  return rank
end

-- The first waiter watches the deadlines of all holders. A new one is woken if one of these comes before its next renewal.
local function brief_first_waiter()
  local first = has_removed and at(permits)
  if first and 3 * (earliest_deadline() - now) < deadline_of(first) - now then notify(first) end
end

-- Managed services evict keys that have an expiry time. Releases up to 0.6 set one, which a user without PERSIST can only postpone.
local function keep_keys()
  for _, key in ipairs({{queue, deadlines, descriptions}}) do
    if type(redis.pcall('PERSIST', key)) ~= 'number' then
      local last = redis.call('ZRANGE', deadlines, -1, -1, 'WITHSCORES')[2] + 1
      if type(redis.pcall('PEXPIREAT', key, last, 'XX')) ~= 'number' then redis.call('PEXPIREAT', key, last) end
    end
  end
end

for _, dead in ipairs(redis.call('ZRANGEBYSCORE', deadlines, '-inf', now)) do remove(dead) end
"""
"""The prologue of all scripts.

The four keys are the queue (ID to token), the deadlines (ID to Unix time in milliseconds), the descriptions (ID to JSON) and the token
counter. Redis deletes the first three when they are empty. The counter stays, because releases up to 0.6 would start it again at 1.
"""

JOIN_OR_RENEW = f"""{COMMON}
brief_first_waiter()
local mode, description, token = ARGV[4], ARGV[5], redis.call('ZSCORE', queue, id)
if token then
  -- A renewal needs no further memory, and a full server lets a script continue if it has begun with a removal.
  redis.call('ZREM', deadlines, '')
else
  if mode == 'stay' or redis.call('ZSCORE', deadlines, id) then return {{'gone'}} end
  local count = redis.call('ZCARD', queue)
  if count >= {CONTENDERS_MAX} then return {{'full'}} end
  if mode == 'try' and count >= permits then return {{'busy', count, 0, redis.call('HGET', descriptions, at(0))}} end
  token = redis.call('INCR', counter)
  local behind = time[1] * 1000000 + time[2] - token
  if behind > 0 and type(redis.pcall('INCRBY', counter, string.format('%.0f', behind))) == 'number' then token = token + behind end
  token = string.format('%.0f', token)  -- Some versions of Redis pass a large number to a command with an exponent.
end
-- The deadline comes first, so that the entry expires even if the user lacks the right to a later command.
redis.call('ZADD', deadlines, now + ttl, id)
redis.call('ZADD', queue, token, id)
redis.call('HSET', descriptions, id, description)
keep_keys()
local rank = redis.call('ZRANK', queue, id)
if rank < permits then return {{'in', tonumber(token)}} end
local next = rank == permits and earliest_deadline() or deadline_of(at(rank - 1))
return {{'waits', rank, next - now, redis.call('HGET', descriptions, at(0))}}
"""
"""The script that joins the queue or renews an entry, and returns the fields of an `EntryStatus`.

Mode "join" joins the queue, mode "try" joins only if the lock is free, and mode "stay" renews an existing entry.
"""

LEAVE = f"""{COMMON}
local was_there = remove(id) and 1 or 0
brief_first_waiter()
if ARGV[4] == 'unsure' then
  redis.call('ZADD', deadlines, now + ttl, id)
  keep_keys()
end
return {{was_there, cannot_publish}}
"""
"""The script that removes an entry from the queue.

It returns two flags, each 1 or 0: whether the entry existed, and whether PUBLISH was refused. The argument "unsure" means that a request to
join may still be in flight. The script then keeps a deadline for the entry's ID as a tombstone, so that JOIN_OR_RENEW rejects the late
request.
"""

LIST = COMMON + "return {redis.call('ZRANGE', queue, 0, -1, 'WITHSCORES'), redis.call('HGETALL', descriptions)}"

FIRST = f"""{COMMON}
local first = redis.call('ZRANGE', queue, 0, 0, 'WITHSCORES')
return first[1] and {{first[2], redis.call('HGET', descriptions, first[1])}} or {{}}
"""
"""The script that returns the token and description of the oldest contender, or an empty list if the queue is empty."""

FORCE_RELEASE = f"""{COMMON}
local target = redis.call('ZRANGEBYSCORE', queue, ARGV[4], ARGV[4])[1]
if target then
  local deadline = deadline_of(target)
  remove(target)
  brief_first_waiter()
  redis.call('ZADD', deadlines, deadline, target)
  keep_keys()
end
return {{}}
"""
"""The script that removes the entry with a given token. The entry's deadline stays as a tombstone, as in LEAVE."""

READ_RECORD = """
local record = redis.call('HGET', KEYS[1], 'record')
return record and {record, redis.call('HGET', KEYS[1], 'writer') or '', redis.call('HGET', KEYS[1], 'number') or ''} or {}
"""
"""The script that returns the fields of a job's hash, or an empty list if the job has no record.

Besides the record, the hash contains the ID of the queue entry that wrote it, and the number of that write among the entry's writes.
"""

WRITE_RECORD = f"""{COMMON}
brief_first_waiter()
local job, number = KEYS[5], tonumber(ARGV[4])
if at(0) ~= id then return {{0}} end
if redis.call('HGET', job, 'writer') ~= id or tonumber(redis.call('HGET', job, 'number')) < number then
  redis.call('HSET', job, 'record', ARGV[5], 'writer', id, 'number', number)
end
return {{1}}
"""
"""The script that replaces a job's record, unless the same entry has already made this write or a later one.

It returns 1 if the entry holds the lock, and otherwise 0.
"""

DELETE_RECORD = """
local job, queue, writer, number = KEYS[1], KEYS[2], ARGV[1], ARGV[2]
if (redis.call('HGET', job, 'writer') or '') == writer and (redis.call('HGET', job, 'number') or '') == number then
  redis.call('HDEL', job, 'record')
  -- While the writer holds the lock, a copy of one of its writes can still arrive.
  if not redis.call('ZSCORE', queue, writer) then redis.call('HDEL', job, 'writer', 'number') end
end
return {}
"""
"""The script that deletes a job's record, unless the record has changed since READ_RECORD returned these two fields."""


def keys_of(kind: str, name: str, *, is_tagged: bool = False) -> list[str]:
    """Returns the Redis keys of a lock. If `is_tagged` is true, the keys have a hash tag that puts them into one Redis Cluster slot.

    The hash tag ends at the first "}", which may be part of the lock's name. The tag begins with `kind`, so it is never empty.
    """
    return [key_of(what, kind, name, is_tagged=is_tagged) for what in ("queue", "deadlines", "descriptions", "token")]


def key_of(what: str, kind: str, name: str, *, is_tagged: bool) -> str:
    check_name(kind, name)
    return f"{PREFIX}:{what}:{{{kind}/{name}}}" if is_tagged else f"{PREFIX}:{what}:{kind}/{name}"


def lock_of(key: str, *, is_tagged: bool) -> tuple[str, str]:
    """Returns the kind and the name from which `key_of` has made a key."""
    suffix = key.split(":", 2)[2]
    kind, _, name = (suffix[1:-1] if is_tagged else suffix).partition("/")
    return kind, name
