// Reads a key through the client-side cache of node-redis. For each line of input, prints the next number that it has.

const { createInterface } = require("node:readline");
const { setTimeout: sleep } = require("node:timers/promises");
const { BasicClientSideCache, createClient } = require("redis");

async function main() {
  const lines = createInterface({ input: process.stdin })[Symbol.asyncIterator]();
  const cache = new BasicClientSideCache();
  const client = createClient({ url: `redis://${process.argv[2]}`, RESP: 3, clientSideCache: cache });
  await client.on("error", () => {}).connect();
  const read = () => client.get("cached").catch(() => null);
  for (let expected = 1; !(await lines.next()).done; expected++) {
    while ((await read()) !== String(expected)) await sleep(10);
    // An invalidation of everything may come at any time, so a hit can take several attempts.
    let hits, value;
    do {
      hits = cache.stats().hitCount;
      value = await read();
    } while (cache.stats().hitCount === hits);
    console.log(`${value} from the cache`);
  }
  client.destroy();
}

main();
