"""Runs 20 jobs of streaQ, whose queue is a function library, and 20 more after a line of input."""

import sys

import anyio
from streaq import Worker

worker = Worker(redis_url=f"redis://{sys.argv[1]}")


@worker.task
async def double(number: int) -> int:
    return 2 * number


async def run(numbers):
    tasks = [await double.enqueue(number) for number in numbers]
    for number, task in zip(numbers, tasks):
        assert (await task.result(timeout=120)).result == 2 * number
    print(numbers.stop, "results", flush=True)


async def main():
    async with anyio.create_task_group() as group:
        await group.start(worker.run_async)
        await run(range(20))
        await anyio.to_thread.run_sync(sys.stdin.readline)
        await run(range(20, 40))
        group.cancel_scope.cancel()


anyio.run(main)
