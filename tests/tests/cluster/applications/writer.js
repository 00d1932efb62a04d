// Like writer.py, with the library as an additional first argument.
const fs = require("fs");
const { setTimeout: sleep } = require("timers/promises");

const [library, settings, key, site] = process.argv.slice(2);
const { sentinels, username, password, ca } = JSON.parse(site);
const report = (error) => console.error(`${key}: ${error}`);
const defaults = {
  "ioredis": () => new (require("ioredis"))({ name: "skink", sentinels }).on("error", report),
  "node-redis": () =>
    require("redis").createSentinel({ name: "skink", sentinelRootNodes: sentinels }).on("error", report).connect(),
};

async function main() {
  const security = { username, password, tls: ca && { ca: fs.readFileSync(ca) } };
  const guide = () => require(`../../../../docs/examples/connect-${library}.js`).connect(sentinels, security);
  const connect = async () => (settings === "guide" ? guide() : defaults[library]());
  let db;
  while (!(db = await connect().catch(report))) await sleep(20);
  for (let number = 0; ; number++) {
    await db.append(key, `${number} `).then(() => console.log(`${number}`), report);
    await sleep(20);
  }
}
main();
