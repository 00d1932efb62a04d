// `begin URL` leaves a BullMQ queue half processed. `finish URL` processes the rest of it, and checks every job.

const assert = require("node:assert/strict");
const { setTimeout: sleep } = require("node:timers/promises");
const { Queue, Worker } = require("bullmq");

const [phase, url] = process.argv.slice(2);
const settings = { connection: { url } };
const queue = new Queue("jobs", settings);
const counts = () => queue.getJobCounts("completed", "active", "wait", "prioritized", "delayed");
const HALF_PROCESSED = { completed: 100, active: 5, wait: 75, prioritized: 10, delayed: 10 };

async function begin() {
  const add = (length, opts) => queue.addBulk(Array.from({ length }, () => ({ name: "job", data: "héllo", opts })));
  await add(180);
  await add(10, { priority: 1 });
  const worker = new Worker("jobs", null, settings);
  const abandoned = [];
  for (let taken = 0; taken < 105; taken++) {
    const job = await worker.getNextJob("token");
    if (taken < 100) await job.moveToCompleted(`begin ${job.data}`, "token", false);
    else abandoned.push(job);
  }
  // The active jobs run again only if their locks still expire after the move.
  for (const job of abandoned) await job.extendLock("token", 5000);
  await add(10, { delay: 5000 });
  assert.deepEqual(await counts(), HALF_PROCESSED);
}

async function finish() {
  assert.deepEqual(await counts(), HALF_PROCESSED);
  assert.equal((await queue.add("job", "héllo")).id, "201");
  new Worker("jobs", async (job) => `finish ${job.data}`, { ...settings, concurrency: 10, stalledInterval: 500 });
  while ((await counts()).completed < 201) await sleep(100);
  assert.deepEqual(await counts(), { completed: 201, active: 0, wait: 0, prioritized: 0, delayed: 0 });
  for (let id = 1; id <= 201; id++) {
    const job = await queue.getJob(String(id));
    assert.equal(job.returnvalue, id <= 100 ? "begin héllo" : "finish héllo");
    assert.ok(job.processedOn >= job.timestamp + (job.opts.delay ?? 0));
  }
}

({ begin, finish })[phase]().then(() => process.exit());
