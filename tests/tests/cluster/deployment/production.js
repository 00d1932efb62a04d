// Adds BullMQ jobs until the file `stop` exists, prints a line for each that has run, and waits for all. The file
// connection.js has the settings that `skink init` prints.

const fs = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");
const { Queue, Worker } = require("bullmq");

const connection = new Function("fs", `${fs.readFileSync("connection.js")}; return connection;`)(fs);
const [added, done] = [new Set(), new Set()];

function report(error) {
  console.error(error.message);
}

async function run(job) {
  done.add(job.id);
  console.log(job.id);
}

async function main() {
  const queue = new Queue("mail", { connection }).on("error", report);
  const stalls = { lockDuration: 2000, stalledInterval: 500, maxStalledCount: 100, runRetryDelay: 100 };
  const worker = new Worker("mail", run, { connection, ...stalls }).on("error", report);
  for (; !fs.existsSync("stop"); await sleep(5)) {
    const jobId = `mail-${added.size}`;
    // A request that fails is repeated, with the same id.
    const job = await queue.add("mail", {}, { jobId }).catch(report);
    if (job) added.add(jobId);
  }
  while (!added.isSubsetOf(done)) await sleep(50);
  await worker.close();
  process.exit();
}

main();
