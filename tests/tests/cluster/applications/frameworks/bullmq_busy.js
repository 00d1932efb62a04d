// Adds and runs BullMQ jobs at the URL in the argument until a line comes on stdin, and checks that none is lost.

const assert = require("node:assert/strict");
const { setTimeout: sleep } = require("node:timers/promises");
const { Queue, Worker } = require("bullmq");

const settings = { prefix: "shop", connection: { url: process.argv[2] } };

function fail(error) {
  console.error(error);
  process.exit(1);
}

// A request that is in flight when the leader dies has no certain outcome. No other error may come from the server.
function check(error) {
  if (!/UNCERTAIN|Missing lock|renew lock|not in the active state/.test(error.message)) fail(error);
  console.error(error.message);
}

// BullMQ counts a completion with such an outcome as a failed attempt.
async function add(queue, number) {
  await queue.add("mail", "x".repeat(1000), { jobId: `mail-${number}`, attempts: 10 }).catch((error) => {
    check(error);
    return add(queue, number);
  });
}

async function main() {
  const queue = new Queue("mail", settings).on("error", fail);
  const waiting = await queue.add("later", "x".repeat(1000), { delay: 3600e3 });
  const stalls = { lockDuration: 2000, stalledInterval: 500, maxStalledCount: 100, runRetryDelay: 100 };
  const worker = new Worker(queue.name, async () => "sent", { ...settings, ...stalls }).on("error", check);
  let [added, isOver] = [0, false];
  process.stdin.once("data", () => {
    isOver = true;
  });
  console.log("busy");
  for (; !isOver; added++) await add(queue, added);
  for (let turn = 1; (await queue.getCompletedCount()) < added; turn++) {
    await sleep(50);
    if (turn % 100 === 0) console.error({ added, isRunning: worker.isRunning(), ...(await queue.getJobCounts()) });
  }
  const completed = await queue.getCompleted();
  assert.equal(completed.filter((job) => job?.returnvalue === "sent").length, added);
  assert.equal((await queue.getJob(waiting.id)).data, waiting.data);
  process.exit();
}

main().catch(fail);
