// npm install bullmq ioredis
const { Queue, Worker } = require("bullmq");

const connection = { host: process.argv[2] ?? "127.0.0.1", port: 7379 };

async function main() {
  const queue = new Queue("emails", { connection });
  // When add() returns, the job is on disk at a majority of the replicas.
  await queue.add("welcome", { to: "ann@example.com" }, { attempts: 3 });
  await queue.close();

  const worker = new Worker("emails", async (job) => `sent to ${job.data.to}`, { connection });
  worker.on("completed", (job, result) => {
    console.log(`${job.name}: ${result}`);
    worker.close();
  });
}

main();
