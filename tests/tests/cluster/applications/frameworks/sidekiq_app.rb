# Sidekiq jobs, on the server at REDIS_URL. As a program, enqueues them for two workers and checks the results.

require "sidekiq"
require "sidekiq/api"

class Flaky
  include Sidekiq::Job
  sidekiq_retry_in { 1 }

  def perform(name, failures)
    raise "not yet" if Sidekiq.redis { |redis| redis.hincrby("runs", name, 1) } <= failures
    Sidekiq.redis { |redis| redis.incr("finished") }
  end
end

def check(actual, expected)
  raise "expected #{expected}, got #{actual}" unless actual == expected
end

unless Sidekiq.server?
  sleep 0.1 until Sidekiq::ProcessSet.new.size == 2
  names = (1..100).map(&:to_s)
  Sidekiq::Client.push_bulk("class" => Flaky, "args" => names.map { |name| [name, 0] })
  Flaky.perform_async("retried", 1)
  Flaky.set(retry: 0).perform_async("dead", 1)
  Flaky.perform_in(2, "soon", 0)
  Flaky.perform_in(3600, "later", 0)

  Sidekiq.redis do |redis|
    sleep 0.1 until redis.get("finished").to_i >= 102 && Sidekiq::DeadSet.new.size > 0
    check redis.hgetall("runs"), (names + %w[dead soon]).to_h { |name| [name, "1"] }.merge("retried" => "2")
  end
  sets = [Sidekiq::Queue, Sidekiq::RetrySet, Sidekiq::ScheduledSet, Sidekiq::DeadSet]
  check sets.map { |set| set.new.map { |job| job.args.first } }, [[], [], ["later"], ["dead"]]

  # Sidekiq warns about any other policy, and its dashboard shows the memory.
  info = Sidekiq.redis(&:info)
  check info["maxmemory_policy"], "noeviction"
  check info.fetch("used_memory_human").match?(/\A\d+\.\d\d[KM]\z/), true
end
