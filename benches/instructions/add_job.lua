-- Adds a job to a queue, modelled on BullMQ 6. workloads.py puts `call` and unused functions before this text.
local wait, meta, counter, events, marker = KEYS[1], KEYS[2], KEYS[3], KEYS[4], KEYS[5]
local job, settings = cmsgpack.unpack(ARGV[1]), cmsgpack.unpack(ARGV[3])
local id = call('INCR', counter) .. ''
local kept = call('HGET', meta, 'events')
call('HMSET', job[1] .. id, 'name', job[2], 'data', ARGV[2], 'opts', cjson.encode(settings), 'timestamp', job[3],
     'delay', settings['delay'] or 0, 'priority', settings['priority'] or 0)
call('XADD', events, '*', 'event', 'added', 'jobId', id, 'name', job[2])
local state = call('HMGET', meta, 'paused', 'concurrency')
call('LPUSH', wait, id)
if not state[1] then call('ZADD', marker, 0, '0') end
call('XADD', events, 'MAXLEN', '~', kept, '*', 'event', 'waiting', 'jobId', id)
return id
