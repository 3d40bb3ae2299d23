-- KEYS: the mark of a store, the sorted set of expiries, then the keys of each candidate's pseudonym and name.
-- ARGV: the time to keep and the slack in milliseconds, the limit, then each candidate.
local now = redis.call('TIME')[1] * 1000
local needed = now + 1000 + ARGV[1]
local expiry = string.format('%.0f', needed + ARGV[2])
redis.call('SETNX', KEYS[1], 1)
redis.call('ZREMRANGEBYSCORE', KEYS[2], 0, now)
local entries = {}
for index = 1, #ARGV - 3 do
  local name = KEYS[2 * index + 2]
  local key = redis.call('GET', name)
  local entry = key and redis.call('GET', key)
  if not entry and redis.call('ZCARD', KEYS[2]) < tonumber(ARGV[3]) then
    key, entry = KEYS[2 * index + 1], ARGV[index + 3]
    redis.call('MSET', key, entry, name, key)
  end
  if entry and tonumber(redis.call('ZSCORE', KEYS[2], key) or 0) < needed then
    redis.call('ZADD', KEYS[2], expiry, key)
    redis.call('PEXPIREAT', key, expiry)
    redis.call('PEXPIREAT', name, expiry)
  end
  entries[index] = entry or ''
end
return entries
