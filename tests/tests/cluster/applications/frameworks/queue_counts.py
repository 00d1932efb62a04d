"""Leaves Celery and RQ jobs in each state at REDIS_URL, and prints their own counts as rows of SHOW QUEUES."""

import os
from datetime import timedelta

from celery import Celery
from redis import Redis
from rq import Queue, SimpleWorker

queue = Queue("mail", connection=Redis.from_url(os.environ["REDIS_URL"]))


def report_and_die():
    """Runs as a job, which therefore stays active. So does the Celery task that was not acknowledged."""
    registries = [queue.scheduled_job_registry, queue.started_job_registry, queue.failed_job_registry]
    print(0, "RQ", "mail", queue.count, *(registry.count for registry in registries), "aged", sep=",", flush=True)
    os._exit(0)


if __name__ == "__main__":
    app = Celery(broker=os.environ["REDIS_URL"])
    for name, priority in [("celery", 0), ("celery", 0), ("video", 0), ("video", 3), ("video", 9)]:
        app.send_task("task", queue=name, priority=priority)
    app.control.ping(timeout=0.01)
    channel = app.connection().channel()
    channel.basic_get("celery")
    for name in ["celery", "video"]:
        print(f"0,Celery,{name},{channel.queue_declare(name, passive=True).message_count},,,,")
    print(f"0,Celery,(all),,,{len(channel.qos._delivered)},,")

    for function in ["math.sqrt", "queue_counts.report_and_die", "time.time", "time.time", "time.time"]:
        queue.enqueue(function)
    for hours in [1, 2]:
        queue.enqueue_in(timedelta(hours=hours), "time.time")
    SimpleWorker([queue], connection=queue.connection).work(burst=True, logging_level="CRITICAL")
