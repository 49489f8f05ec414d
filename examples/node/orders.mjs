// The store, a stream, a job and a service from Node.js 26 or newer, with nothing but fetch. In this directory:
//
//   zcluster up --gateway 8750 && zcluster deploy shop
//   export TOKEN=$(zcluster tokens add orders --write kv/stock/ --write streams/sales \
//                  --write jobs/shop:send --write services/Embedder)
//   node orders.mjs

import { randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";

const base = `${process.env.GATEWAY ?? "http://127.0.0.1:8750"}/v1`;
const authorization = `Bearer ${process.env.TOKEN}`;

// Every attempt has the same Idempotency-Key, so a write is applied once, whatever crashes. A service's call takes
// no key, so repeat it only if that does no harm, as here.
async function request(method, path, body, more = {}) {
  const headers = { authorization, ...more };
  if (!path.startsWith("/services/")) headers["idempotency-key"] = randomUUID();
  for (let attempt = 1; ; attempt++) {
    const response = await fetch(base + path, { method, headers, body }).catch(() => null);
    if (response?.ok) return response;
    const problem = response ? await response.text() : `${base} does not answer`;
    const mayPass = !response || [429, 503, 504].includes(response.status);
    if (!mayPass || attempt === 20) throw new Error(problem);
    await sleep(500);
  }
}

async function post(path, value) {
  return (await request("POST", path, JSON.stringify(value))).json();
}

// Yields the data of server-sent events.
async function* events(response) {
  let rest = "";
  for await (const text of response.body.pipeThrough(new TextDecoderStream())) {
    const blocks = (rest + text).split("\n\n");
    rest = blocks.pop();
    for (const block of blocks) {
      const data = block.split("\n").find((line) => line.startsWith("data: "))?.slice(6);
      if (block.startsWith("event: error")) throw new Error(data);
      if (block.startsWith("event: end")) return;
      if (data) yield JSON.parse(data);
    }
  }
  throw new Error("the events have broken off");
}

await request("PUT", "/kv/stock/tea", "5");
const sales = await request("GET", "/streams/sales?start=end", undefined, { accept: "text/event-stream" });

// The stock and the stream change together.
const { results } = await post("/transactions", {
  then: [
    { op: "increment", key: "stock/tea", by: -2 },
    { op: "append_records", stream: "sales", records: [{ key: "ada", value: "2 teas" }] },
  ],
});
console.log("teas left:", results[0].number);
for await (const sale of events(sales)) {
  console.log(`${sale.key} bought ${sale.value}`);
  break;
}

const { id } = await post("/jobs", { function: "shop:send", args: ["ada"] });
const job = await (await request("GET", `/jobs/${id}?wait=60`)).json();
console.log(`${job.state}: ${job.result}`);

// Concurrent calls share a batch.
const vectors = await Promise.all(["tea", "scone"].map((text) => post("/services/Embedder/embed", { args: [text] })));
console.log(JSON.stringify(vectors.map((vector) => vector.result)));
const words = await request("POST", "/services/Embedder/words", JSON.stringify({ args: ["thank you"] }));
for await (const word of events(words)) console.log(word);
