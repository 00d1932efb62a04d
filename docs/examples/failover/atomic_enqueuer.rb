# atomic_enqueuer.rb: moves each due job to its queue in one step.
class AtomicEnqueuer
  MOVE = <<~LUA
    if redis.call("ZREM", KEYS[1], ARGV[1]) == 1 then -- Otherwise, another process has moved it.
      redis.call("SADD", KEYS[2], ARGV[2])
      redis.call("LPUSH", KEYS[3], ARGV[3])
    end
  LUA

  def initialize(config)
    @config = config
  end

  def enqueue_jobs(sets = %w[retry schedule])
    @config.redis do |redis|
      sets.each do |set|
        while !@terminated && (entry = redis.call("ZRANGE", set, "-inf", Time.now.to_f, "BYSCORE", "LIMIT", 0, 1).first)
          # Edit the job here, because Lua's cjson would round large integers.
          job = { "queue" => "default" }.merge(Sidekiq.load_json(entry), "enqueued_at" => Time.now.to_f)
          queue = job["queue"]
          redis.call("EVAL", MOVE, 3, set, "queues", "queue:#{queue}", entry, queue, Sidekiq.dump_json(job))
        end
      end
    end
  end

  def terminate
    @terminated = true
  end
end
