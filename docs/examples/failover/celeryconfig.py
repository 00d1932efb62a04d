# celeryconfig.py
broker_url = result_backend = "sentinel://10.0.0.1:27379;sentinel://10.0.0.2:27379;sentinel://10.0.0.3:27379"
result_backend_transport_options = {"master_name": "skink", "sentinel_kwargs": {"socket_timeout": 1}}
broker_transport_options = {**result_backend_transport_options, "socket_timeout": 11, "health_check_interval": 10}
broker_channel_error_retry = True  # Reconnect after an error reply. By default, the worker exits, and can hang.
redis_socket_timeout = 11
result_backend_always_retry = True
# Store a result again after an error reply too. By default, its task counts as failed, and the worker can hang.
result_backend_transport_options["additional_connection_errors"] = ["redis.ResponseError"]
task_acks_late = True  # Run a task again if its worker is lost.
