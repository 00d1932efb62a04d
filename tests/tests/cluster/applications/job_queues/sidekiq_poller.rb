# Checks the guide's AtomicEnqueuer in Sidekiq's poller, and compares it with Sidekiq's own class.

require "sidekiq/api"
require "sidekiq/cli"
require_relative "sidekiq_jobs"

Sidekiq.logger.level = :fatal
ARGUMENTS = [2**62 + 1, [], {}, nil, "é"]

# Calls $before_request before each round trip of either class, outside the client's own retries.
Sidekiq::RedisClientAdapter::CompatClient.prepend(Module.new do
  %i[call pipelined multi].each do |name|
    define_method(name) do |*arguments, &block|
      $before_request&.call
      super(*arguments, &block)
    end
  end
end)

def poll = Sidekiq::Scheduled::Poller.new(Sidekiq.default_configuration).enqueue

# Polls for a job that is due in `set`, and yields once after `requests` round trips. Then polls again, and returns
# the number of queued jobs.
def queued_after_interruption(set, requests)
  job = { "class" => "Record", "queue" => "mail", "args" => ARGUMENTS }
  Sidekiq.redis do |redis|
    redis.del("queues", "queue:mail", set)
    redis.zadd(set, 1, job.to_json, Time.now.to_f + 3600, job.merge("args" => []).to_json)
  end
  $before_request = -> { yield if (requests -= 1) == -1 }
  poll
  $before_request = nil
  poll
  raise "only the later job should remain" unless Sidekiq.redis { |redis| redis.zcard(set) } == 1
  jobs = Sidekiq::Queue.all.flat_map(&:to_a)
  raise "wrong jobs: #{jobs}" unless jobs.all? { |queued| queued.args == ARGUMENTS && queued.enqueued_at }
  jobs.size
end

# Returns the distinct numbers of queued jobs, for an interruption at each step.
def outcomes(&interruption)
  %w[retry schedule].product([*0..5]).map { |set, step| queued_after_interruption(set, step, &interruption) }.uniq.sort
end

puts "atomic, with a failure: #{outcomes { raise RedisClient::CannotConnectError }}"
puts "atomic, with a second poller: #{outcomes { Thread.new { poll }.join }}"
Sidekiq.default_configuration[:scheduled_enq] = nil
puts "stock, with a failure: #{outcomes { raise RedisClient::CannotConnectError }}"
