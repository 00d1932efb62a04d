# Adds jobs from within a Sidekiq 7 process, and counts their runs in its memory. Run it with `sidekiq --require`.
#
#   SENTINELS=HOST:PORT,...     the sentinels
#   ALIAS=HOST:PORT=HOST:PORT   connect to the second address when the sentinels name the first
#   JOBS=N                      the number of jobs
#   STEP=N                      wait for a line on stdin before each N jobs
#   QUIET_SECONDS=S             end when the server has held no job for this long
#
# The output has the format of benches/bullmq/load.js, with the events `added`, `error` and `done`.

JOBS, STEP, QUIET_SECONDS = %w[JOBS STEP QUIET_SECONDS].map { |name| Integer(ENV.fetch(name)) }
# benches/templates/benchmarks.md.in states these settings.
PRODUCERS = 4
JOBS_PER_SECOND = 500
BACKLOG = 200

RUNS = Thread::Queue.new
# A job needs a permit to finish, and each add beyond the backlog grants one. Closing the queue lets all jobs finish.
PERMITS = Thread::Queue.new

class CountedJob
  include Sidekiq::Job

  def perform(number)
    RUNS << number
    PERMITS.pop
  end
end

def node(address)
  host, port = address.split(":")
  { host: host, port: Integer(port) }
end

# Sentinels know Valkey's first primary by its proxy's address. Clients bypass the proxy, as they do with Skink.
module AddressAlias
  def resolve_master
    named, actual = ENV.fetch("ALIAS").split("=").map { |address| node(address) }
    primary = super
    named == { host: primary.host, port: primary.port } ? RedisClient::Config.new(**actual, **@client_config) : primary
  end
end
RedisClient::SentinelConfig.prepend(AddressAlias)

def now
  Process.clock_gettime(Process::CLOCK_MONOTONIC)
end

def report(event, detail)
  $stdout.write("#{(Time.now.to_f * 1000).to_i} #{event} #{detail}\n")
end

def retrying
  yield
rescue RedisClient::Error, ConnectionPool::TimeoutError => error
  report("error", error.message[/.*/])
  sleep 0.05
  retry
end

def add(numbers)
  due = now
  numbers.each do |number|
    sleep [due - now, 0].max
    due = now + PRODUCERS.fdiv(JOBS_PER_SECOND) # No burst follows a pause.
    retrying { CountedJob.perform_async(number) }
    report("added", number)
    PERMITS << true if number >= BACKLOG
  end
end

def queued_jobs?
  retrying { Sidekiq.redis { |redis| redis.llen("queue:default") > 0 } }
end

# Skink may still return an open delivery to the queue. Valkey has no such field.
def open_deliveries?
  retrying { Sidekiq.redis { |redis| redis.info["deliveries_open"].to_i > 0 } }
end

def measure
  JOBS.times.each_slice(STEP) do |numbers|
    $stdin.readline
    shares = numbers.group_by { |number| number % PRODUCERS }.values
    shares.map { |share| Thread.new { add(share) } }.each(&:join)
  end
  PERMITS.close
  sleep 0.1 while queued_jobs?
  last_held = now
  while now - last_held < QUIET_SECONDS
    sleep 0.1
    last_held = now if open_deliveries? || queued_jobs?
  end
  runs = Array.new(RUNS.size) { RUNS.pop }.tally
  report("done", "lost=#{JOBS - runs.size} repeated=#{runs.values.count { |count| count > 1 }}")
end

$stdout.sync = true
Sidekiq.configure_server do |config|
  sentinels = ENV.fetch("SENTINELS").split(",").map { |address| node(address) }
  config.logger.level = Logger::FATAL
  config.redis = { url: "redis://skink", sentinels: sentinels, role: :master }
  # Only the load's own errors end the process. Sidekiq's scheduler thread dies if it starts during an outage.
  config.on(:startup) { Thread.new { measure }.abort_on_exception = true }
end
