// Reads events with a library, and prints each line of data: node read_events.js LIBRARY URL TOKEN

import { fetchEventSource } from "@microsoft/fetch-event-source";
import { EventSource } from "eventsource";

const [library, url, token] = process.argv.slice(2);
const authorization = `Bearer ${token}`;

if (library === "eventsource") {
  const source = new EventSource(url, {
    fetch: (to, init) => fetch(to, { ...init, headers: { ...init.headers, authorization } }),
  });
  setInterval(() => {}, 60_000); // the library lets Node.js exit while it waits to reconnect
  source.onopen = () => console.log("open");
  source.onmessage = (event) => console.log(event.data);
} else {
  globalThis.window = globalThis; // the library expects a page
  globalThis.document = new EventTarget();
  await fetchEventSource(url, {
    headers: { authorization },
    onopen: () => console.log("open"),
    onmessage(event) {
      if (!event.event) console.log(event.data);
    },
    onclose() {
      throw new Error("reconnect");
    },
  });
}
