# Leaves Sidekiq jobs at REDIS_URL, and prints Sidekiq's own counts as rows of SHOW QUEUES.

require "sidekiq"
require "sidekiq/api"

Sidekiq.default_configuration.logger.level = :error
job = {"class" => "Mail", "args" => [], "queue" => "mail"}
3.times { Sidekiq::Client.push(job) }
Sidekiq::Client.push(job.merge("at" => Time.now.to_f + 3600))
Sidekiq::RetrySet.new.schedule(Time.now + 3600, job)
Sidekiq::DeadSet.new.kill(Sidekiq.dump_json(job))

stats = Sidekiq::Stats.new
stats.queues.each { |name, size| puts "0,Sidekiq,#{name},#{size},,,,aged" }
puts "0,Sidekiq,(all),,#{stats.scheduled_size + stats.retry_size},#{stats.workers_size},#{stats.dead_size},"
