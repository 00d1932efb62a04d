// Like cluster_clients.py, with `node-redis` or `bullmq` as a second argument. BullMQ has a queue and a worker per hash
// tag, and adds no more jobs after a line on stdin.
const { setTimeout: sleep } = require("timers/promises");

const { seeds, tags, run, isTuned } = JSON.parse(process.argv[2]);
const library = process.argv[3];
const report = (error) => console.error(`${library}: ${error}`);
const acknowledge = (stream, number, began) => console.log(`${stream} ${number} ${began} ${Date.now()}`);
let isStopped = false;

async function repeat(stream, pause, write) {
  for (let number = 0; !isStopped; number++) {
    const began = Date.now();
    await write(number).then(() => acknowledge(stream, number, began), report);
    await sleep(pause);
  }
}

async function nodeRedis() {
  const tuned = {
    topologyRefreshOnReconnectionAttemptStrategy: 100,
    minimizeConnections: true,
    defaults: { pingInterval: 1000, socket: { socketTimeout: 3000, reconnectStrategy: 100 } },
  };
  const rootNodes = seeds.map((socket) => ({ socket }));
  const db = await require("redis").createCluster({ rootNodes, ...(isTuned && tuned) }).on("error", report).connect();
  for (const tag of tags) {
    const key = `{${tag}}:node-redis:${run}`;
    repeat(key, 50, (number) => db.append(key, `${number} `));
  }
}

function bullmq() {
  const { Queue, Worker } = require("bullmq");
  const tuned = { slotsRefreshInterval: 1000, redisOptions: { socketTimeout: 8000 } };
  const connection = new (require("ioredis").Cluster)(seeds, isTuned ? tuned : {}).on("error", report);
  // A job whose worker never got the reply returns when its lock expires, which by default takes up to a minute.
  const stalls = { lockDuration: 4000, stalledInterval: 1000, maxStalledCount: 1000 };
  for (const tag of tags) {
    const name = `{${tag}}-${run}`;
    const queue = new Queue(name, { connection }).on("error", report);
    repeat(`added:${name}`, 200, (number) => queue.add("job", number));
    const work = async (job) => acknowledge(`done:${name}`, job.data, job.timestamp);
    new Worker(name, work, { connection, ...stalls }).on("error", report);
  }
  process.stdin.once("data", () => (isStopped = true));
}

({ "node-redis": nodeRedis, bullmq })[library]();
