"""`run URL RATE` adds and processes about RATE jobs a second until a line arrives on stdin. It then stops cleanly,
leaves some jobs waiting, and prints the number of jobs. `finish URL JOBS` processes the rest, and checks every job."""

import multiprocessing
import select
import sys
import time

from redis import Redis
from rq import Queue, SimpleWorker, get_current_job
from rq.job import Job

phase, url, number = sys.argv[1], sys.argv[2], int(sys.argv[3])
queue = Queue(connection=Redis.from_url(url))


def count_run(index):
    get_current_job().connection.incr(f"runs:{index}")
    return index


def add(first, count):
    def prepare(index):
        return Queue.prepare_data("rq_follow.count_run", (index,), job_id=f"job-{index}", result_ttl=3600)

    queue.enqueue_many([prepare(index) for index in range(first, first + count)])
    return first + count


def work(burst):
    connection = Redis.from_url(url)
    SimpleWorker([Queue(connection=connection)], connection=connection).work(burst=burst, logging_level="ERROR")


def run():
    workers = [multiprocessing.Process(target=work, args=(False,)) for _ in range(2)]
    for worker in workers:
        worker.start()
    jobs = add(0, 100)
    while queue.finished_job_registry.count < jobs:
        time.sleep(0.05)
    print("started", flush=True)
    began = time.monotonic()
    while not select.select([sys.stdin], [], [], 0.05)[0]:
        jobs = add(jobs, 100 + int((time.monotonic() - began) * number) - jobs)
    # RQ can strand a job that a worker is taking when it is told to stop, so the workers are idle by then.
    while queue.finished_job_registry.count < jobs:
        time.sleep(0.05)
    for worker in workers:
        worker.kill()
        worker.join()
    while queue.connection.info("clients")["blocked_clients"] > 0:
        time.sleep(0.05)
    print(add(jobs, 20))


def finish():
    assert queue.count >= 20
    work(burst=True)
    assert queue.connection.mget(f"runs:{index}" for index in range(number)) == [b"1"] * number
    jobs = Job.fetch_many([f"job-{index}" for index in range(number)], queue.connection)
    assert [job.return_value() for job in jobs] == list(range(number))


if __name__ == "__main__":
    {"run": run, "finish": finish}[phase]()
