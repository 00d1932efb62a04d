// Runs Bull and Socket.IO, with its default and its sharded adapter, on the shards whose servers are the arguments.
// For each line of input, it runs jobs and broadcasts once more, and then prints a line.

const assert = require("node:assert/strict");
const { once } = require("node:events");
const { createServer } = require("node:http");
const { createInterface } = require("node:readline");
const { setTimeout: sleep } = require("node:timers/promises");
const { createAdapter, createShardedAdapter } = require("@socket.io/redis-adapter");
const Bull = require("bull");
const { Cluster } = require("ioredis");
const { Server } = require("socket.io");
const connect = require("socket.io-client");

const seeds = process.argv.slice(2).map((address) => `redis://${address}`);
const cluster = (options) => new Cluster(seeds, options).on("error", () => {});
// The adapters do not catch a failed PUBLISH.
process.on("unhandledRejection", () => {});

async function startServer(adapter) {
  const http = createServer().listen(0, "127.0.0.1");
  const server = new Server(http, { adapter });
  await once(http, "listening");
  const received = new Set();
  const client = connect(`http://127.0.0.1:${http.address().port}`).on("news", (news) => received.add(news));
  await once(client, "connect");
  return { server, received };
}

// A broadcast is lost while a subscriber reconnects, so this repeats it.
async function broadcast(nodes, round) {
  for (const [index, { server }] of nodes.entries()) {
    const news = `${round} from ${index}`;
    while (!nodes.every(({ received }) => received.has(news))) {
      server.emit("news", news);
      await sleep(50);
    }
  }
}

async function countSockets({ server }, expected) {
  while ((await server.fetchSockets().catch(() => [])).length !== expected) await sleep(50);
}

// Bull reports a finished job with PUBLISH in a script. The two queues are on different shards.
async function runJobs(queues) {
  for (const queue of queues) {
    const job = await queue.add({ number: 21 });
    assert.equal(await job.finished(), 42);
  }
}

async function main() {
  const lines = createInterface({ input: process.stdin })[Symbol.asyncIterator]();
  const group = (adapter) => Promise.all([0, 1, 2].map(() => startServer(adapter())));
  const plain = await group(() => createAdapter(cluster(), cluster()));
  const sharded = await group(() => createShardedAdapter(cluster(), cluster({ shardedSubscribers: true })));
  const options = { createClient: () => cluster({ enableReadyCheck: false }) };
  const queues = ["{a}", "{b}"].map((prefix) => new Bull("jobs", { ...options, prefix }).on("error", () => {}));
  queues.forEach((queue) => queue.process(async (job) => 2 * job.data.number));
  for (let round = 1; !(await lines.next()).done; round++) {
    await Promise.all([broadcast(plain, round), broadcast(sharded, round), runJobs(queues)]);
    await Promise.all([countSockets(plain[0], 3), countSockets(sharded[0], 3)]);
    console.log(`round ${round}`);
  }
}

main().catch((error) => {
  console.error(error);
  process.exit(1);
});
