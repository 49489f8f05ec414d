// Makes every call with the types from openapi-typescript, and returns what it has seen.

import createClient from "openapi-fetch";
import type { paths } from "./gateway.js";

async function data<T>(request: Promise<{ data?: T; error?: { detail: string } }>): Promise<T> {
  const answer = await request;
  if (answer.error) throw new Error(answer.error.detail);
  return answer.data!;
}

export async function everyCall(baseUrl: string, token: string) {
  const api = createClient<paths, `application/${string}json`>({ baseUrl, headers: { authorization: `Bearer ${token}` } });
  const seen: Record<string, unknown> = {};
  const bytes = (text: string) => ({
    body: "",
    bodySerializer: () => new Blob([text]),
    headers: { "content-type": "application/octet-stream" },
  });
  seen.health = (await api.GET("/health")).response.status;

  const key = { params: { path: { key: "ts/a b" } } };
  const { revision } = await data(api.PUT("/v1/kv/{key}", { ...key, ...bytes("tea") }));
  seen.put_key = revision > 0;
  seen.get_key = await data(api.GET("/v1/kv/{key}", { ...key, parseAs: "text" }));
  seen.list_keys = (await data(api.GET("/v1/kv", { params: { query: { prefix: "ts/" } } }))).items[0].value;
  seen.delete_key = (await api.DELETE("/v1/kv/{key}", key)).response.status;
  const query = { prefix: "ts/", since: revision - 1, limit: 1 };
  seen.watch = (await data(api.GET("/v1/watch", { params: { query }, parseAs: "text" }))).split("data: ").length - 1;
  const applied = await data(api.POST("/v1/transactions", { body: { then: [{ op: "increment", key: "ts/n" }] } }));
  seen.transact = applied.results[0].number;

  const stream = { params: { path: { name: "ts" } } };
  await data(api.POST("/v1/streams/{name}", { ...stream, ...bytes("one") }));
  const list = { body: [{ value: "two" }], headers: { "content-type": "application/vnd.zcluster.records+json" } };
  seen.append_records = (await data(api.POST("/v1/streams/{name}", { ...stream, ...list }))).offset;
  seen.read_records = (await data(api.GET("/v1/streams/{name}", stream))).records.map((record) => record.value);

  const { id, queue } = await data(api.POST("/v1/jobs", { body: { function: "vision:echo_message", kwargs: { name: "go" } } }));
  seen.enqueue = queue;
  seen.send = (await data(api.POST("/v1/jobs/{id}/messages/{name}", { params: { path: { id, name: "go" } }, body: [7] }))).sent;
  seen.get_job = (await data(api.GET("/v1/jobs/{id}", { params: { path: { id }, query: { wait: 60 } } }))).result;
  seen.cancel = (await data(api.DELETE("/v1/jobs/{id}", { params: { path: { id } } }))).cancelled;

  const route = "/v1/services/{name}/{method}";
  const vision = (method: string) => ({ params: { path: { name: "Vision", method }, query: { collect: true } } });
  const form = new FormData();
  form.append("picture", new Blob(["form"]));
  const answers = await Promise.all([
    data(api.POST(route, { ...vision("items"), body: { kwargs: { box: { width: 2 } } } })),
    data(api.POST(route, { ...vision("mirror"), ...bytes("raw") })),
    data(api.POST(route, { ...vision("mirror"), body: {}, bodySerializer: () => form })),
  ]);
  seen.call = answers.map((answer) => answer.result);
  return seen;
}
