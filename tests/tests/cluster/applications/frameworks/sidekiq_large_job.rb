# A Sidekiq job of 15 MB, on the server at REDIS_URL. As a program, enqueues it and checks that it is retried.

require "digest"
require "securerandom"
require "sidekiq"
require "sidekiq/api"

# On a busy machine, a timeout would lose the job.
Sidekiq.configure_client { |config| config.redis = { timeout: 60 } }
Sidekiq.configure_server do |config|
  config.redis = { timeout: 60 }
  config[:poll_interval_average] = 1
  # The default handler logs the job's arguments.
  config.error_handlers.replace([->(error, _context, _config) { warn error.inspect }])
end

class Mail
  include Sidekiq::Job
  sidekiq_retry_in { 1 }

  def perform(body)
    raise "not yet" if Sidekiq.redis { |redis| redis.incr("runs") } == 1
    Sidekiq.redis { |redis| redis.set("digest", Digest::SHA256.hexdigest(body)) }
  end
end

unless Sidekiq.server?
  body = SecureRandom.base64(11_250_000)
  Mail.perform_async(body)
  Sidekiq.redis do |redis|
    sleep 0.1 until (digest = redis.get("digest"))
    raise "the job has changed" unless digest == Digest::SHA256.hexdigest(body)
  end
  raise "the job is still waiting" unless Sidekiq::RetrySet.new.size == 0
end
