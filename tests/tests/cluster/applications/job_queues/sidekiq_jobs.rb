# A Sidekiq job that records each of its runs. As a program, it is like produce.py, and schedules some of the jobs.

require "sidekiq"
Sidekiq.logger.level = :error
require "./sidekiq"

# Assigning connection settings merges them, so the guide's sentinels would stay. Without any, Sidekiq uses REDIS_URL.
Sidekiq.default_configuration.instance_variable_get(:@redis_config).clear if ENV["REDIS_URL"]
Sidekiq.default_configuration[:poll_interval_average] = 0.5

class Record
  include Sidekiq::Job

  def perform(name, seconds)
    File.write("Sidekiq.runs", "#{name}\n", mode: "a")
    sleep seconds
  end
end

unless Sidekiq.server?
  BACKLOG = 100
  $stdout.sync = true
  count, seconds = Integer(ARGV[1]), Float(ARGV[2])
  count.times.each_slice(50) do |numbers|
    sleep 0.1 while Sidekiq.redis { |redis| redis.llen("queue:default") } >= BACKLOG
    jobs = numbers.map { |number| ["#{Process.pid}-#{number}", seconds] }
    Sidekiq::Client.push_bulk("class" => Record, "args" => jobs.take(45))
    Sidekiq::Client.push_bulk("class" => Record, "args" => jobs.drop(45), "at" => Time.now.to_f)
    print jobs.map { |name, _| "#{name}\n" }.join
  rescue RedisClient::Error => error
    warn error.inspect
    sleep 0.2
  end
end
