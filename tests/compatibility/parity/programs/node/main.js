// The application of Node's etcd3 in the parity suite. ../../journal.rs describes its output.
//
//   node main.js NAME ENDPOINT[,ENDPOINT...]

import { Etcd3 } from "etcd3";

const LEASE_SECONDS = 30;
// The library's longest pause before it opens a watch again is 30 s.
const RETRY_MS = 35_000;

const [name, endpoints] = process.argv.slice(2);
const { APP_USER: username, APP_PASSWORD: password } = process.env;
const auth = username && password ? { username, password } : undefined;
const client = new Etcd3({ hosts: endpoints.split(","), auth });
let calls = 0;

/**
 * @param {string} text
 * @returns {void}
 */
function say(text) {
  console.log(`${Date.now()} ${text.replaceAll("\n", " ")}`);
}

/**
 * @param {() => Promise<unknown>} request
 * @returns {Promise<void>}
 */
async function call(request) {
  const number = calls++;
  say(`call ${number}`);
  try {
    await request();
    say(`ok ${number}`);
  } catch (error) {
    say(`failed ${number} ${error}`);
  }
}

/** @returns {Promise<void>} */
async function burst() {
  const value = Buffer.alloc(1_000_000, "x");
  const put = () => client.put(`${name}/large`).value(value).exec();
  await Promise.all(Array.from({ length: 150 }, () => call(put)));
  say("burst");
}

// Node would end the process for a promise that the library has left without a handler.
process.on("unhandledRejection", (error) => say(`note ${error}`));

const lease = client.lease(LEASE_SECONDS);
lease.on("lost", (error) => say(`lost session ${error}`));
await lease.put(`${name}/session`).value("").exec();
say(`holds session ${name}/session`);

await client.lock(`${name}/lock`).ttl(LEASE_SECONDS).acquire();
say(`holds lock ${name}/lock`);

const watcher = await client.watch().key("marker").create();
watcher.on("error", (error) => say(`lost watch ${error}`));
/** @type {ReturnType<typeof setTimeout> | undefined} */
let retry;
watcher.on("disconnected", () => {
  clearTimeout(retry);
  retry = setTimeout(() => say("lost watch the library has sent no new request"), RETRY_MS);
});
watcher.on("connecting", () => clearTimeout(retry));
watcher.on("put", ({ value }) => {
  say(`event ${value}`);
  if (value.toString() === name) {
    void burst();
  }
});
say("holds watch");

const key = `${name}/key`;
const requests = [() => client.put(key).value("value").exec(), () => client.get(key).exec()];
setInterval(() => call(requests[calls % requests.length]), 100);
