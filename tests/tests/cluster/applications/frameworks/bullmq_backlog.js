// Makes BullMQ send calls whose size follows the backlog. The producer uses the first URL of the arguments, and the
// worker the last.

const assert = require("node:assert/strict");
const { once } = require("node:events");
const { FlowProducer, Queue, Worker } = require("bullmq");
const Redis = require("ioredis");

const COMPLETED = 30000;
const KEPT = 1000;
const CHILDREN = 10000;
const [producer, consumer] = [process.argv[2], process.argv.at(-1)].map((url) => ({ connection: { url } }));

function fail(error) {
  console.error(error);
  process.exit(1);
}

// Fills the queue with older copies of its only completed job, which is much faster than running as many.
async function copyCompleted(redis, queue, job) {
  const fields = await redis.hgetall(queue.toKey(job.id));
  for (let start = 0; start < COMPLETED; start += 1000) {
    const ids = Array.from({ length: 1000 }, (_, index) => start + index + 2);
    const pipeline = redis.pipeline(ids.map((id) => ["hset", queue.toKey(id), fields]));
    pipeline.zadd(queue.toKey("completed"), ids.flatMap((id) => [fields.finishedOn - id, id]));
    pipeline.incrby(queue.toKey("id"), ids.length);
    for (const [error] of await pipeline.exec()) assert.ifError(error);
  }
}

// The script that completes the first job with `removeOnComplete` also removes the whole backlog.
async function trimCompleted() {
  const redis = new Redis(producer.connection.url).on("error", fail);
  const queue = new Queue("trimmed", producer).on("error", fail);
  const worker = new Worker(queue.name, async () => "sent", consumer);
  worker.on("error", fail).on("failed", (_job, error) => fail(error));
  async function complete(options) {
    const [job] = await Promise.all([queue.add("mail", { to: "ann@example.com" }, options), once(worker, "completed")]);
    return job;
  }
  await copyCompleted(redis, queue, await complete({}));
  assert.equal(await queue.getCompletedCount(), COMPLETED + 1);
  for (let count = 0; count < 5; count++) await complete({ removeOnComplete: KEPT });
  const counts = await queue.getJobCounts("completed", "failed", "active");
  assert.deepEqual(counts, { completed: KEPT, failed: 0, active: 0 });
  assert.equal((await redis.keys(queue.toKey("[0-9]*"))).length, KEPT);
  await worker.close();
}

// A flow is one transaction, with a script for each job.
async function addWideFlow() {
  const queue = new Queue("parts", producer).on("error", fail);
  const children = Array.from({ length: CHILDREN }, (_, data) => ({ name: "part", queueName: queue.name, data }));
  const { job } = await new FlowProducer(producer).add({ name: "total", queueName: "totals", children });
  assert.equal(await queue.getWaitingCount(), CHILDREN);
  assert.equal(await job.getState(), "waiting-children");
  assert.equal((await job.getDependenciesCount()).unprocessed, CHILDREN);
}

async function main() {
  await trimCompleted();
  await addWideFlow();
  process.exit();
}

main();
