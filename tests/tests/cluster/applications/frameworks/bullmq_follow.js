// `run URL` produces and processes jobs, and renews sessions, until a line arrives on stdin. It then stops cleanly,
// and prints the number of jobs. `finish URL JOBS` processes the rest, and checks every job.

const assert = require("node:assert/strict");
const { setTimeout: sleep } = require("node:timers/promises");
const { Queue, Worker } = require("bullmq");
const Redis = require("ioredis");

const [phase, url, total] = process.argv.slice(2);
const settings = { connection: { url } };
const [queue, db] = [new Queue("jobs", settings), new Redis(url)];
const counts = () => queue.getJobCounts("completed", "active", "wait", "failed");
const work = () => new Worker("jobs", async (job) => job.data * 2, { ...settings, concurrency: 10 });

async function run() {
  let jobs = 0;
  let isStopped = false;
  process.stdin.once("data", () => (isStopped = true));
  const add = (length) => queue.addBulk(Array.from({ length }, () => ({ name: "job", data: ++jobs })));
  const worker = work();
  // The set of completed jobs gets too large to be copied whole in each round.
  await add(600);
  while ((await counts()).completed < 600) await sleep(20);
  console.log("started");
  for (; !isStopped; await sleep(50)) {
    await add(1);
    await db.set(`session:${jobs}`, "short", "PX", 500);
    await db.set("session:renewed", jobs, "EX", 3600);
  }
  await db.set("session:renewed", "last", "EX", 3600);
  await worker.close();
  await add(20);
  console.log(jobs);
}

async function finish() {
  assert.equal(await db.get("session:renewed"), "last");
  assert.ok((await db.ttl("session:renewed")) > 0);
  work();
  while ((await counts()).completed < total) await sleep(50);
  assert.deepEqual(await counts(), { completed: Number(total), active: 0, wait: 0, failed: 0 });
  const jobs = await queue.getCompleted();
  jobs.forEach((job) => assert.equal(job.returnvalue, job.id * 2));
  assert.equal(jobs.length, Number(total));
}

({ run, finish })[phase]().then(() => process.exit());
