# A Sidekiq job that appends its number to the file at RUNS. As a program, enqueues jobs on the server at REDIS_URL
# until the disks are full, prints "full", and waits for a worker to run all of them and one more.

require "securerandom"
require "sidekiq"

Sidekiq.logger.level = :error

class Mail
  include Sidekiq::Job

  def perform(number, _body)
    File.write(ENV.fetch("RUNS"), "#{number}\n", mode: "a")
  end
end

# Returns whether the job was accepted.
def enqueue(number)
  Mail.perform_async(number, SecureRandom.base64(15_000))
rescue RedisClient::CommandError => error
  raise unless error.message.start_with?("DISKFULL ")
  sleep 0.05
  false
end

def wait_for_runs(count)
  sleep 0.1 until File.readlines(ENV.fetch("RUNS")).uniq.size == count
end

unless Sidekiq.server?
  $stdout.sync = true
  File.write(ENV.fetch("RUNS"), "")
  # The servers reclaim what they can after the first refusal.
  added = refusals = 0
  added, refusals = enqueue(added) ? [added + 1, 0] : [added, refusals + 1] while refusals < 20
  raise "only #{added} jobs fit" unless added > 1000
  puts "full"

  wait_for_runs(added)
  nil until enqueue(added)
  wait_for_runs(added + 1)
end
