// Adds jobs to an empty BullMQ queue and processes them, until none is left. Benchmarks and tests both run it.
//
//   --address HOST:PORT         the server, or
//   --sentinels HOST:PORT,...   the sentinels, and --name for the master's name
//   --alias HOST:PORT=HOST:PORT connect to the second address when the sentinels name the first
//   --jobs N, --seconds S       stop adding at whichever comes first
//   --concurrency N             the adds in flight, and also the worker's concurrency
//   --rate N                    add at most N jobs a second
//   --lock MILLISECONDS         how long a job stays locked without renewal
//   --step N                    wait for a line on stdin before each N jobs
//   --warm-up N                 complete N jobs before `ready`, which are neither reported nor counted
//
// If BULLMQ_POSTGRES_URL is set, the queue is in that PostgreSQL database instead.
//
// Each line of output is `MILLISECONDS EVENT DETAIL`, with Unix time. The events are `ready`, `added ID` and
// `completed ID` when the server acknowledges them, `error MESSAGE`, and finally `done NAME=COUNT ...`.

const { createInterface } = require("node:readline");
const { setTimeout: sleep } = require("node:timers/promises");
const { parseArgs } = require("node:util");
const { Queue, Worker, createPostgresBackend, setDefaultBackendFactory } = require("bullmq");
const failover = require("../../docs/examples/failover/bullmq.js");

const defaults = {
  address: "127.0.0.1:7379", sentinels: "", name: "skink", alias: "",
  jobs: 10000, seconds: Infinity, concurrency: 32, rate: Infinity, lock: 5000, step: 0, "warm-up": 0,
};
const options = Object.fromEntries(Object.keys(defaults).map((name) => [name, { type: "string" }]));
const flags = { ...defaults, ...parseArgs({ options }).values };

const report = (event, detail = "") => process.stdout.write(`${Date.now()} ${event} ${detail}\n`);
const reportError = (error) => report("error", String(error.message).split("\n")[0]);
const node = (address) => ({ host: address.split(":")[0], port: Number(address.split(":")[1]) });

async function retry(call) {
  for (;;) {
    try {
      return await call();
    } catch (error) {
      reportError(error);
      await sleep(50);
    }
  }
}

async function main() {
  const settings = failover(flags.sentinels.split(",").map(node));
  settings.connection = flags.sentinels ? { ...settings.connection, name: flags.name } : node(flags.address);
  const [named, actual] = flags.alias.split("=");
  if (actual) settings.connection.natMap = { [named]: node(actual) };
  const concurrency = Number(flags.concurrency);
  const connectionString = process.env.BULLMQ_POSTGRES_URL;
  if (connectionString) {
    setDefaultBackendFactory(createPostgresBackend);
    settings.connection = { connectionString, migrate: true, max: concurrency };
  }
  const runs = [];
  let completions = 0;
  const queue = new Queue("load", settings).on("error", reportError);
  // Short locks return abandoned jobs to the queue in seconds instead of a minute.
  const workerSettings = { ...settings, concurrency, lockDuration: Number(flags.lock), stalledInterval: 2000 };
  const worker = new Worker("load", async (job) => job.name === "job" && ++runs[job.data.number], workerSettings);
  worker.on("error", reportError).on("completed", () => completions++);
  await Promise.all([queue.waitUntilReady(), worker.waitUntilReady()]);
  const warmUp = Number(flags["warm-up"]);
  await Promise.all(Array.from({ length: warmUp }, () => queue.add("warm-up", {}, { removeOnComplete: true })));
  while (completions < warmUp) await sleep(10);
  worker.on("completed", (job) => report("completed", job.data.number));
  report("ready");

  const input = flags.step > 0 && createInterface({ input: process.stdin })[Symbol.asyncIterator]();
  let permission = input && input.next();
  await permission;
  const began = Date.now();
  let due = 0;
  const produce = async () => {
    while (runs.length < flags.jobs && Date.now() - began < flags.seconds * 1000) {
      const number = runs.push(0) - 1;
      if (input && number > 0 && number % flags.step === 0) permission = input.next();
      await permission;
      due = Math.max(due + 1000 / flags.rate, Date.now()); // No burst follows a pause.
      const ahead = due - Date.now();
      if (ahead > 0) await sleep(ahead);
      // The ID makes it safe to repeat an add whose outcome is unknown.
      await retry(() => queue.add("job", { number }, { jobId: `job-${number}` }));
      report("added", number);
    }
  };
  await Promise.all(Array.from({ length: concurrency }, produce));
  // Counting scans rows in PostgreSQL, so it waits until the worker is idle.
  for (let seen; seen !== completions; await sleep(100)) seen = completions;
  while (await retry(() => queue.getJobCountByTypes("waiting", "active", "delayed"))) await sleep(100);

  // `completed` and `failed` are the server's counts. A `lost` job was acknowledged, but never ran.
  const { completed, failed } = await retry(() => queue.getJobCounts("completed", "failed"));
  const [lost, repeated] = [(count) => count === 0, (count) => count > 1].map((test) => runs.filter(test).length);
  report("done", `added=${runs.length} completed=${completed} failed=${failed} lost=${lost} repeated=${repeated}`);
  process.stdout.write("", () => process.exit());
}

main();
