// Shares limits of rate-limiter-flexible through all the servers whose URLs are the arguments.

const assert = require("node:assert/strict");
const { setTimeout: sleep } = require("node:timers/promises");
const Redis = require("ioredis");
const { RateLimiterRedis, RateLimiterRes } = require("rate-limiter-flexible");

const limiter = (url) => new RateLimiterRedis({ storeClient: new Redis(url), points: 100, duration: 3600 });
const limiters = process.argv.slice(2).map(limiter);

async function main() {
  const attempts = Array.from({ length: 300 }, (_, index) => limiters[index % 3].consume("ann"));
  const allowed = [];
  for (const { value, reason } of await Promise.allSettled(attempts)) {
    if (value) allowed.push(value.remainingPoints);
    else assert.ok(reason instanceof RateLimiterRes && reason.msBeforeNext > 0, reason);
  }
  assert.deepEqual(allowed.sort((a, b) => a - b), [...Array(100).keys()]);
  await limiters[0].reward("ann", 250);
  assert.equal((await limiters[1].get("ann")).remainingPoints, 50);

  await limiters[1].consume("bob", 100, { customDuration: 1 });
  while (await limiters[2].get("bob")) await sleep(100);
  assert.equal((await limiters[0].consume("bob")).remainingPoints, 99);
  process.exit();
}

main();
