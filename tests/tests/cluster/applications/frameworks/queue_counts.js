// Leaves BullMQ jobs in each state at REDIS_URL, and prints BullMQ's own counts as rows of SHOW QUEUES.

const { Queue, Worker } = require("bullmq");

async function fill(prefix, name, shown) {
  const settings = { prefix, connection: { url: process.env.REDIS_URL } };
  const [queue, worker] = [new Queue(name, settings), new Worker(name, null, settings)];
  // The ids sort before and after the queue's own keys.
  await queue.addBulk(["a", "z"].flatMap((id) => [1, 2, 3].map((n) => ({ name, opts: { jobId: id + n } }))));
  await (await worker.getNextJob("first")).moveToFailed(new Error("failed"), "first", false);
  await worker.getNextJob("second");
  await worker.getNextJob("third");
  await queue.pause();
  await queue.addBulk([{ priority: 1 }, { priority: 2 }, { delay: 3600e3 }].map((opts) => ({ name, opts })));
  const { waiting, prioritized, delayed, active, failed } = await queue.getJobCounts();
  console.log([0, "BullMQ", shown, waiting + prioritized, delayed, active, failed, "aged"].join(","));
}

Promise.all([fill("bull", "mail", "mail"), fill("{shop}:jobs", "pdf", "{shop}:jobs:pdf")]).then(() => process.exit());
