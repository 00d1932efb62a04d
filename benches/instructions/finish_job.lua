-- Completes a job and takes the next one, modelled on BullMQ 6. workloads.py puts `call` and unused functions before
-- this text.
local wait, meta, events, marker, active, done = KEYS[1], KEYS[2], KEYS[4], KEYS[5], KEYS[6], KEYS[7]
local id, now, prefix, settings = ARGV[1], ARGV[2], ARGV[3], cmsgpack.unpack(ARGV[4])
local key = prefix .. id
if call('EXISTS', key) == 1 then
  assert(call('SCARD', key .. ':children') + call('ZCARD', key .. ':failures') == 0)
  assert(call('GET', key .. ':lock') == settings['token'])
  call('DEL', key .. ':lock')
  call('SREM', KEYS[8], id)
  assert(not call('HMGET', key, 'parentKey', 'parent', 'deid')[1] and call('LREM', active, -1, id) == 1)
  call('XTRIM', events, 'MAXLEN', '~', call('HGET', meta, 'events'))
  call('HINCRBY', key, 'atm', 1)
  call('ZADD', done, now, id)
  call('HSET', key, 'returnvalue', ARGV[5], 'finishedOn', now)
  call('XADD', events, '*', 'event', 'completed', 'jobId', id, 'returnvalue', ARGV[5], 'prev', 'active')
end
assert(not call('HMGET', meta, 'paused', 'concurrency', 'max', 'duration')[1])
assert(#call('ZRANGEBYSCORE', KEYS[9], 0, (tonumber(now) + 1) * 4096 - 1, 'LIMIT', 0, 1000) == 0)
id = call('RPOPLPUSH', wait, active)
key = prefix .. id
call('SET', key .. ':lock', settings['token'], 'PX', settings['lockDuration'])
call('XADD', events, '*', 'event', 'active', 'jobId', id, 'prev', 'waiting')
call('HMSET', key, 'processedOn', now)
call('HINCRBY', key, 'ats', 1)
call('ZADD', marker, 0, '0')
return {call('HGETALL', key), id, 0, 0}
