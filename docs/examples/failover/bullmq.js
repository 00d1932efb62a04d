// Pass the result to Queue and Worker. sentinels: [{ host: "10.0.0.1", port: 27379 }, ...]
module.exports = (sentinels) => ({
  connection: {
    name: "skink",
    sentinels,
    failoverDetector: true, // Leave a silent leader as soon as a sentinel names another.
    disconnectTimeout: 100, // Do not wait two seconds for it to close the connection.
    connectTimeout: 1000,
    sentinelCommandTimeout: 1000,
    retryStrategy: () => 100, // The default waits at least a second.
  },
  defaultJobOptions: { attempts: 5 }, // An error while completing a job counts as a failed attempt.
  maxStalledCount: 5, // A job stalls if the reply that delivers it is lost.
});
