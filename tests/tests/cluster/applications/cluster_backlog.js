// Fills one BullMQ queue per hash tag, prints "half" when each is half processed and has an active job, and processes
// the rest after a line on stdin. Arguments: the host and port of a server, and the tags.
const { once } = require("events");
const { setTimeout: sleep } = require("timers/promises");
const { Queue, Worker } = require("bullmq");
const { Cluster } = require("ioredis");

const [host, port, ...tags] = process.argv.slice(2);
const JOBS = 60;
const report = (error) => console.error(`backlog: ${error}`);
const connection = new Cluster([{ host, port: Number(port) }]).on("error", report);
const resumed = once(process.stdin, "data");

async function work(tag, onHalf) {
  const queue = new Queue(`{${tag}}-backlog`, { connection }).on("error", report);
  await queue.addBulk(Array.from({ length: JOBS }, (_, data) => ({ name: "job", data })));
  const processed = new Set();
  const run = async (job) => {
    if (job.data === JOBS / 2) {
      onHalf();
      await resumed;
    }
    processed.add(job.data);
  };
  const stalls = { lockDuration: 4000, stalledInterval: 1000, maxStalledCount: 1000 };
  new Worker(queue.name, run, { connection, ...stalls }).on("error", report);
  await resumed;
  while (processed.size < JOBS || (await queue.getCompletedCount().catch(report)) !== JOBS) await sleep(50);
}

let halves = 0;
const onHalf = () => ++halves === tags.length && console.log("half");
Promise.all(tags.map((tag) => work(tag, onHalf))).then(() => process.exit(0));
