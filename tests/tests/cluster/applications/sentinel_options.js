// Connects with each Sentinel option of ioredis and node-redis. `sentinel_options.rs` describes the argument.
const assert = require("node:assert/strict");
const { once } = require("node:events");
const fs = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");
const Redis = require("ioredis");
const { createSentinel } = require("redis");

const { sentinels, master, followers, certificates, ...site } = JSON.parse(process.argv[2]);
const password = site.password ?? undefined;
const read = (path) => fs.readFileSync(path);
const tls = certificates && { ca: read(certificates.ca), cert: read(certificates.own), key: read(certificates.own) };
const socket = { tls: Boolean(tls), ...tls };
const endpoint = (address) => ({ host: address.split(":")[0], port: Number(address.split(":")[1]) });
const replicas = followers.length ? followers : [master];
const reached = (info) => info.match(/laddr=(\S+)/)[1];
const ioredis = (options) =>
  new Redis({ name: "skink", sentinels, password, tls, enableTLSForSentinelMode: Boolean(tls), ...options });
const nodeRedis = (options) => {
  const nodeClientOptions = { password, socket };
  const client = createSentinel({ name: "skink", sentinelRootNodes: sentinels, nodeClientOptions, ...options });
  return client.on("error", (error) => console.error(error)).connect();
};

// Each has the options, and the servers that the client may reach with them.
const ioredisCases = [
  [{}, [master]],
  [{ protocol: 2, db: 0, connectionName: "web", updateSentinels: false }, [master]],
  [{ sentinelUsername: "default", sentinelPassword: password ?? "any", sentinelTLS: tls }, [master]],
  [{ sentinelPassword: "that of the former sentinels" }, [master]],
  [{ sentinelPassword: "that of the former sentinels", protocol: 2 }, [master]],
  [{ role: "slave-master" }, replicas],
  ...followers.flatMap((follower) => {
    const [ip, port] = follower.split(":");
    return [
      [{ role: "slave" }, followers],
      [{ role: "slave", protocol: 2, preferredSlaves: [{ ip, port, prio: 1 }] }, [follower]],
      [{ role: "slave", preferredSlaves: (all) => all.find((it) => it.name === follower) }, [follower]],
      [{ role: "slave", natMap: Object.fromEntries(followers.map((it) => [it, endpoint(follower)])) }, [follower]],
    ];
  }),
];
const nodeRedisCases = [
  { RESP: 2, replicaPoolSize: 2, masterPoolSize: 2 },
  { RESP: 3, replicaPoolSize: 1, scanInterval: 50 },
  { RESP: 2, sentinelClientOptions: { password: "that of the former sentinels" } },
  { RESP: 3, sentinelClientOptions: { username: "default", password: password ?? "any", socket } },
];

async function main() {
  const writer = ioredis({ failoverDetector: true });
  await once(writer, "failoverSubscribed");
  const assertReadsLatest = async (client) => {
    const written = await writer.incr("node");
    assert.equal(Number(await client.get("node")), written);
  };
  for (const [options, servers] of ioredisCases) {
    const client = ioredis(options);
    await assertReadsLatest(client);
    assert.ok(servers.includes(reached(await client.client("INFO"))), JSON.stringify(options));
    client.disconnect();
  }
  for (const options of nodeRedisCases) {
    const client = await nodeRedis(options);
    await sleep(2 * (options.scanInterval ?? 0));
    for (let turn = 0; turn < 4; turn++) await assertReadsLatest(client);
    const used = [...client.getReplicaNodes().keys()].map(({ host, port }) => `${host}:${port}`);
    assert.deepEqual(used.sort(), options.replicaPoolSize ? replicas : []);
    await client.close();
  }
  process.exit(0);
}
main();
