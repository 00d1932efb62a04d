// Runs a Socket.IO server with one client for each URL of the arguments, joined by the Redis adapter.

const assert = require("node:assert/strict");
const { once } = require("node:events");
const { createServer } = require("node:http");
const { createAdapter } = require("@socket.io/redis-adapter");
const Redis = require("ioredis");
const { Server } = require("socket.io");
const connect = require("socket.io-client");

async function start(url, index) {
  const [publisher, subscriber] = [new Redis(url), new Redis(url)];
  const http = createServer().listen(0, "127.0.0.1");
  const server = new Server(http, { adapter: createAdapter(publisher, subscriber) });
  server.on("connection", (socket) => socket.join(`room ${index}`));
  // The reply follows those to the adapter's subscriptions.
  await Promise.all([once(http, "listening"), subscriber.ping()]);
  const received = [];
  const client = connect(`http://127.0.0.1:${http.address().port}`);
  client.on("news", (news) => received.push(news)).on("question", (answer) => answer(index));
  await once(client, "connect");
  return { server, client, received };
}

async function main() {
  const urls = process.argv.slice(2);
  const nodes = await Promise.all(urls.map(start));
  const { server } = nodes[0];
  const news = [...Array(100).keys(), Buffer.from([0, 255])];
  news.forEach((item) => server.emit("news", item));
  server.to("room 2").emit("news", "private");
  server.emit("end");
  await Promise.all(nodes.map(({ client }) => once(client, "end")));
  assert.deepEqual(nodes.map(({ received }) => received), [news, news, [...news, "private"]]);

  // These wait for as many servers as PUBSUB NUMSUB counts.
  assert.equal((await server.fetchSockets()).length, 3);
  assert.deepEqual((await server.timeout(30000).emitWithAck("question")).sort(), [0, 1, 2]);
  process.exit();
}

main();
