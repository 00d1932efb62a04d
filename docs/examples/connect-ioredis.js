const Redis = require("ioredis");

// sentinels: [{ host: "10.0.0.1", port: 27379 }, ...]
// tls: { ca: fs.readFileSync("ca.pem") }
exports.connect = (sentinels, { username, password, tls } = {}) =>
  new Redis({
    name: "skink",
    sentinels,
    username, password, tls, enableTLSForSentinelMode: Boolean(tls),
    sentinelUsername: username, sentinelPassword: password, sentinelTLS: tls,
    connectTimeout: 1000, sentinelCommandTimeout: 1000, socketTimeout: 11000,
    autoResendUnfulfilledCommands: false, maxRetriesPerRequest: 0, // Never resend.
  }).on("error", (error) => console.error(`skink: ${error}`));
