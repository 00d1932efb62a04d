# config/initializers/sidekiq.rb
require_relative "atomic_enqueuer"

sentinels = [{ host: "10.0.0.1", port: 27379 }, { host: "10.0.0.2", port: 27379 }, { host: "10.0.0.3", port: 27379 }]
redis = { url: "redis://skink", sentinels: sentinels, role: :master }
Sidekiq.configure_client { |config| config.redis = redis }
Sidekiq.configure_server do |config|
  config.redis = redis
  config[:scheduled_enq] = AtomicEnqueuer
end
