// Streams: a row for each stream, and below it a row for each consumer group with its lag.

const STREAMS_MS = 1000;
const streams = {loading: false, nextLoad: 0, shown: ""};

/** The server is asked only while the nodes report a stream. */
async function drawStreams() {
  const answering = Boolean(state.cluster && state.leader);
  $("streams").classList.toggle("stale", !answering);
  if (answering && !state.streams) $("streams").hidden = true;
  if (!answering || !state.streams || streams.loading || performance.now() < streams.nextLoad) return;
  streams.loading = true;
  try {
    const answer = await (await ask("streams")).json();
    $("streams").classList.toggle("stale", Boolean(answer.problem));
    if (!answer.problem) drawStreamTable(answer.streams);
  } catch (error) {
    $("streams").classList.add("stale");
  }
  Object.assign(streams, {loading: false, nextLoad: performance.now() + STREAMS_MS});
}

function drawStreamTable(described) {
  $("streams").hidden = !described.length;
  const key = JSON.stringify(described);
  if (key === streams.shown) return;  // a selection stays while nothing changes
  streams.shown = key;
  const total = field => described.reduce((sum, stream) => sum + stream[field], 0);
  $("streams-sum").textContent = `${counted(total("records"), "record")} · ${size(total("size_bytes"))}`;
  $("stream-table").tBodies[0].replaceChildren(...described.flatMap(stream => [
    make("tr", {}, make("th", {scope: "row"}, stream.name),
      make("td", {}, stream.records ? `${count(stream.first)} to ${count(stream.end - 1)}` : "empty"),
      make("td", {}, size(stream.size_bytes), make("small", {}, ` keeps ${stream.retention}`)), make("td")),
    ...stream.groups.flatMap(group => groupRows(stream, group)),
  ]));
}

/** One sentence for blocked records with equal errors. */
function blockedText([first, ...others]) {
  const attempts = counted(first.attempts, "failed attempt");
  const more = others.length ? `, and at ${count(others.length)} more with the same error` : "";
  return `Blocked at offset ${count(first.offset)} after ${attempts}${more}: ${first.error}`;
}

function groupRows(stream, group) {
  const part = (number, kind) => {
    const element = make("i", {class: kind});
    element.style.flexGrow = number;
    return element;
  };
  const bar = make("div", {class: "progress", "aria-hidden": "true"}, part(Math.max(0, stream.records - group.lag), "done"), part(group.lag, "waiting"));
  const members = counted(group.members.length, "member");
  const problems = [...new Set(group.blocked.map(record => record.error))].map(error => blockedText(group.blocked.filter(record => record.error === error)));
  if (group.compacted) problems.push("Retention has removed records that this group has not read. It waits for skip_lost() or a seek.");
  return [
    make("tr", {class: "group"}, make("th", {scope: "row"}, group.name, make("small", {}, ` ${members}`)),
      make("td", {}, `at ${count(group.offset)}`), make("td", {}, bar), make("td", {}, count(group.lag))),
    ...problems.map(text => make("tr", {class: "group"}, make("td", {colspan: 4, class: "wrong"}, text))),
  ];
}
