// A shop with amqplib; see ledger.py.
const amqp = require("amqplib");
const fs = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");

const [role, queue, ...words] = process.argv.slice(2);
const mistakes = new Set(words);
const urls = process.env.AMQP_URLS.split(" ");
let order = 0;

function ship(order) {
  const shipped = fs.readFileSync(`${queue}.shipped`, { encoding: "utf8", flag: "a+" }).split("\n");
  if (mistakes.has("repeats") || !shipped.includes(order)) {
    fs.appendFileSync(`${queue}.shipped`, `${order}\n`);
  }
}

async function work(url) {
  const query = mistakes.has("no-heartbeat") ? "" : "?heartbeat=2";
  const connection = await amqp.connect(url + query, { timeout: 2000 });
  connection.on("error", console.error);
  const closed = new Promise((resolve) => connection.on("close", resolve));
  const confirms = !mistakes.has("no-confirms");
  const channel = await (confirms ? connection.createConfirmChannel() : connection.createChannel());
  await channel.assertQueue(queue, { durable: !mistakes.has("transient-queue") });
  while (role === "send") {
    channel.sendToQueue(queue, Buffer.from(`${order}`));
    if (confirms) await channel.waitForConfirms();
    fs.appendFileSync(`${queue}.sent`, `${order++}\n`);
    await sleep(200);
  }
  const noAck = mistakes.has("auto-ack");
  const receive = (message) => {
    if (message === null) return connection.close();
    ship(message.content.toString());
    if (!noAck) channel.ack(message);
  };
  await channel.consume(queue, receive, { noAck });
  await closed;
}

async function main() {
  for (let attempt = 0; !fs.existsSync(`${queue}.shipped`) || !mistakes.has("no-reconnect"); attempt++) {
    await work(urls[attempt % urls.length]).catch(console.error);
    await sleep(200);
  }
}

main();
