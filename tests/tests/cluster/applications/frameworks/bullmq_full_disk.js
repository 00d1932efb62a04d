// Adds BullMQ jobs until the disks are full, and only then starts a worker, which must complete all of them without an
// error. The producer uses the first URL of the arguments, and the worker the last.

const assert = require("node:assert/strict");
const { randomBytes } = require("node:crypto");
const { setTimeout: sleep } = require("node:timers/promises");
const { Queue, Worker } = require("bullmq");

const [producer, consumer] = [process.argv[2], process.argv.at(-1)].map((url) => ({ connection: { url } }));

function fail(error) {
  console.error(error);
  process.exit(1);
}

// Returns whether the job was accepted.
async function add(queue) {
  try {
    await queue.add("mail", randomBytes(15000).toString("base64"), { removeOnComplete: true });
    return true;
  } catch (error) {
    assert.match(error.message, /^DISKFULL /);
    await sleep(50);
    return false;
  }
}

async function main() {
  const queue = new Queue("backlog", producer).on("error", fail);
  let [added, completed] = [0, 0];
  // The servers reclaim what they can after the first refusal.
  for (let refusals = 0; refusals < 20; ) {
    [added, refusals] = (await add(queue)) ? [added + 1, 0] : [added, refusals + 1];
  }
  assert.ok(added > 1000, `only ${added} jobs fit`);

  const worker = new Worker(queue.name, async () => "sent", { ...consumer, concurrency: 8 });
  worker.on("error", fail).on("failed", (_job, error) => fail(error)).on("completed", () => completed++);
  while (completed < added) await sleep(100);
  while (!(await add(queue)));
  while (completed <= added) await sleep(100);
  assert.equal(await queue.getJobCountByTypes("waiting", "active", "failed"), 0);
  process.exit();
}

main().catch(fail);
