const { createSentinel } = require("redis");

// sentinels: [{ host: "10.0.0.1", port: 27379 }, ...]
// tls: { ca: fs.readFileSync("ca.pem") }
exports.connect = (sentinels, { username, password, tls } = {}) => {
  const socket = { tls: Boolean(tls), ...tls };
  return createSentinel({
    name: "skink",
    sentinelRootNodes: sentinels,
    nodeClientOptions: { username, password, socket },
    sentinelClientOptions: { username, password, socket: { ...socket, socketTimeout: 5000 }, pingInterval: 1000 },
    maxCommandRediscovers: 0, // Never resend.
  })
    .on("error", (error) => console.error(`skink: ${error}`))
    .connect();
};
